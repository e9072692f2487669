"""What was saved comes back, a checkpoint depends on data and options alone, and a newer format is refused."""

import json
import zlib
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

import training  # noqa: E402

from hpcdl import compress, sgd  # noqa: E402
from hpcdl.torch import (  # noqa: E402
    CheckpointError,
    DistributedDataParallel,
    GradualWarmup,
    load_checkpoint,
    save_checkpoint,
)
from hpcdl.torch.checkpoint import Content  # noqa: E402
from hpcdl.train import Local, read  # noqa: E402
from hpcdl.train.checkpoint.state import check_and_migrate  # noqa: E402
from hpcdl.train.migrations import from_b8bc976 as migrate_b8bc976  # noqa: E402

pytestmark = pytest.mark.ranks(2)
nn = torch.nn

TASK = """import torch
class Rows(torch.utils.data.Dataset):
    def __init__(self, rows): self.rows = rows
    def __len__(self): return len(self.rows)
    def __getitem__(self, at): return self.rows[at]
def model(dropout=0.0):
    return torch.nn.Sequential(torch.nn.Dropout(dropout), torch.nn.Linear(4, 2))
def data(fold=0):
    x = torch.randn(16, 4, generator=torch.Generator().manual_seed(fold + 0))
    y = (x.sum(1) > 0).long()
    return {}
"""
FORMS = {"tensors": "(x, y), (x[:4], y[:4])", "list": "[[*zip(x, y)]] * 2", "dataset": "[Rows([*zip(x, y)])] * 2"}


