"""The import paths of the releases still work: in `import`, as attributes, and in pickles.

modules.json lists the promised modules of each package. Run as a program, this file checks them, in a process
of its own, since importing some of them starts MPI.
"""

import json
import pickle
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import hpcdl
from hpcdl.moved.tables import ALL, MODULES, NAMES, RENAMED

PICKLED = {
    "hpcdl.running.signature.Signature": "hpcdl.runtime.compile.signature",
    "hpcdl.scale.layers.Model": "hpcdl.simulate.layers",
    "hpcdl.sgd.pipeline.Pipeline": "hpcdl.torch.pipeline.stages",
    "hpcdl.train.recipe.Recipe": "hpcdl.train.config.recipe",
    "hpcdl.train.task.Task": "hpcdl.train.task.definition",
    "hpcdl.train.task.cross_entropy": "hpcdl.train.task.loss",
    "hpcdl.torch.scaler.Row": "hpcdl.compat.torch_optim",
    "hpcdl.compat.torch_optim_scaler.Row": "hpcdl.compat.torch_optim",
    "hpcdl.train.classes.synchronous.Synchronous": "hpcdl.compat.train_classes.synchronous",
    "hpcdl.train.classes.trainer.evaluate": "hpcdl.compat.train_classes",
    "hpcdl.torch.sharded.view.StateView": "hpcdl.torch.sharded.drop_in.view",
    "hpcdl.data.ImageSet": "hpcdl.compat.data",
    "hpcdl.compat.imports.old_name": "hpcdl.moved",
    "hpcdl.run.master": "hpcdl.launch.environment",
}
"""What an old pickle may name, and the module that defines it today."""


def check_attributes() -> None:
    """Comes first: an import would bind them."""
    assert hpcdl.running.plan.Plan is import_module("hpcdl.runtime.plan").Plan
    assert hpcdl.run.options is import_module("hpcdl.launch.options")
    for old, new in MODULES.items():
        package, _, name = f"hpcdl.{old}".rpartition(".")
        if old not in ("collectives.clock", "collectives.play"):
            assert getattr(import_module(package), name) is import_module(f"hpcdl.{new}"), old


def check_names() -> None:
    for module, homes in NAMES.items():
        for where, names in homes.items():
            home = vars(import_module(f"hpcdl.{where}"))
            for name in [each for each in home if each[0] != "_"] if names == ALL else names.split():
                assert getattr(import_module(f"hpcdl.{module}"), name) is home[name], (module, name)
    for module, names in RENAMED.items():
        home = import_module(f"hpcdl.{module}")
        assert all(getattr(home, old) is vars(home)[new] for old, new in names.items()), module
    exec("from hpcdl.data import *; from hpcdl.train.task import *; shares, load, Part, Task, accuracy", {})


def check_imports() -> None:
    for package, names in json.loads(Path(__file__).with_name("modules.json").read_text()).items():
        for name in names.split():
            module = import_module(f"{package}.{name}")
            if file := getattr(module, "__file__", None):  # a second copy would have classes of its own
                assert file.removesuffix(".py").removesuffix("/__init__").endswith(module.__name__.replace(".", "/"))
    assert callable(hpcdl.collectives.clock) and callable(hpcdl.collectives.play)


def check_pickles() -> None:
    for old, new in PICKLED.items():
        module, _, name = old.rpartition(".")
        assert pickle.loads(f"c{module}\n{name}\n.".encode()) is vars(import_module(new))[name], old


def test_every_released_path_gives_todays_module() -> None:
    pytest.importorskip("torch")
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("package", ["hpcdl", "hpcdl.choosing", "hpcdl.run", "hpcdl.collectives"])
def test_what_never_existed_is_missing_as_usual(package: str) -> None:
    assert not hasattr(import_module(package), "nothing")
    with pytest.raises(ModuleNotFoundError, match=f"'{package}.nothing'"):
        import_module(f"{package}.nothing")


if __name__ == "__main__":
    import_module("hpcdl.compat.compress_catalogue")  # ahead of hpcdl.compress, as a pickle of METHODS does
    check_attributes()
    check_names()
    check_imports()
    check_pickles()
