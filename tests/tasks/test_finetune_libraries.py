"""The task finetune lists its options without its libraries, and names the remedy when it needs one."""

import sys

import pytest

pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.cli.train.argv import OPTIONS, task_path
from hpcdl.data import DataError
from hpcdl.train import read
from hpcdl.train.task.definition import load_functions
from hpcdl.train.task.options import task_options


def test_a_missing_library_gets_one_line(tmp_path, monkeypatch):
    for name in ("transformers", "peft", "datasets"):
        monkeypatch.setitem(sys.modules, name, None)
    options = task_options(load_functions(task_path("finetune")))
    assert {"data", "model", "lora", "block_size", "pack"} <= options.keys() and not options.keys() & OPTIONS
    (tmp_path / "my.txt").write_text("A line.")
    with pytest.raises(DataError, match=r"^transformers is not installed: pip install 'hpcdl\[finetune\]'$"):
        read(task_path("finetune"), {"data": str(tmp_path / "my.txt")})
