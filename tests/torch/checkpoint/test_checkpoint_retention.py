"""No run is lost: any checkpoint can be named, only intact ones count as kept, and leftovers never fill the disk."""

import errno
import json
import os
import random
import shutil
import warnings
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.checkpoint import CheckpointError, Shard, files, load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.torch.checkpoint.folder import locked  # noqa: E402
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit  # noqa: E402

pytestmark = pytest.mark.ranks(2)
nn = torch.nn


def on_rank_0(comm, act, *arguments):
    comm.Barrier()
    return comm.bcast(act(*arguments) if comm.rank == 0 else None)


def save(folder, comm, step, **options):
    """Each rank writes a file of its own."""
    model = nn.Linear(2, 2, bias=False)
    nn.init.constant_(model.weight, step)
    extra = torch.full((10_000,), step + comm.rank)
    return save_checkpoint(folder, model=model, step=step, extra=extra, comm=comm, **options)


def load(folder, comm):
    """Return the step, once the weights and the rank's own state are known to be of it."""
    model = nn.Linear(2, 2, bias=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        loaded = load_checkpoint(folder, model=model, comm=comm)
    assert not loaded or ((model.weight == loaded.step).all() and (loaded.extra == loaded.step + comm.rank).all())
    return loaded and loaded.step


def numbers(folder):
    return sorted(int(each.name.removeprefix("checkpoint-")) for each in folder.glob("checkpoint-*"))


def flip(file):
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize("name", ["saved", "manifest.json", "keep"])
def test_a_file_that_cannot_be_examined_is_not_taken_for_missing(comm, folder, monkeypatch, name):
    def stat(path, *, real=os.stat, **options):
        if os.path.basename(str(path)) == name:
            raise OSError(errno.EIO, "Input/output error", str(path))
        return real(path, **options)

    folder /= "saved"
    first = save(folder, comm, 1)
    on_rank_0(comm, (first / "keep").touch)
    action = partial(save, step=2, keep=1) if name == "keep" else load
    with monkeypatch.context() as failing:
        failing.setattr(os, "stat", stat)
        with pytest.raises(CheckpointError, match="Input/output error"):
            action(folder, comm)
    assert load(first, comm) == 1


# Naming a checkpoint


@pytest.mark.parametrize("way", ["load, then save to the folder", "save to the checkpoint", "by a link"])
@pytest.mark.thorough
def test_going_back_to_a_checkpoint_keeps_it_and_the_later_ones(comm, folder, way):
    folder /= "saved"
    _, named, _ = (save(folder, comm, step, keep=3) for step in (1, 2, 3))
    if way == "by a link":
        on_rank_0(comm, os.symlink, named, named := folder.parent / "best")
    if way != "save to the checkpoint":
        assert load(named, comm) == 2
    for step in (4, 5, 6):
        assert save(folder if "folder" in way else named, comm, step).parent.samefile(folder)
    assert numbers(folder) == [2, 3, 5, 6]
    assert (load(folder, comm), load(named, comm)) == (6, 2)


@pytest.mark.thorough
def test_loading_the_newest_by_name_protects_nothing_and_a_copy_loads_under_any_name(comm, folder):
    for step in (1, 2, 3):
        path = save(folder / "saved", comm, step)
        assert load(path, comm) == step
    assert numbers(folder / "saved") == [2, 3]
    on_rank_0(comm, shutil.copytree, path, folder / "downloaded")
    assert load(folder / "downloaded", comm) == 3


def test_a_named_checkpoint_that_cannot_be_loaded_is_an_error_and_no_fresh_start(comm, folder):
    _, corrupt, unfinished = (save(folder, comm, step, keep=3) for step in (1, 2, 3))
    on_rank_0(comm, flip, corrupt / "rank-1.pt")
    on_rank_0(comm, os.unlink, unfinished / "manifest.json")
    for path, words in (
        (corrupt, "rank-1.pt is corrupt"),
        (unfinished, "was never completed"),
        (folder / "checkpoint-1", "does not exist; the newest in .* are checkpoint-000001, checkpoint-000002"),
        (folder / "typo" / "checkpoint-000001", "does not exist"),
    ):
        with pytest.raises(CheckpointError, match=words):
            load(path, comm)
    job = folder / "jobs" / "checkpoint-4711042"
    assert load(job, comm) is None and save(job, comm, 1).parent == job and load(job, comm) == 1


class Steps(Callback):
    def __init__(self):
        self.steps, self.logged = [], {}

    def on_step(self, run, result):
        self.steps.append(run.progress.step)

    def on_log(self, run, figures):
        self.logged[run.progress.step] = figures.loss


def train(comm, steps, **options):
    x = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
    task = Task("rows", lambda: nn.Linear(8, 3), train=(x, x[:, :3].argmax(1)), test=None)
    config = TrainConfig(recipe=Recipe(max_steps=steps), batch_size=4, log_every=3, **options)
    seen = Steps()
    assert fit(task, config, comm, callbacks=[seen]).status == 0
    return seen


@pytest.mark.thorough
def test_a_run_resumes_from_a_named_checkpoint_and_logs_as_the_unbroken_one(comm, folder):
    whole, named = train(comm, 7).logged, folder / "checkpoint-000001"
    train(comm, 2, checkpoint=folder, checkpoint_every=1)
    before = sorted(os.listdir(named))
    with pytest.raises(CheckpointError, match="names one checkpoint: pass --resume"):
        train(comm, 7, checkpoint=named)
    with pytest.raises(CheckpointError, match="checkpoint-000009 does not exist"):
        train(comm, 7, checkpoint=folder / "checkpoint-000009", resume=True)
    resumed = train(comm, 7, checkpoint=named, checkpoint_every=1, resume=True)
    assert resumed.steps == [2, 3, 4, 5, 6, 7] and resumed.logged == whole and len(whole) == 2
    assert numbers(folder) == [1, 2, 7, 8] and sorted(os.listdir(named)) == sorted([*before, "keep"])


# What counts as kept


@pytest.mark.parametrize("file", ["rank-1.pt", "model.pt", "manifest.json"])
@pytest.mark.thorough(but="rank-1.pt")
def test_a_corrupt_checkpoint_does_not_push_out_an_intact_one(comm, folder, file):
    """Whether or not a load has noticed it, and also if it was intact when it was last read."""
    save(folder, comm, 1)
    second = save(folder, comm, 2)
    assert load(folder, comm) == 2
    on_rank_0(comm, flip, second / file)
    on_rank_0(comm, flip, save(folder, comm, 3) / file)
    assert numbers(folder) == [1, 3] and load(folder, comm) == 1


def test_the_only_checkpoint_is_not_replaced_by_one_that_was_written_wrong(comm, folder, monkeypatch):
    save(folder, comm, 1, keep=1)
    complete = files.write_manifest
    monkeypatch.setattr(files, "write_manifest", lambda path, text: (flip(path / "model.pt"), complete(path, text)))
    with pytest.raises(CheckpointError, match=r"checkpoint-000002.* was written"):
        save(folder, comm, 2, keep=1)
    assert numbers(folder) == [1] and load(folder, comm) == 1


def test_what_is_not_ours_to_remove_stays(comm, folder):
    """Another job's unfinished checkpoint, another program's, a later format, and the target of a link."""
    outside, saved = save(folder / "outside", comm, 1), folder / "saved"
    foreign, busy, newer = (saved / f"checkpoint-00000{number}" for number in (1, 2, 3))

    def prepare():
        for path in (foreign, busy, newer):
            path.mkdir(parents=True)
        (foreign / "model.safetensors").touch()
        (newer / "manifest.json").write_text(json.dumps({"format": files.FORMAT, "version": 99}))
        (saved / "checkpoint-000004").symlink_to(outside)

    on_rank_0(comm, prepare)
    with locked(busy):
        comm.Barrier()
        save(saved, comm, 5, keep=1)
    assert numbers(saved) == [1, 2, 3, 5] and load(outside, comm) == 1
    save(saved, comm, 6, keep=1)
    assert numbers(saved) == [1, 3, 6]


@pytest.fixture
def apart(comm):
    """The ranks, each on a node of its own."""
    with on_nodes(comm, "+".join("1" * comm.size)) as nodes:
        yield nodes


@pytest.mark.filterwarnings("ignore:rank . saves its part of the checkpoint in")
def test_an_unfinished_checkpoint_goes_from_each_nodes_disk_before_the_next_is_written(apart, tmp_path, monkeypatch):
    comm = apart
    save(tmp_path, comm, 1)  # each rank has a tmp_path of its own
    unfinished = save(tmp_path, comm, 2)
    if comm.rank == 0:  # as if it was killed just before the end
        (unfinished / "manifest.json").rename(unfinished / "manifest.json.partial")
    seen, write = [], files.write
    monkeypatch.setattr(files, "write", lambda *arguments: (seen.append(numbers(tmp_path)), write(*arguments))[1])
    save(tmp_path, comm, 3)
    assert seen[0] == [1, 3] and load(tmp_path, comm) == 3


@pytest.mark.parametrize(("lost", "resumed"), [([3], 2), ([1], 3), ([2, 3], 1)])
@pytest.mark.thorough
def test_a_checkpoint_that_has_lost_its_manifest_is_never_removed(comm, folder, lost, resumed):
    paths = {step: save(folder, comm, step, keep=3) for step in (1, 2, 3)}
    for step in lost:
        on_rank_0(comm, os.unlink, paths[step] / "manifest.json")
    assert load(folder, comm) == resumed
    save(folder, comm, 4, keep=1)
    assert numbers(folder) == [*lost, 4] and all((paths[step] / "rank-1.pt").exists() for step in lost)


def test_several_checkpoints_without_a_manifest_are_no_fresh_start(comm, folder):
    on_rank_0(comm, os.unlink, save(folder, comm, 1) / "manifest.json")
    assert load(folder, comm) is None  # an earlier release's first save may have been killed
    on_rank_0(comm, os.unlink, save(folder, comm, 2) / "manifest.json")
    with pytest.raises(CheckpointError, match=r"has lost its manifest\.json.*restore each"):
        load(folder, comm)


def test_ranks_of_a_node_that_name_different_folders_are_refused_before_anything_is_written(comm, folder):
    with pytest.raises(CheckpointError, match=r"pass one folder on all ranks.*rank 1 .*/12-00-01"):
        save(folder / f"12-00-0{comm.rank}", comm, 1)
    assert not os.listdir(folder)
    comm.Barrier()
    on_rank_0(comm, os.symlink, folder, folder / "link")
    save(folder / ("link" if comm.rank else "") / "same", comm, 1)
    assert load(folder / "same", comm) == 1


def test_nodes_that_write_into_folders_of_other_names_get_one_warning(apart, folder):
    comm = apart
    on_rank_0(comm, os.symlink, folder, folder / "link")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        save(folder / ("link" if comm.rank else "") / "same", comm, 1)
        for step in (1, 2):
            save(folder / f"12-00-0{comm.rank}", comm, step)
    messages = comm.allreduce([str(each.message) for each in caught])
    assert len(messages) == 1 and f"rank 1 saves its part of the checkpoint in {folder}/12-00-01" in messages[0]


class InShards(nn.Module):
    def __init__(self, rank):
        super().__init__()
        self.rank = rank

    def sharded_state_dict(self):
        return {"weight": Shard(torch.ones(5), 5 * self.rank, (10,))}


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="there is no /dev/full")
@pytest.mark.parametrize("mode", ["wb", "r+b"], ids=["when it is closed", "when the shards are filled in"])
@pytest.mark.thorough(but="when it is closed")
def test_a_full_disk_is_reported_with_the_file(comm, folder, monkeypatch, mode):
    def opened(path, how, **options):
        return open("/dev/full" if how == mode and "model.pt" in str(path) else path, how, **options)

    for module in ("files", "shards"):
        monkeypatch.setattr(f"hpcdl.torch.checkpoint.{module}.open", opened, raising=False)
    with pytest.raises(CheckpointError, match=r"checkpoint-000001/model\.pt: No space left on device"):
        save_checkpoint(folder, model=InShards(comm.rank), comm=comm)


