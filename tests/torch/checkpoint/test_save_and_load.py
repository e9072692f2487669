"""A checkpoint is loaded whole or not at all, by all ranks alike, and the training goes on as if nothing had been."""

import errno
import os
import pickle
import random
import resource
import shutil
import signal
import stat
import time
import warnings
from argparse import Namespace
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pages
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl.preemption import Preemption

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.sgd import LocalSGD  # noqa: E402
from hpcdl.torch import LARS, GradualWarmup  # noqa: E402
from hpcdl.torch.checkpoint import CheckpointError, files, load_checkpoint, pending, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.ranks(3)
nn = torch.nn


@pytest.fixture
def folder(folder: Path) -> Path:
    """Not made yet."""
    return folder / "deep" / "checkpoints"


def states() -> list[Any]:
    """Where the three random streams stand."""
    return [torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()]


class Training:
    """Dropout, momentum, a schedule, a scaler, and samples from each rank's own random streams."""

    def __init__(self, comm: MPI.Intracomm, seed: int) -> None:
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.Dropout(0.4), nn.Linear(9, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.7)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
        self.parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
        self.comm = comm
        for stream in (torch.manual_seed, random.seed, np.random.seed):
            stream(seed + 10 * comm.rank)

    def go(self, steps: int) -> Training:
        model, optimizer, scheduler, scaler = self.parts.values()
        for _ in range(steps):
            optimizer.zero_grad()
            scaler.scale((model(torch.rand(5, 6)) - random.random() - np.random.rand()).square().mean()).backward()
            for parameter in model.parameters():
                hpcdl.allreduce(parameter.grad, self.comm, op="mean")
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
        return self

    def bits(self) -> list[Any]:
        model, optimizer, scheduler, scaler = self.parts.values()
        momentum = [state["momentum_buffer"] for state in optimizer.state_dict()["state"].values()]
        tensors = [each.tolist() for each in (*model.parameters(), *momentum)]
        return [tensors, scheduler.get_last_lr(), scaler.get_scale(), *states()]


@pytest.mark.thorough
def test_a_resumed_training_has_the_bits_of_one_that_was_not_interrupted(comm: MPI.Intracomm, folder: Path) -> None:
    whole = Training(comm, seed=0).go(6).bits()
    interrupted = Training(comm, seed=0).go(3)
    before = interrupted.bits()
    save_checkpoint(folder, **interrupted.parts, comm=comm)
    assert interrupted.bits() == before  # saving changes nothing
    resumed = Training(comm, seed=77).go(1)
    load_checkpoint(folder, **resumed.parts, comm=comm)
    assert resumed.bits() == before
    assert resumed.go(3).bits() == whole


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_the_pages_loop_goes_on_to_the_same_bits_and_says_by_its_status_that_it_must(
    comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With dropout and torch's DataLoader, stopped in the midst of an epoch and at its end."""
    page = pages.ROOT / "docs" / "pytorch" / "checkpoints.md"
    (program,) = (block.text for block in pages.blocks(page) if "preemption" in block.text)
    ask = Preemption.__call__

    def train(*stops: int) -> Any:
        def asked(stop: Preemption) -> bool:
            if (number := next(numbers)) + 1 in stops:  # the next call knows of it
                os.kill(os.getpid(), signal.SIGTERM)
            assert number <= max(stops, default=30)
            return ask(stop)

        monkeypatch.setattr(Preemption, "__call__", asked)
        numbers, names = count(1), {"__name__": "__main__"}
        exec(compile(program, "train.py", "exec"), names)
        return [each.tolist() for each in names["model"].parameters()]

    on_rank_0(comm, os.makedirs, folder)
    monkeypatch.chdir(folder)
    whole = train()
    for stop in (10, 14):
        with pytest.raises(SystemExit, match="75"):
            train(stop)
        assert train() == whole
        on_rank_0(comm, shutil.rmtree, folder / "saved")


@pytest.mark.parametrize("stages", [False, True], ids=["averaged now and then", "each a stage of its own"])
@pytest.mark.thorough
def test_ranks_that_differ_go_on_each_from_its_own(comm: MPI.Intracomm, folder: Path, stages: bool) -> None:
    """To the bits of a training that was not interrupted; others cannot go on from there."""

    def train(*steps: int) -> Any:
        torch.manual_seed(comm.rank)
        model = nn.Linear(3, 2 + comm.rank * stages)
        averaging = LocalSGD(model, MPI.COMM_SELF if stages else comm, every=4)
        parts = {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=0.1)}
        if loaded := load_checkpoint(folder, **parts, comm=comm):
            averaging.load_state_dict(loaded.extra)
        for _ in steps:
            parts["optimizer"].zero_grad()
            model(torch.rand(5, 3)).square().mean().backward()
            parts["optimizer"].step()
            averaging.step()
        return parts, averaging.state_dict(), [each.tolist() for each in model.parameters()]

    *_, whole = train(*range(9))
    parts, extra, _ = train(*range(6))
    said = refusal(comm, save_checkpoint, folder, **parts, extra=extra)
    what = "differs between ranks: rank 1 has float32 (3, 3)" if stages else "on rank 1 is not bitwise equal"
    assert f"pass models_differ=True: 'weight' {what}" in said
    assert not os.listdir(folder)
    comm.Barrier()
    save_checkpoint(folder, **parts, extra=extra, comm=comm, models_differ=True)
    assert train(*range(6, 9))[-1] == whole
    said = refusal(comm, load_checkpoint, folder, model=parts["model"], per_rank=False)
    assert "each rank has saved its own model: start as many ranks" in said


