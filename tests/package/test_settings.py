"""Environment variables are read as people type them, and an unknown value is an error that names the variable."""

import os
import runpy
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl import settings
from hpcdl.comm.launch import UNKNOWN, classify

DEFAULTS = {"CHECK": True, "CUDA_AWARE": None, "CUDA_IPC": None, "KERNEL": True, "SHARED": True, "STALL_ABORT": False}
ON, OFF = ["1", "true", "True", "YES", "on", " on\r", '"true"'], ["0", "false", "FALSE", "no", "Off", "'0'"]


@pytest.fixture
def read(monkeypatch):
    """Return the settings of a process that starts with one variable set."""
    for name in [name for name in os.environ if name in settings.VARIABLES]:
        monkeypatch.delenv(name)

    def read(name, text):
        monkeypatch.setenv(f"HPCDL_{name}", text)
        return runpy.run_path(settings.__file__)

    return read


@pytest.mark.parametrize("name", DEFAULTS)
def test_a_switch_takes_the_usual_words(name, read):
    for words, meant in ((ON, True), (OFF, False), (["", " "], DEFAULTS[name])):
        assert [read(name, word)[name] for word in words] == [meant] * len(words)


@pytest.mark.parametrize("name", [*DEFAULTS, "DETECT"])
@pytest.mark.parametrize("text", ["2", "maybe", "ture"])
def test_an_unknown_word_is_refused(name, text, read):
    with pytest.raises(ValueError, match=f"HPCDL_{name}={text} must be 1, true, yes, on, or 0"):
        read(name, text)


def test_coding_takes_auto_and_its_error_says_so(read):
    assert read("CODING", " Auto")["CODING"] is None
    with pytest.raises(ValueError, match=r"HPCDL_CODING=sometimes must be .*, or auto$"):
        read("CODING", "sometimes")


def test_detection_is_turned_off_by_any_word():
    for words, off in ((OFF, True), (ON, False)):
        assert all((classify({"HPCDL_DETECT": word, "PMI_RANK": "0"}).by == UNKNOWN) == off for word in words)


def test_off_is_not_the_name_of_a_file(read):
    for word in OFF:
        assert read("TRACE", word)["TRACE"] == read("TUNING", word)["TUNING"] == ""
    assert read("TRACE", "off.json")["TRACE"] == read("TUNING", "off.json")["TUNING"] == "off.json"
    assert read("TUNING", "on")["TUNING"] is None  # the user's own table


def test_a_time_is_seconds_or_has_units_or_is_written_as_for_slurm(read):
    meant = {"90": 90, "0.5": 0.5, "2min": 120, "01:00:00": 3600, "1:30": 90, "off": 0, "0": 0, "": 60}
    assert {text: read("STALL_SECONDS", text)["STALL_S"] for text in meant} == meant
    for text in ("soon", "nan", "1:2:3:4"):
        with pytest.raises(ValueError, match=f"HPCDL_STALL_SECONDS={text} must be a number of seconds"):
            read("STALL_SECONDS", text)


def test_a_command_refuses_an_unknown_word_in_one_line():
    command = [sys.executable, "-m", "hpcdl", "explain", "1MiB"]
    done = subprocess.run(
        command, env=os.environ | {"HPCDL_SHARED": "maybe"}, capture_output=True, text=True, timeout=HANG_S
    )
    assert done.returncode == 2 and done.stderr.count("\n") == 1 and "hpcdl: HPCDL_SHARED=maybe must be" in done.stderr
