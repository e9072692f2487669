"""verify, draw and simulate on a user's function, and on lists of which only a part can run."""

import csv
import re
import shutil

import own_algorithms
import pytest

from hpcdl.cli.main import main

LINKS = "--latency 1us --bandwidth 1GB/s"
MODEL = "--speed 1000 --model layers.csv"


def named(function):
    """The file's path may have spaces, so `told` puts it in once it has split the command."""
    return f"FILE:{function}"


@pytest.fixture
def told(capsys, monkeypatch, tmp_path):
    """The status, output and errors of a command."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HPCDL_DETECT", "0")
    (tmp_path / "layers.csv").write_text("layer,parameters,work\nall,16384,1\n")

    def run(command):
        words = [word.replace("FILE", own_algorithms.__file__) for word in command.split()]
        return main(words), *capsys.readouterr()

    return run


@pytest.mark.parametrize("function", ["one_chunk_short", "forgets_the_rest"])
def test_verify_finds_what_is_wrong_only_at_long_lengths(told, function):
    assert told(f"verify {named(function)} 3 --n 7")[0] == 0
    status, out, err = told(f"verify {named(function)} 3")
    assert (status, out) == (1, "") and " elements on 3 ranks" in err


def test_verify_takes_any_length(told):
    assert told(f"verify {named('by_count')} 4 --n 1000000000001")[1].endswith("  lengths: 1000000000001\n")


def test_verify_stops_lengthening_a_schedule_that_grows_large(told, monkeypatch):
    monkeypatch.setattr("hpcdl.cli.verify.MANY_MESSAGES", 100)
    assert told(f"verify {named('by_length')} 2")[1].endswith("  lengths: 1 5 1009 100003\n")


def test_verify_takes_lists_and_ranges_and_leaves_out_what_cannot_run(told):
    status, out, err = told("verify halving 8,2-4")
    assert (status, re.findall(r"on (\d+) ranks is right", out)) == (0, ["2", "4", "8"])
    assert err.startswith("hpcdl: left out on 3 ranks: halving needs 2**k ranks")
    status, out, err = told(f"verify {named('trivance')} 3-4,9")
    assert (status, re.findall(r"trivance on (\d+) ranks:", out)) == (1, ["3", "9"]) and "twice" in err
    for words in ("halving 3,5-7", "ring 4-2", "ring 2-", "ring 2,,3", "ring 0-3", "ring 2,4 --nodes 2x2", "rign 2-3"):
        assert told(f"verify {words}")[:2] == (2, ""), words


@pytest.mark.thorough
@pytest.mark.parametrize("options", ["", "--compiled --n 7"])
def test_verify_gives_two_verdicts(told, options):
    status, out, _ = told(f"verify {named('trivance')} 3 {options}")
    assert status == 0 and "once" in out and "but not the same bits on all ranks" in out


def test_several_spans_are_refused_by_every_command(told):
    function = named("two_ports")
    for words in (f"draw {function} 3", f"verify {function} 3", f"simulate --nodes 3x1 --algorithms {function}"):
        status, _, err = told(words)
        assert status and "several spans are not supported" in err


def test_what_adds_in_different_orders_is_drawn_and_simulated(told):
    assert "2 rounds, 36 messages" in told(f"draw {named('trivance')} 9")[1]
    for options in ("--bytes 1KiB", "--bytes 1KiB --topology fat-tree:nodes=3,uplinks=1", MODEL):
        status, out, _ = told(f"simulate --nodes 9x1 --algorithms {named('trivance')} {options}")
        assert status == 0 and "trivance" in out and "not simulated" not in out and "left out" not in out


def seconds_of(file):
    return {
        (row["algorithm"].rpartition(":")[2], int(row["bytes"])): row["seconds"]
        for row in csv.DictReader(file.read_text().splitlines())
    }


@pytest.mark.thorough
@pytest.mark.parametrize("options", ["", "--late 3:10us", "--topology fat-tree:nodes=2,uplinks=1", "--simgrid"])
def test_simulate_takes_the_schedule_of_each_size(told, tmp_path, options):
    if options == "--simgrid" and not shutil.which("smpirun"):
        pytest.skip("SimGrid is not installed")
    algorithms = ",".join([*map(named, ("by_count", "by_length", "one_chunk_short")), "ring"])
    status, out, _ = told(f"simulate --nodes 4x1 {LINKS} --bytes 60,64KiB --algorithms {algorithms} --csv t {options}")
    seconds = seconds_of(tmp_path / "t")
    assert status == 0 and seconds["by_count", 65536] == seconds["by_length", 65536] != ""
    assert float(seconds["by_count", 60]) > float(seconds["by_length", 60])
    assert seconds["one_chunk_short", 60] and not seconds["one_chunk_short", 65536]
    assert re.search(r"one_chunk_short +[\d.]+ us\*? +-$", out, re.MULTILINE)


@pytest.mark.parametrize("options", ["", "--bits 16"])
def test_a_training_step_takes_the_schedule_of_each_bucket(told, options):
    by_count, by_length = (
        told(f"simulate --gpus 4 {MODEL} --algorithms {named(function)} {options}")[1].rpartition(" ")[0].split()
        for function in ("by_count", "by_length")
    )
    assert by_count == by_length != []


@pytest.mark.thorough
@pytest.mark.parametrize("options", ["--bytes 1KiB", "--bytes 1KiB --late 0:1ms", MODEL])
def test_simulate_leaves_out_what_cannot_serve_the_ranks(told, options):
    status, out, _ = told(f"simulate --nodes 3x1 --algorithms ring,halving,binary_blocks {options}")
    assert status == 0 and re.search(r"^halving .*needs 2\*\*k ranks", out, re.MULTILINE)
    assert re.search(r"^(ring +\d| +3 .* (ring|binary_blocks)$)", out, re.MULTILINE)
    assert told(f"simulate --nodes 3x1,4x1 --algorithms halving {options}")[0] == 0
    for algorithms in ("halving", "halving,by_node:halving", "ring,rign"):
        assert told(f"simulate --nodes 3x1 --algorithms {algorithms} {options}")[:2] == (2, "")