def test_running_statistics_may_differ_and_are_each_ranks_own(comm: MPI.Intracomm, folder: Path) -> None:
    def statistics(value: float) -> Any:
        model = nn.BatchNorm1d(2)
        model.running_mean.fill_(value)
        return model

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        save_checkpoint(folder, model=statistics(comm.rank), comm=comm)
    for per_rank in (True, False):
        load_checkpoint(folder, model=(model := statistics(-1)), per_rank=per_rank, comm=comm)
        assert model.running_mean.tolist() == [comm.rank * per_rank] * 2


@pytest.mark.ranks(3, 4)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_sharded_model_goes_on_on_more_or_fewer_ranks(
    comm: MPI.Intracomm, folder: Path, begin: Callable[..., Any]
) -> None:
    """And in one piece on one rank, or from such a one, with the losses of a training that was not interrupted."""
    from torch.distributed.fsdp import fully_shard

    def train(size: int, *steps: int) -> list[float]:
        some = comm.Split(comm.rank < size)
        if size > 1:
            begin("hpcdl" if size == comm.size else "gloo", size=size)
        if comm.rank >= size:
            return []
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 2)).double()
        if size > 1:
            fully_shard(model)
        parts = {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=0.1)}
        loaded = load_checkpoint(folder / "saved", per_rank=None, **parts, comm=some)
        losses = []
        for step in steps:
            assert loaded is None or step >= loaded.step
            parts["optimizer"].zero_grad()
            x = torch.rand(5, 3, generator=torch.Generator().manual_seed(step)).double()
            loss = model(x).square().mean()
            loss.backward()
            parts["optimizer"].step()
            losses.append(loss.item())
        save_checkpoint(folder / "saved", **parts, step=steps[-1] + 1, comm=some)
        if size > 1:
            torch.distributed.destroy_process_group()
        return losses

    on_rank_0(comm, os.makedirs, folder)
    whole = train(comm.size, *range(10))
    on_rank_0(comm, shutil.rmtree, folder / "saved")
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        sizes = (comm.size, 2, comm.size, 1, comm.size)
        losses = [loss for n, size in enumerate(sizes) for loss in train(size, 2 * n, 2 * n + 1)]
    if comm.rank == 0:
        assert losses == pytest.approx(whole, rel=1e-9)


@pytest.mark.exhaustive
def test_a_shard_that_is_damaged_or_cannot_be_written_leaves_the_checkpoint_before(
    comm: MPI.Intracomm, folder: Path, request: pytest.FixtureRequest
) -> None:
    from torch.distributed.fsdp import fully_shard

    on_rank_0(comm, os.makedirs, folder)
    request.getfixturevalue("world")  # which has a file there

    def model(step: int, size: int = 100) -> Any:
        return fully_shard(tiny(step, (size, 3)))

    first, second = (save(folder / "saved", comm, step, model=model(step)) for step in (1, 2))
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    if comm.rank == 1:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))
    try:
        said = refusal(comm, save, folder / "saved", step=3, model=model(3, 100_000))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert "checkpoint-000003/sharded" in said and "(on rank 1 of 3)" in said
    for name in (".metadata", "__2_0.distcp"):
        content = (second / "sharded" / name).read_bytes()
        for damage, worse in damages(content, b"").items():
            on_rank_0(comm, put, second / "sharded" / name, worse)
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                loaded = load_checkpoint(folder / "saved", model=(now := model(0)), comm=comm)
            assert loaded and loaded.path == first, damage
            assert {parameter.full_tensor().unique().item() for parameter in now.parameters()} == {1.0}
            assert comm.rank or f"sharded/{name}" in str(caught[0].message)
        on_rank_0(comm, put, second / "sharded" / name, content)
    loaded = load_checkpoint(folder / "saved", model=model(0), comm=comm)
    assert loaded and loaded.path == second