@pytest.fixture
def train(comm: MPI.Intracomm, command: Callable[..., Any], folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Resume hpcdl train on a task with this source."""
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)

    def run(source: str, words: str = "", encoding: str = "utf-8") -> Any:
        if comm.rank == 0:
            (folder / "task.py").write_text(source, encoding)
        comm.Barrier()
        return command("train", folder / "task.py", "--resume", "--checkpoint", folder / "saved", *words.split())

    return run


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.thorough
def test_a_task_may_be_edited_but_its_data_and_options_may_not_change(train: Any, form: str) -> None:
    source = TASK.format(FORMS[form])
    assert train(source, "--epochs 1").returncode == 0
    edited = f"# a comment\n{source}".replace("fold=0", "fold=0, new=1")
    done = train(edited, "--epochs 2 --fold 0", encoding="utf-8-sig")
    assert done.returncode == 0 and "step 1" in done.stderr, done.stderr
    done = train(source, "--fold 1 --dropout 0.5 --batch-size 8")
    assert done.returncode == 2 and done.stderr.rstrip().endswith(": pass --dropout 0 --fold 0 --batch-size 128")
    if form != "dataset":
        assert "is of a run with data 16 training" in train(source.replace("+ 0", "+ 1")).stderr
    assert "save it as UTF-8" in train(source, encoding="utf-16").stderr


@pytest.mark.thorough
def test_the_flags_that_a_refusal_names_let_it_resume(train: Any) -> None:
    source = TASK.format(FORMS["tensors"])
    first = "--schedule step --milestones 1,2 --gamma 0.5 --epochs 3 --base-batch 48 --lr 0.07 --compress topk"
    assert train(source, f"{first} --compress-density 0.5").returncode == 0
    words = "--schedule step --compress topk"
    words += " " + train(source, words).stderr.partition(": pass ")[2]
    assert train(source, words).returncode == 0, words


@pytest.mark.thorough
def test_a_users_classes_may_be_renamed_and_a_mode_is_known_by_its_id(comm: MPI.Intracomm, folder: Path) -> None:
    def trainer(name: str, **attributes: str) -> Any:
        return type(name, (Local,), attributes)(training.noise(20, torch.float32), comm)

    trainer("Before", mode="mine").save(folder)
    assert trainer("After", mode="mine").resume(folder)
    untouched = trainer("Before")
    nn.init.zeros_(untouched.model[1].weight)
    with pytest.raises(CheckpointError, match="with mode mine, this one has local"):
        untouched.resume(folder)
    assert not untouched.model[1].weight.any()


def test_a_subclass_resumes_what_it_saved_under_its_own_name_in_version_1(comm: MPI.Intracomm, folder: Path) -> None:
    task = training.noise(20, torch.float32)
    saved = {
        "mode": "Mine",
        "optimizer": "SGD",
        "seed": 0,
        "data": "own",
        "schedule": "constant",
        "batch_size": 128,
    }
    for kind, mode in ((type("Mine", (Local,), {}), "local"), (Local, "Mine")):
        assert migrate_b8bc976.migrate_state(saved, folder, kind(task, comm))["run"]["mode"] == mode


def test_a_mode_with_settings_of_its_own_resumes_from_version_1(comm: MPI.Intracomm, folder: Path) -> None:
    trainer = type("Mine", (Local,), {"settings": {"beta": 0.5}})(training.noise(20, torch.float32), comm)
    progress = {"ranks": comm.size, "epochs": [], "skipped": 0, "sums": {}, "common": {"steps": 1}}
    content = Content(folder, 1, comm.size, 1, {"kinds": {}, "sampler": {"beta": 0.5, **progress}}, [], {})
    assert check_and_migrate(content, trainer).parts["sampler"]["common"] == {"steps": 1}
    trainer.settings = {"beta": 0.9}
    with pytest.raises(CheckpointError, match=r"with beta 0\.5, this one has 0\.9"):
        check_and_migrate(content, trainer)


@pytest.mark.parametrize(
    ("edit", "known"),
    [
        (lambda text: text, True),
        (lambda text: f"{text}\n# last", True),
        (lambda text: f"\ufeff{text}".replace("\n", "\r\n"), True),
        (lambda text: f"# a\n{text}# b\n".replace("def data(fold=0):", "def data(fold=0):  # c"), True),
        (lambda text: text.replace("def data", "EPOCHS = 3\n\n\ndef data"), True),
        (lambda text: text.replace("x.sum(1)", "x.sum(dim=1)"), False),
    ],
)
@pytest.mark.thorough(but="<lambda>-True0")
def test_release_b8bc976s_checksum_is_recognised_after_an_edit(edit: Any, known: bool, tmp_path: Path) -> None:
    def resumed(text: str, **options: int) -> Any:
        (tmp_path / "task.py").write_bytes(text.encode())
        return migrate_b8bc976._data_description(
            sentence, tmp_path, read(tmp_path / "task.py", options), {"same": True}
        )

    source = TASK.format(FORMS["tensors"])
    exec(source, found := {})
    checksum = zlib.crc32(source.encode())
    for part in found["data"]():
        checksum ^= zlib.crc32(b"".join(each.numpy().tobytes() for each in part))
    sentence, edited = f"16 training and 4 test samples, checksum {checksum:08x}", edit(source)
    if not known:
        with pytest.raises(CheckpointError, match="add the line") as refusal:
            resumed(edited)
        edited += str(refusal.value).split("'")[1]
    assert resumed(edited) == {"same": True}
    with pytest.raises(CheckpointError, match="other data"):
        resumed(edited, fold=1)


def test_a_newer_checkpoint_is_refused_and_not_passed_over(comm: MPI.Intracomm, folder: Path) -> None:
    model = training.network()
    _, manifest = (save_checkpoint(folder, model=model, comm=comm) / "manifest.json" for _ in range(2))
    if comm.rank == 0:
        manifest.write_text(json.dumps({"format": "hpcdl checkpoint", "version": 4}))
    with pytest.raises(CheckpointError, match="checkpoint-000002 has format version 4, but this hpcdl reads versions"):
        load_checkpoint(folder, model=model, comm=comm)


@pytest.mark.thorough
def test_a_trainer_refuses_a_newer_state_and_a_foreign_one(comm: MPI.Intracomm, folder: Path) -> None:
    trainer = training.make_run(training.noise(20, torch.float32), comm)
    for state, words in (({"format": "hpcdl training", "version": 7}, "format version 7"), ([1], "no trainer's state")):
        save_checkpoint(folder, sampler=state, comm=comm, **trainer.strategy.stateful())
        with pytest.raises(CheckpointError, match=words):
            trainer.resume(folder)


def test_each_state_has_a_version_and_a_newer_one_is_refused(comm: MPI.Intracomm) -> None:
    optimizer = training.SGD(training.network().parameters())
    keepers = [
        *(kind(training.network(), comm) for kind in (sgd.LocalSGD, sgd.Gossip, sgd.ElasticAveraging, sgd.DiLoCo)),
        sgd.FederatedAveraging(training.network(), [[0]], training.loss_of, comm, optimizer=training.SGD),
        GradualWarmup(torch.optim.lr_scheduler.StepLR(optimizer, 2), 4),
        compress.Compression(DistributedDataParallel(training.network(), comm), compress.make("topk")),
        *map(compress.make, compress.METHODS),
    ]
    for keeper in keepers:
        state = keeper.state_dict()
        assert state.pop("version") == 2
        keeper.load_state_dict(state)
        with pytest.raises(ValueError, match="has format version 3"):
            keeper.load_state_dict({"version": 3})


@pytest.mark.thorough
def test_residuals_of_version_1_follow_the_buckets_by_node(comm: MPI.Intracomm) -> None:
    def sent_afterwards(**wrapping: float) -> Any:
        """Return all that steps without a gradient bring out of the saved residuals."""
        model = DistributedDataParallel(training.network(), comm, overlap=False, **wrapping)
        compression = compress.Compression(model, compress.make("topk", density=0.1), exchange="by_node")
        if not saved:
            training.loss_of(model, training.data(0, comm.rank)).backward()
            saved.update(deepcopy(compression.state_dict()))
            del saved["version"], saved["nodes"], saved["recut"]
        compression.load_state_dict(saved)
        total = 0
        for _ in range(45):
            model.zero_grad()
            (0 * training.loss_of(model, training.data(0, comm.rank))).backward()
            total += torch.cat([each.grad.flatten() for each in model.parameters()])
        return total

    saved: dict[str, Any] = {}
    right = sent_afterwards()
    assert right.count_nonzero() > 50
    torch.testing.assert_close(sent_afterwards(**training.SMALL), right, rtol=1e-6, atol=1e-9)  # sent as float32
    flat = compress.Compression(DistributedDataParallel(training.network(), comm), compress.make("topk"))
    with pytest.raises(ValueError, match='exchange="by_node"'):
        flat.load_state_dict(saved)


class Nested(torch.optim.Optimizer):
    """Keeps float32 and integer tensors and a string, in containers."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.1})

    def step(self) -> None:
        for each in self.param_groups[0]["params"]:
            exact = each.detach().float() * 1.001
            self.state[each] = {"moments": [exact, {"count": torch.tensor(257)}], "phase": "warm"}


@pytest.mark.parametrize("sharded", [False, pytest.param(True, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("kind", [Nested, torch.optim.NAdam])
@pytest.mark.thorough(only="NAdam")
@pytest.mark.exhaustive(only="Nested-True")
def test_optimizer_state_keeps_its_dtype_and_bits(
    comm: MPI.Intracomm, folder: Path, kind: Any, sharded: bool, request: pytest.FixtureRequest
) -> None:
    def whole(state: Any) -> Any:
        return torch.utils._pytree.tree_map(
            lambda each: (
                (each.dtype, (each.full_tensor() if hasattr(each, "full_tensor") else each).tolist())
                if isinstance(each, torch.Tensor)
                else each
            ),
            state,
        )

    model = training.network().bfloat16()
    if sharded:
        from torch.distributed.fsdp import fully_shard

        request.getfixturevalue("world")
        fully_shard(model)
    saved, loaded = kind(model.parameters()), kind(model.parameters())
    for each in model.parameters():
        each.grad = torch.ones_like(each)
    saved.step()
    save_checkpoint(folder / "saved", model=model, optimizer=saved, comm=comm)
    load_checkpoint(folder / "saved", model=model, optimizer=loaded, comm=comm)
    assert whole(loaded.state_dict()) == whole(saved.state_dict())


class Wrapper(nn.Module):
    """Keeps a module as torch's DistributedDataParallel or torch.compile does."""

    def __init__(self, module: Any, name: str) -> None:
        super().__init__()
        self.add_module(name, module)


def test_wrappers_may_come_and_go_at_any_depth(comm: MPI.Intracomm, folder: Path) -> None:
    def parts(seed: int, wrap: Callable[[Any], Any]) -> dict[str, Any]:
        torch.manual_seed(seed)
        inner = nn.Linear(2, 2)
        inner.module = nn.Linear(2, 2)  # a real submodule of that name
        model = wrap(nn.ModuleDict({"critic": wrap(nn.Sequential(wrap(inner))), "generator": nn.Linear(2, 2)}))
        return {"model": model, "optimizer": training.SGD(model.parameters())}

    wraps = [lambda module: module, lambda module: Wrapper(Wrapper(module, "_orig_mod"), "module")]
    for before, after in (wraps, wraps[::-1]):
        save_checkpoint(folder, comm=comm, **(saved := parts(0, before)))
        load_checkpoint(folder, comm=comm, **(loaded := parts(1, after)))
        assert torch.equal(training.flat(loaded["model"]), training.flat(saved["model"]))