# Kills, full disks and damage in any order


def used_bytes(folder):
    total = 0
    for file in folder.rglob("*.*"):
        with suppress(FileNotFoundError):  # the other rank has renamed it
            total += file.stat().st_size
    return total


def save_on_disk(folder, comm, step, keep, capacity):
    hashing = files._HashingFile

    def write(file, data):
        if used_bytes(folder) + len(data) > capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        return file.write(data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            files, "_HashingFile", lambda file: hashing(SimpleNamespace(write=partial(write, file), flush=file.flush))
        )
        return save(folder, comm, step, keep=keep)


def save_and_be_killed(folder, comm, step, keep, calls):
    """Leave the folder as it was after so many of rank 0's changes to the file system."""
    copy, left = folder.with_name("when killed"), [calls]

    def counted(act):
        def call(*arguments, **options):
            left[0] -= 1
            if left[0] == -1:
                with suppress(shutil.Error):  # the other rank has renamed a file
                    shutil.copytree(folder, copy)
            return act(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("mkdir", "replace", "unlink", "rmdir") if comm.rank == 0 else ():
            patch.setattr(os, name, counted(getattr(os, name)))
        path = save(folder, comm, step, keep=keep)
    on_rank_0(comm, lambda: copy.exists() and (shutil.rmtree(folder), copy.rename(folder)))
    return path


def damage(path, seed):
    draw = random.Random(seed)
    file = draw.choice(sorted(path.iterdir()))
    # A checkpoint that has lost its manifest is never removed, and so would take room beyond `keep`.
    remove = flip if file.name == "manifest.json" else os.unlink
    draw.choice([flip, remove, lambda file: os.truncate(file, file.stat().st_size // 2)])(file)


MORE_SEEDS = [pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(3, 40)]


@pytest.mark.parametrize("seed", [*range(3), *MORE_SEEDS])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="2")
def test_after_kills_full_disks_and_damage_the_newest_intact_checkpoint_loads(comm, folder, seed):
    """Also: no save leaves fewer intact ones than it could keep, and room for one more than `keep` is enough."""
    draw, keep, folder = random.Random(seed), 1 + (seed + 1) % 3, folder / "saved"
    intact, history = {save(folder, comm, 1, keep=keep): 1}, []
    size = on_rank_0(comm, used_bytes, folder)
    for step in range(2, 26):
        history.append(event := draw.choice(["save", "save", "kill", "kill", "full disk", "damage"]))
        if event == "damage" and intact:
            del intact[path := draw.choice(sorted(intact))]
            on_rank_0(comm, damage, path, draw.random())
        elif event == "kill":
            intact[path := save_and_be_killed(folder, comm, step, keep, draw.randrange(14))] = step
            if not (path / "manifest.json").exists():
                del intact[path]
        elif event == "full disk":
            with pytest.raises(CheckpointError, match=r"checkpoint-\d+/\S+: No space left on device"):
                save_on_disk(folder, comm, step, keep, (min(keep, len(intact)) + draw.random() / 3) * size)
        else:
            intact[save_on_disk(folder, comm, step, keep, (keep + 1.2) * size)] = step
            assert len(numbers(folder)) <= keep, history
        assert all((path / "manifest.json").exists() for path in sorted(intact)[-keep:]), history
        intact = {path: its for path, its in intact.items() if (path / "manifest.json").exists()}
        if draw.random() < 0.5 and intact:  # else the next save must find the damage itself
            assert load(folder, comm) == max(intact.values()), history
        comm.Barrier()
    assert not intact or load(folder, comm) == max(intact.values()), history