# Small checkpoints in which every part tells which one it is of


def tiny(value: float = 0.0, shape: tuple[int, int] = (2, 3)) -> Any:
    model = nn.utils.skip_init(nn.Linear, shape[1], shape[0])  # which draws no random number
    for parameter in model.parameters():
        nn.init.constant_(parameter, value)
    return model


def residual(step: int, comm: MPI.Intracomm, *, large: bool = False) -> dict[str, Any]:
    """A rank's own state. A large one gets a file of its own."""
    return {"residual": torch.full((5,), 100.0 * step + comm.rank), "padding": torch.zeros(10_000 * large)}


def save(folder: Path, comm: MPI.Intracomm, step: int, **other: Any) -> Path:
    """Save, each part being of this step and, if it is the rank's own, of this rank."""
    content: dict[str, Any] = {"model": tiny(step), "sampler": [step, comm.rank], "extra": residual(step, comm)}
    torch.manual_seed(1000 * step + comm.rank)
    return save_checkpoint(folder, step=step, comm=comm, **{**content, **other})


def load(folder: Path, comm: MPI.Intracomm) -> int | None:
    """Load, and see that every part is of one step, which is given."""
    model = tiny(-1.0)
    loaded = load_checkpoint(folder, model=model, comm=comm)
    step = loaded.step if loaded else None
    assert {parameter.unique().item() for parameter in model.parameters()} == {-1.0 if step is None else step}
    if loaded:
        assert loaded.sampler == [step, comm.rank]
        assert loaded.extra["residual"].tolist() == [100.0 * loaded.step + comm.rank] * 5
        state = torch.get_rng_state()
        torch.manual_seed(1000 * loaded.step + comm.rank)
        assert torch.equal(state, torch.get_rng_state())
    assert comm.allgather(step) == [step] * comm.size
    return step


def refusal(comm: MPI.Intracomm, act: Callable[..., object], *arguments: Any, **named: Any) -> str:
    """What all ranks are told alike when they do this, in one line."""
    with pytest.raises(CheckpointError) as raised:
        act(*arguments, comm=comm, **named)
    said: list[str] = comm.allgather(str(raised.value))
    assert set(said) == {said[0]}
    assert "\n" not in said[0]
    return said[0]


def on_rank_0(comm: MPI.Intracomm, act: Callable[..., object], *arguments: Any) -> None:
    """What no other rank must come ahead of, nor late for."""
    comm.Barrier()
    if comm.rank == 0:
        act(*arguments)
    comm.Barrier()


def put(path: Path, content: bytes | None) -> None:
    """The file holds this now; with None it is gone."""
    path.unlink(missing_ok=True)
    if content is not None:
        path.write_bytes(content)


@pytest.mark.thorough
def test_the_newest_is_loaded_and_only_the_newest_are_kept(comm: MPI.Intracomm, folder: Path) -> None:
    assert load(folder, comm) is None
    on_rank_0(comm, os.makedirs, folder)
    assert load(folder, comm) is None
    for step in (5, 6, 7, 3):  # 3: somebody has gone back, and that is what is newest now
        save(folder, comm, step)
        assert load(folder, comm) == step
    assert sorted(os.listdir(folder)) == ["checkpoint-000003", "checkpoint-000004"]
    comm.Barrier()
    save(folder, comm, 4, keep=1)
    assert os.listdir(folder) == ["checkpoint-000005"]


def damages(content: bytes, older: bytes) -> dict[str, bytes | None]:
    """What may have become of a file, of which an older checkpoint has another."""
    half = len(content) // 2
    return {
        "empty": b"",
        "cut": content[:-1],
        "grown": content + b"\0",
        "garbage": b"\xff{}" * 100,
        "JSON of another kind": b"[]",
        "a bit flipped": content[:half] + bytes([content[half] ^ 1]) + content[half + 1 :],
        "missing": None,
        "older": older,
    }


