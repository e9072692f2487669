"""A training script that is given as a task is refused before it trains, and no task is taken for a script."""

import pytest

pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.data import DataError
from hpcdl.train.task.definition import load_functions

HEAD = """import functools, pathlib, sys, torch
net = torch.nn.Linear(2, 2)
def train():
    for data in range(3):
        torch.optim.SGD(net.parameters(), 0.1).step()
    pathlib.Path("trained").touch()
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda source: (tmp_path / "file.py").write_text(HEAD + source) and load_functions("file.py")


@pytest.mark.parametrize(
    "source",
    [
        "model, data = net, torch.ones(3)\ntrain()",
        "model = net\nfor data in [1]:\n    train()",
        "model = net\ndef load_data(): pass\ntrain()",
        "model = net\nif __name__ == '__main__':\n    train()",
    ],
)
def test_a_script_is_refused_before_it_has_trained(load, tmp_path, source):
    with pytest.raises(DataError, match=r"file\.py has no function data: .* hpcdl run"):
        load(source)
    assert not (tmp_path / "trained").exists()


@pytest.mark.parametrize(
    "source",
    [
        "def data(): pass",
        "data = functools.partial(print)",
        "from os import getcwd as data",
        "globals()['data'] = print",
        "setattr(sys.modules[__name__], 'data', print)",
        "def define():\n    global data\n    data = print\ndefine()",
    ],
)
@pytest.mark.thorough(but="def data(): pass")
def test_a_task_may_train_while_it_is_read_and_bind_its_functions_in_any_way(load, tmp_path, source):
    assert callable(load(f"model = net\n{source}\ntrain()")["data"]) and (tmp_path / "trained").exists()
