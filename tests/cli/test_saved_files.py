"""The commands read files as editors, shells and archivers save them, or name the cause."""

import gzip
import json

import pytest

from hpcdl.cli.main import main
from hpcdl.tuning import table

FORMS = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "gzip": lambda text: gzip.compress(text.encode()),
    "blank lines": lambda text: f"\n{text}\n\n \n".encode(),
}
ARGS = {"number": 1, "bytes": 4, "algorithm": "ring", "comm": "0", "at": "träin.py:1"}
EVENT = {"ph": "X", "cat": "collective", "name": "allreduce", "ts": 0, "dur": 5, "pid": 0, "tid": 0, "args": ARGS}


def epoch(number, loss):
    return json.dumps({"kind": "epoch", "epoch": number, "step": 10 * number, "loss": loss}) + "\n"


READERS = {
    "curves": epoch(1, 2.0) + epoch(2, 1.0),
    "trace summary": json.dumps([EVENT], indent=1, ensure_ascii=False),
    "simulate --gpus 2 --speed 1 --model": "layer,parameters,work\nall,64,1\n",
}


@pytest.fixture
def told(tmp_path, capsys, monkeypatch):
    """The status, output and complaint of a command about a file with these bytes."""

    def tell(command, data, name="log.jsonl", given=None):
        (tmp_path / name).write_bytes(data)
        return main([*command.split(), given or name]), *capsys.readouterr()

    monkeypatch.setenv("HPCDL_DETECT", "0")
    monkeypatch.chdir(tmp_path)
    return tell


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("command", READERS)
@pytest.mark.thorough
def test_every_form_of_a_file_gives_the_clean_result(told, command, form):
    clean = told(command, READERS[command].encode())
    name = "log.gz" if form == "gzip" else "log.jsonl"
    status, out, err = told(command, FORMS[form](READERS[command]), name)
    assert clean[0] == 0 and (status, out.replace(name, "log.jsonl"), err) == clean


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_tuning_table_is_read(tmp_path, form):
    text = table.Table({"inside": table.Link(1.0, 2.0, 3.0)}, made={"date": "", "host": "", "mpi": ""}).text()
    file = tmp_path / ("t.json.gz" if form == "gzip" else "t.json")
    file.write_bytes(FORMS[form](text))
    assert table.read(file).text() == text


@pytest.mark.thorough
@pytest.mark.parametrize("command", READERS)
def test_another_programs_file_is_refused_in_one_line(told, command):
    others = b'{"loss": 1}\n', b"epoch 1: loss 0.5\n", b"[1, 2]", b"\x89PNG\0\0\xff", b"", gzip.compress(b"a" * 99)[:-9]
    for data in (*others, b'{"kind": "epoch", "epoch": "one", "step": 1}'):
        status, out, err = told(command, data)
        assert (status, out, err.count("\n")) == (2, "", 1) and "log.jsonl" in err


def test_a_folder_with_a_compressed_log_is_read(told):
    assert told("curves", FORMS["gzip"](READERS["curves"]), "log.jsonl.gz", ".")[0] == 0


def test_a_start_that_is_appended_to_half_a_line_takes_back_the_later_epochs(told):
    resumed = epoch(1, 2.0) + epoch(2, 9.0) + epoch(3, 9.0) + '{"kind": "tr{"kind": "start", "step": 10}\n'
    assert told("curves", (resumed + epoch(2, 1.0) + '{"ki').encode()) == told("curves", READERS["curves"].encode())


def test_a_damaged_line_is_mentioned_and_an_infinite_loss_is_left_out(told):
    status, out, err = told("curves", f"{epoch(1, 2.0)}\0\0\0\n{epoch(2, 1.0)}{epoch(3, float('inf'))}".encode())
    assert (status, out) == told("curves", READERS["curves"].encode())[:2] and "first line 2" in err


def test_a_file_of_algorithms_is_run_or_the_cause_is_named(told, tmp_path):
    source = "from hpcdl.collectives.algorithms.ring import ring\n"
    for form, why in (("bom", ""), ("crlf", ""), ("utf-16", "it is UTF-16"), ("gzip", "save it as plain UTF-8")):
        status, _, err = told("simulate --ranks 3 --algorithm", FORMS[form](source), f"{form}.py", f"{form}.py:ring")
        assert status == (2 if why else 0) and why in err
    (tmp_path / "folder.py").mkdir()
    assert "it is a folder" in told("verify", b"", given="folder.py:ring")[2]
    assert "SystemExit: 7" in told("verify", b"raise SystemExit(7)", "ends.py", "ends.py:ring")[2]