@pytest.mark.thorough
def test_instead_of_a_damaged_checkpoint_the_one_before_it_is_loaded(comm: MPI.Intracomm, folder: Path) -> None:
    """Where there is none before it, all ranks are told which file is damaged."""
    first, second = save(folder, comm, 1), save(folder, comm, 2)
    alone = folder / "alone" / second.name
    on_rank_0(comm, shutil.copytree, second, alone)
    assert comm.bcast(len(os.listdir(second))) == 4  # on any number of ranks
    for name in ("manifest.json", "model.pt", "rank-0.pt", "ranks.pt"):
        content = (second / name).read_bytes()
        for damage, worse in damages(content, (first / name).read_bytes()).items():
            assert worse != content, f"{damage} changes nothing"
            on_rank_0(comm, put, second / name, worse)
            on_rank_0(comm, put, alone / name, worse)
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                assert load(folder, comm) == 1
                if (name, damage) == ("manifest.json", "missing"):  # as after a crash in the very first save
                    assert load(folder / "alone", comm) is None
                else:
                    before = states()
                    assert str(alone) in (said := refusal(comm, load, folder / "alone")) and states() == before
                    assert name in said or damage == "older"
            assert bool(caught) == (comm.rank == 0)
            if caught:
                said = str(caught[0].message)
                assert str(second) in said and "checkpoint-000001 is loaded instead" in said
                assert name in said or damage == "older"
        on_rank_0(comm, put, second / name, content)
        on_rank_0(comm, put, alone / name, content)
    assert load(folder, comm) == 2


@pytest.mark.thorough
def test_files_are_on_the_disk_before_they_have_their_names_and_the_manifest_is_the_last(
    comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where the ranks come and write one by one, each turn in another order."""
    written: list[str] = []
    safe: set[int] = set()
    replace, fsync = os.replace, os.fsync

    def write_slowly(source: str, target: str) -> None:
        time.sleep(0.02 * ((comm.rank + turn) % comm.size))
        assert os.stat(source).st_ino in safe
        replace(source, target)
        written.append(Path(target).name)

    def note(file: int) -> None:
        fsync(file)
        safe.add(os.fstat(file).st_ino)

    monkeypatch.setattr(os, "replace", write_slowly)
    monkeypatch.setattr(os, "fsync", note)
    mine = [["rank-0.pt", "ranks.pt", "model.pt", "manifest.json"], [], ["rank-2.pt"]][comm.rank]
    for turn in range(comm.size):
        written.clear()
        safe.clear()
        time.sleep(0.02 * ((comm.rank + turn) % comm.size))
        path = save(folder, comm, turn, extra=residual(turn, comm, large=comm.rank == 2))
        assert len(os.listdir(path)) == 5  # at once, on each rank
        assert written == mine and (os.stat(path).st_ino in safe) == bool(mine)
        assert load(folder, comm) == turn
    assert len(set(comm.allgather(str(path)))) == 1


# Failures while it is written


class Failing:
    """A function of the system that works a few times, and then raises."""

    def __init__(self, patch: pytest.MonkeyPatch, name: str, works: int, error: BaseException) -> None:
        self.calls, self.works, self.error, self.act = 0, works, error, getattr(os, name)
        patch.setattr(os, name, self)

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        self.calls += 1
        if self.calls > self.works:
            raise self.error
        return self.act(*arguments, **named)


@pytest.mark.parametrize("call", ["replace", "fsync", "listdir"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="replace")
def test_a_save_that_fails_on_one_rank_fails_on_all_and_leaves_the_one_before(
    comm: MPI.Intracomm, folder: Path, call: str
) -> None:
    for culprit in (0, comm.size - 1):
        save(folder, comm, 1)
        for works in range(20):
            with pytest.MonkeyPatch.context() as patch:
                if comm.rank == culprit:
                    Failing(patch, call, works, OSError(errno.ENOSPC, "No space left on device"))
                try:
                    save(folder, comm, 2, extra=residual(2, comm, large=True))
                    said = None
                except CheckpointError as error:
                    said = str(error)
            assert set(comm.allgather(said)) == {said}
            if said is None:
                assert load(folder, comm) == 2
                break
            assert "No space left on device" in said
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                step = load(folder, comm)
            # What comes after the manifest, the removal of old ones, may fail too.
            assert step == 1 or call == "listdir"
        assert 0 < works < 19
        on_rank_0(comm, shutil.rmtree, folder)


class Crash(BaseException):
    """The end of the process, as far as a test can have it."""


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_crash_at_any_point_leaves_the_one_before_or_the_new_one(comm: MPI.Intracomm, tmp_path: Path) -> None:
    """Of a rank by itself, as a crash is not agreed on: the ranks share the calls."""
    folder, alone = tmp_path / "own", MPI.COMM_SELF
    for call in ("replace", "fsync", "mkdir", "unlink", "rmdir")[comm.rank :: comm.size]:
        seen = set()
        for works in range(20):
            shutil.rmtree(folder, ignore_errors=True)
            save(folder, alone, 1, keep=1)
            with pytest.MonkeyPatch.context() as patch:
                failing = Failing(patch, call, works, Crash())
                with suppress(Crash):
                    save(folder, alone, 2, keep=1)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                seen.add(load(folder, alone))
            save(folder, alone, 3, keep=1)
            assert load(folder, alone) == 3
            assert len(list(folder.iterdir())) == 1, "what the crash has left is removed"
            if failing.calls <= works:
                break
        assert 0 < works < 19
        assert seen == {1, 2} or (seen == {2} and call in ("unlink", "rmdir"))


def test_a_full_disk_is_told_to_all_ranks_and_what_was_half_written_is_removed(
    comm: MPI.Intracomm, folder: Path
) -> None:
    save(folder, comm, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    if comm.rank == 2:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, hard))
    try:
        said = refusal(comm, save, folder, step=2, extra=torch.zeros(100_000 + comm.rank))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert "rank-2.pt: File too large" in said
    assert os.listdir(folder) == ["checkpoint-000001"] and load(folder, comm) == 1


def test_what_cannot_be_saved_is_refused_by_all_ranks(comm: MPI.Intracomm, folder: Path) -> None:
    assert "rank 1 has (1, 2), rank 0 has (0, 2)" in refusal(comm, save, folder, step=comm.rank)
    assert "step must be an integer of at least 0, got -1 (on rank 0" in refusal(comm, save, folder, step=comm.rank - 1)
    assert "got 0 (on rank 1 of" in refusal(comm, save, folder, step=1, keep=int(comm.rank != 1))
    assert not folder.exists()
    for value, words in ((object(), "extra is a object"), ({"deep": [0, save]}, "extra.deep[1] is a function")):
        said = refusal(comm, save, folder, step=2, extra=value if comm.rank == 2 else 0)
        assert f"{words}: a checkpoint holds tensors, numbers, strings" in said
    assert not folder.exists()
    on_rank_0(comm, os.makedirs, folder)
    on_rank_0(comm, put, folder / "file", b"no folder")
    assert str(folder / "file") in refusal(comm, save, folder / "file", step=1)


class Colour(IntEnum):
    RED = 3


@dataclass
class Settings:
    path: Path = Path("data/x")
    rates: tuple[float, ...] = (0.5, np.float64(0.25))


KEPT: dict[str, tuple[Any, Any]] = {
    "numbers": ([np.float64(0.1), np.int64(3), np.bool_(True), Colour.RED], [0.1, 3, True, 3]),
    "arrays": ([np.arange(3), np.array(["x", "y"])], [torch.arange(3), ["x", "y"]]),
    "settings": ([Namespace(lr=1), Settings()], [{"lr": 1}, {"path": "data/x", "rates": (0.5, 0.25)}]),
    "containers": ([defaultdict(list, a=[2]), deque([5]), Counter("aab")], [{"a": [2]}, [5], Counter("aab")]),
    "sets": ({3, 4}, {3, 4}),
    "torch's": ([torch.float16, torch.Size([2]), torch.device("cpu")],) * 2,
}


@pytest.mark.ranks(2)
def test_what_can_be_kept_is_kept(comm: MPI.Intracomm, folder: Path) -> None:
    """Who saves when the job is stopped has no second try."""
    save_checkpoint(folder, model=tiny(), extra={name: value for name, (value, _) in KEPT.items()}, comm=comm)
    loaded = load_checkpoint(folder, model=tiny(), comm=comm)
    assert loaded and repr(loaded.extra) == repr({name: back for name, (_, back) in KEPT.items()})


@pytest.mark.ranks(2)
def test_rates_of_numpys_type_are_kept(comm: MPI.Intracomm, folder: Path) -> None:
    model = tiny()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1 * np.sqrt(2))
    cosine = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 * (1 + np.cos(np.pi * step / 100)))
    parts = {"model": model, "optimizer": optimizer, "scheduler": GradualWarmup(cosine, 5)}
    rate = optimizer.param_groups[0]["lr"]
    save_checkpoint(folder, **parts, step=np.int64(3), comm=comm)
    optimizer.param_groups[0]["lr"] = 0
    loaded = load_checkpoint(folder, **parts, comm=comm)
    assert loaded and loaded.step == 3 and optimizer.param_groups[0]["lr"] == rate


# Folders that are special


@pytest.mark.ranks(2)
def test_a_file_system_may_be_unable_to_sync_a_folder(
    comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsync = os.fsync

    def sync(file: int) -> None:
        if stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        fsync(file)

    monkeypatch.setattr(os, "fsync", sync)
    save(folder, comm, 1)
    assert load(folder, comm) == 1


def test_two_jobs_in_one_folder_write_into_none_of_each_others_checkpoints(
    comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make = pending.create_next

    def late(folder: Path, number: int) -> int:
        save(folder, MPI.COMM_SELF, 8)  # the other job has seen the same numbers
        return make(folder, number)

    monkeypatch.setattr(pending, "create_next", lambda *at: (monkeypatch.undo(), late(*at))[1])
    assert save(folder, comm, 1).name == "checkpoint-000002"
    loaded = load_checkpoint(folder, model=tiny(), comm=comm)
    assert loaded and loaded.step == 1
    assert (folder / "checkpoint-000001" / "manifest.json").exists()


# Loading into something else


def test_another_number_of_ranks_loads_the_shared_part_alone_and_only_if_asked_to(
    comm: MPI.Intracomm, folder: Path
) -> None:
    on_rank_0(comm, save, folder, MPI.COMM_SELF, 1)
    said = refusal(comm, load, folder)
    assert "saved by 1 ranks, these are 3" in said and "per_rank=False" in said
    model, before = tiny(), states()
    loaded = load_checkpoint(folder, model=model, per_rank=False, comm=comm)
    assert loaded and (loaded.step, loaded.sampler) == (1, [1, 0])
    assert {parameter.unique().item() for parameter in model.parameters()} == {1.0}
    assert states() == before


@pytest.mark.thorough
def test_a_model_that_does_not_fit_is_refused_by_all_ranks_and_nothing_changes(
    comm: MPI.Intracomm, folder: Path
) -> None:
    save(folder, comm, 1)
    for other, words in (
        (tiny(shape=(2, 4)), "weight is float32 (2, 3), in the model it is float32 (2, 4)"),
        (tiny().double(), "weight is float32 (2, 3), in the model it is float64 (2, 3)"),
        (nn.Linear(3, 2, bias=False), "has bias, which the model lacks"),
        (nn.Sequential(tiny()), "has no 0.weight, which the model has"),
    ):
        for model in (other, other if comm.rank == 2 else tiny()):
            before = [parameter.detach().clone() for parameter in model.parameters()], states()
            assert words in refusal(comm, load_checkpoint, folder, model=model)
            assert all(map(torch.equal, before[0], model.parameters())) and before[1] == states()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("wrapper", ["module.", "_orig_mod.", "_orig_mod.module.", "0._orig_mod."])
@pytest.mark.thorough(but="module.")
def test_wrappers_do_not_make_another_model(comm: MPI.Intracomm, folder: Path, wrapper: str) -> None:
    """Of torch's DDP and torch.compile, on either side."""

    def wrapped(value: float, names: str) -> Any:
        model = tiny(value)
        for name in reversed(names.removesuffix(".").split(".") if names else []):
            outer = nn.Module()
            outer.add_module(name, model)
            model = outer
        return model

    plain = "0." if wrapper.startswith("0") else ""
    for saved, own in ((wrapper, plain), (plain, wrapper), (wrapper, wrapper)):
        model = wrapped(3, saved)
        save_checkpoint(folder, model=model, optimizer=torch.optim.SGD(model.parameters()), comm=comm)
        model = wrapped(0, own)
        load_checkpoint(folder, model=model, optimizer=torch.optim.SGD(model.parameters()), comm=comm)
        assert {each.unique().item() for each in model.parameters()} == {3.0}


SGD, Adam = partial(torch.optim.SGD, lr=0.1, momentum=0.9), torch.optim.Adam
OTHERS: dict[str, tuple[Any, Any, str]] = {
    "another kind": (SGD, Adam, "its optimizer is of kind SGD, this one of kind Adam"),
    "more groups": (Adam, lambda p: Adam([{"params": p[:1]}, {"params": p[1:]}]), "of 4 parameters, this one of 1 + 3"),
    "another order": (Adam, lambda p: Adam(p[::-1]), "of 0.weight as parameter 0, this one of 1.bias as parameter 0"),
    "groups of others": (
        partial(LARS, lr=1.0),
        partial(LARS, lr=1.0, exclude=lambda each: each.ndim == 2),
        "of 0.weight as parameter 0, this one of 0.bias as parameter 0",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("old", "new", "words"), OTHERS.values(), ids=OTHERS)
@pytest.mark.thorough(but="another kind")
def test_the_state_of_another_optimizer_is_refused_and_nothing_changes(
    comm: MPI.Intracomm, folder: Path, old: Any, new: Any, words: str
) -> None:
    model = nn.Sequential(tiny(1, (3, 3)), tiny(1, (3, 3)))  # with shapes that tell nothing
    optimizer = old([*model.parameters()])
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    save(folder, comm, 1, model=model, optimizer=optimizer)
    other = nn.Sequential(tiny(5, (3, 3)), tiny(5, (3, 3)))
    assert words in refusal(comm, load_checkpoint, folder, model=other, optimizer=new([*other.parameters()]))
    assert {each.unique().item() for each in other.parameters()} == {5.0}


def test_a_part_that_was_not_saved_is_refused_and_one_that_is_not_wanted_is_left(
    comm: MPI.Intracomm, folder: Path
) -> None:
    model = tiny()
    sgd = SGD(model.parameters())
    step, cosine = torch.optim.lr_scheduler.StepLR(sgd, 2), torch.optim.lr_scheduler.CosineAnnealingLR(sgd, 2)
    save(folder, comm, 1)
    said = refusal(comm, load_checkpoint, folder, model=model, optimizer=sgd)
    assert "has no optimizer: it was saved without one" in said
    save(folder, comm, 2, optimizer=sgd, scheduler=step)
    said = refusal(comm, load_checkpoint, folder, model=model, scheduler=cosine)
    assert "its scheduler is of kind StepLR, this one of kind CosineAnnealingLR" in said
    assert load(folder, comm) == 2


@pytest.fixture
def apart(comm):
    """The ranks, each on a node of its own."""
    with on_nodes(comm, "+".join("1" * comm.size)) as nodes:
        yield nodes


@pytest.mark.filterwarnings("ignore:rank . saves its part of the checkpoint in")
def test_each_node_may_have_a_disk_of_its_own(apart: MPI.Intracomm, tmp_path: Path) -> None:
    comm = apart
    # pytest gives each rank a folder of its own
    save(tmp_path / "own", comm, 1)
    path = save(tmp_path / "own", comm, 2, keep=1, extra=residual(2, comm, large=comm.rank == 2))
    names = [["manifest.json", "model.pt", "rank-0.pt", "ranks.pt"], [], ["rank-2.pt"]]
    assert sorted(os.listdir(path)) == names[comm.rank]
    assert os.listdir(tmp_path / "own") == ["checkpoint-000002"]
    assert load(tmp_path / "own", comm) == 2
    said = refusal(comm, load, tmp_path / ("own" if comm.rank else "other"))
    assert "rank 1 finds checkpoints, rank 0 finds none in" in said


class Attack:
    def __reduce__(self) -> Any:
        return os.system, ("exit 1",)


def test_no_file_can_run_code(comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = save(folder, comm, 1)

    def forge() -> None:
        manifest = files.read_manifest(path)
        evil = pickle.dumps({"model": Attack()})
        manifest["files"]["model.pt"] = files.write(path / "model.pt", lambda file: file.write(evil))
        files.write_manifest(path, manifest)

    on_rank_0(comm, forge)
    ran: list[str] = []
    monkeypatch.setattr(os, "system", ran.append)
    assert str(path / "model.pt") in refusal(comm, load, folder)
    assert not ran
