"""The trainer and hpcdl train on GPUs: which one a rank takes, the CPU's results, and checkpoints that move."""

import json
import os
import re
from collections import OrderedDict, UserDict, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from mpi4py import MPI
from train_lines import printed

torch = pytest.importorskip("torch", reason="torch is not installed")

from gpu_training import assert_same, network, numbers  # noqa: E402
from training import make_run  # noqa: E402
from training import train as train_until  # noqa: E402

from hpcdl.arrays.device import device_of  # noqa: E402
from hpcdl.cli.train import compare  # noqa: E402
from hpcdl.compress import make  # noqa: E402
from hpcdl.runtime.gpu.nccl import library as nccl  # noqa: E402
from hpcdl.torch.learner import Learner  # noqa: E402
from hpcdl.train import Recipe, Synchronous, Task  # noqa: E402
from hpcdl.train.config import LocalConfig, SameResultConfig, SyncConfig  # noqa: E402
from hpcdl.train.ranks.placement import moved  # noqa: E402
from hpcdl.train.task.definition import Samples  # noqa: E402

pytestmark = pytest.mark.thorough(only="np2")

CPU = torch.device("cpu")
ROUNDING = 1e-5
WAYS = {
    "plain": dict,
    "lars": lambda: {"micro_batch": 3, "clip_norm": 0.1, "recipe": Recipe(optimizer="lars")},
    "bf16": lambda: {"precision": "bf16"},
    "fp16 topk": lambda: {"mode": SyncConfig(compress=make("topk", density=0.2)), "precision": "fp16"},
    "powersgd": lambda: {"mode": SyncConfig(compress=make("powersgd", rank=1))},
    "same result": lambda: {"mode": SameResultConfig(), "micro_batch": 4},
    "same result, fp16, an idle rank": lambda: {"mode": SameResultConfig(), "micro_batch": 8, "precision": "fp16"},
}
TASK = """
import torch
from torch import nn

def model():
    return nn.Linear(4, 3)

def data():
    x = torch.randn(32, 4, generator=torch.Generator("cpu").manual_seed(0), device="cpu")
    return (x, x[:, :3].argmax(1)), (x[:8], x[:8, :3].argmax(1))
"""
MOVES_ITSELF = {
    "model and batch": """
def model():
    return nn.Linear(4, 3).cuda()

def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0].cuda()), batch[1].cuda())
""",
    "data": """
on_the_cpu = data

def data():
    return [tuple(each.cuda() for each in part) for part in on_the_cpu()]
""",
    "by its argument": """
def loss(model, batch, device="cpu"):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], weight=torch.ones(3, device=device))
""",
}


def task(**more):
    x = numbers(16, 6, seed=0) / 8
    samples = Samples((x, (x[:, 0] > 0).long()))
    return Task("small", lambda: network(CPU), samples, samples, **more)


def trainer(comm, way, device):
    return make_run(task(), comm, batch_size=8, device=device, **WAYS[way]())


def result(trained, epochs=2):
    figures = [[each.loss, each.test_loss, each.accuracy] for each in train_until(trained, epochs)]
    assert trained.strategy.spread() == 0
    return figures[-1], [each.detach().clone() for each in trained.model.parameters()]


def tolerance(way):
    """In 16 bits a real GPU rounds otherwise than the CPU."""
    return 0.07 if "16" in way else ROUNDING


@pytest.fixture
def train(comm, command, folder, gpu, monkeypatch):
    """hpcdl train of TASK and some more of its text, in a process that has chosen no GPU."""
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    monkeypatch.setattr(os, "environ", os.environ.copy())

    def run(words="", more=""):
        if comm.rank == 0:
            (folder / "task.py").write_text(TASK + more)
        comm.Barrier()
        return command("train", folder / "task.py", "--epochs", 1, "--batch-size", 16, *words.split())

    return run


def losses(done):
    assert done.returncode == 0, done.stderr
    return [float(each) for each in re.findall(r"\b\d\.\d{4}\b", printed(done.stdout)[2])[-2:]]


# ---- from Python -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.exhaustive(
    only=["default-fp16 topk", "default-lars", "default-powersgd", "default-same result, fp16, an idle rank"]
)
def test_a_training_gives_the_cpus_result(comm, gpu, stream, way):
    found = result(trainer(comm, way, "cuda"))
    assert {each.device for each in found[1]} == {gpu}
    assert_same(found, result(trainer(comm, way, "cpu")), way, tolerance(way))


@pytest.mark.parametrize("way", ["plain", "fp16 topk", "powersgd", "same result"])
@pytest.mark.exhaustive(but=["plain", "same result"])
def test_a_training_resumes_on_any_device(comm, folder, gpu, way):
    for first, then in (("cpu", "cuda"), ("cuda", "cpu"), ("cuda", "cuda")):
        result(saved := trainer(comm, way, first), 1)
        saved.save(folder)
        (loaded := trainer(comm, way, then)).resume(folder)
        assert loaded.progress.step == 2
        assert_same(result(loaded), result(saved), way, tolerance(way) * (first != then))


def test_fit_leaves_the_gpu_the_random_state_of_the_script(comm, gpu):
    states = []
    for seed in (0, 1):
        torch.manual_seed(7)
        torch.rand(3, device=gpu)
        before = torch.cuda.get_rng_state(gpu)
        make_run(task(), comm, batch_size=16, recipe=Recipe(max_steps=1), device="cuda", seed=seed).fit()
        states += comm.allgather(torch.cuda.get_rng_state(gpu).tolist())
    assert states == [before.tolist()] * len(states)


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_training_and_evaluation_compute_in_the_precision(comm, gpu, precision, dtype):
    seen, trained = set(), make_run(task(), comm, batch_size=16, precision=precision, device="auto")
    trained.model.register_forward_hook(lambda module, _, output: seen.add((module.training, output.dtype)))
    result(trained, 1)
    assert seen == {(True, dtype), (False, dtype)}
    assert precision == "bf16" or trained.learner.scaler._scale.device == gpu


@pytest.mark.parametrize("kind", [SyncConfig, SameResultConfig])
def test_the_host_does_not_wait_for_a_micro_batch(comm, gpu, torchdevice, kind):
    waits = []
    for micro_batch in (8, 1):
        trained = make_run(task(), comm, mode=kind(), batch_size=16, micro_batch=micro_batch, device="cuda")
        steps = trained.strategy.steps()
        for _ in range(2):
            before = torchdevice.counts()
            next(steps)
        waits.append(torchdevice.counts(before)["waits"])
    assert waits[1] <= waits[0] + 2  # polled events count only if they had not passed


@pytest.mark.parametrize("norm", ["LayerNorm", "BatchNorm1d"])
def test_a_step_makes_the_host_wait_once(comm, gpu, torchdevice, take_route, norm):
    take_route("ipc")
    layers = [each for _ in range(4) for each in (torch.nn.Linear(6, 6), getattr(torch.nn, norm)(6))]
    data = numbers(64, 6, seed=0), torch.arange(64) % 6

    def loss(model, batch):
        scores = model(batch[0])
        return {"loss": torch.nn.functional.cross_entropy(scores, batch[1]), "seven": scores.new_full((), 7)}

    counted = Task("waits", lambda: torch.nn.Sequential(*layers), train=data, loss=loss)
    trained = make_run(counted, comm, batch_size=16, device="cuda")
    steps = trained.strategy.steps()
    for _ in range(3):
        before = torchdevice.counts()
        sums = next(steps).sums
    assert torchdevice.counts(before)["waits"] <= 1
    assert sums["sum of seven"] == 7 * sums["weight of seven"] > 0


@pytest.mark.parametrize(("device", "seconds"), [("cpu", 0), ("cuda", 8)])
def test_a_steps_time_includes_the_wait_for_its_batch_during_which_a_gpu_works(comm, gpu, monkeypatch, device, seconds):
    strategy = make_run(task(), comm, batch_size=8, device=device).strategy
    clock, next_batch = SimpleNamespace(now=0.0), type(strategy.batches).__next__

    def slow(self):
        clock.now += 8
        return next_batch(self)

    monkeypatch.setattr(type(strategy.batches), "__next__", slow)
    for module in "step", "strategies.base":
        monkeypatch.setattr(f"hpcdl.train.{module}.perf_counter", lambda: clock.now)
    steps = strategy.steps()
    next(steps)
    clock.now += 100  # an evaluation, say
    assert next(steps).sums["seconds"] == seconds


@pytest.mark.parametrize("mode", [LocalConfig(every=1), SyncConfig(shard="optimizer")], ids=["local", "sharded"])
def test_the_backward_pass_does_not_count_as_communication(comm, gpu, torchdevice, monkeypatch, mode):
    strategy = make_run(task(), comm, batch_size=8, device="cuda", mode=mode).strategy
    owner, name = (strategy.averaging, "step") if mode.name == "local" else (strategy.learner, "update")
    exchange, pending = getattr(owner, name), []

    def noted(*arguments):
        pending.append(torchdevice.pending(torch.cuda.current_stream()))
        return exchange(*arguments)

    monkeypatch.setattr(owner, name, noted)
    next(strategy.steps())
    assert pending == [0]


def test_a_loss_is_read_while_the_kernels_after_it_are_pending(gpu):
    model = torch.nn.Linear(1, 1, device=gpu)
    learner = Learner(model, torch.optim.SGD(model.parameters()))
    losses = [learner.backpropagate(model.bias.sum() * 0 + number) for number in (3, 5)]
    torch.cuda._sleep(2_000_000_000)
    later = torch.cuda.current_stream().record_event()
    assert [each.item() for each in learner.on_host([*losses])] == [3, 5]
    assert not later.query()
    assert learner.on_host([losses[0] * 2])[0].item() == 6


@pytest.mark.parametrize("layout", ["contiguous", "channels last", "expanded", "pinned"])
def test_a_long_batch_arrives_whole_whatever_is_moved_after_it(gpu, stream, layout):
    arranged = {
        "contiguous": lambda x: x,
        "channels last": lambda x: x.contiguous(memory_format=torch.channels_last),
        "expanded": lambda x: x[:1].expand_as(x),
        "pinned": lambda x: x.pin_memory(),
    }[layout]
    batches = [arranged(numbers(8 * 3 * 32, 32, seed=seed).view(8, 3, 32, 32)) for seed in range(4)]
    copies = [torch.empty_like(batch, device=gpu) for batch in batches]
    torch.cuda._sleep(20_000_000)
    for batch, copy in zip(batches, copies, strict=True):
        on_gpu = moved(batch, device_of(gpu))
        assert on_gpu.stride() == copy.stride()
        copy.copy_(on_gpu)
        del on_gpu  # its memory must not go to the next batch before that copy has run
        device_of(gpu).stream("batches").synchronize()
    assert all(copy.cpu().equal(batch) for batch, copy in zip(batches, copies, strict=True))


def test_a_long_batch_is_copied_beside_the_kernels_before_it(gpu, torchdevice):
    on_gpu = moved(torch.ones(1 << 15), device_of(gpu))
    assert torchdevice.pending(device_of(gpu).stream("batches")) == 1
    assert on_gpu.sum().item() == 1 << 15  # the kernels after it wait for the copy


def test_a_class_takes_a_gpu_as_fit_does_and_with_device_none_the_model_stays_where_it_is(comm, gpu):
    assert {each.device for each in Synchronous(task(), comm).model.parameters()} == {gpu}
    found = [result(Synchronous(task(), comm, network(device), batch_size=8, device=None)) for device in (gpu, CPU)]
    assert [each[1][0].device for each in found] == [gpu, CPU]
    assert_same(*found, tolerance=ROUNDING)


def test_ranks_share_a_gpu_if_each_sees_one(comm, gpu, monkeypatch):
    right = result(trainer(comm, "plain", "cpu"))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    found = result(trainer(comm, "plain", "auto"))
    assert found[1][0].device == torch.device("cuda", 0)
    assert_same(found, right, tolerance=ROUNDING)


def test_tensors_are_moved_in_any_nesting(gpu):
    @dataclass(frozen=True)
    class Frozen:
        x: object

    x, Pair = torch.arange(3.0), namedtuple("Pair", "x name")
    packed = torch.nn.utils.rnn.pack_sequence([x])
    batch = [(x,), OrderedDict(a=Pair(x, "b")), UserDict(a=Frozen([x, 3])), SimpleNamespace(x=x), packed, None]
    found = moved(batch, device_of(gpu))
    assert [*map(type, found)] == [*map(type, batch)] and found[1]["a"].name == "b" and found[2]["a"].x[1] == 3
    for nested, device in ((found, gpu), (batch, CPU)):
        for each in nested[0][0], nested[1]["a"].x, nested[2]["a"].x[0], nested[3].x, nested[4].data:
            assert each.device == device and each.cpu().equal(x)
    assert found[4].batch_sizes.device == CPU


# ---- the command -----------------------------------------------------------------------------------------------------


def test_the_command_takes_a_gpu_by_default(train):
    on_gpu, on_cpu = train(), train("--device cpu")
    assert ", device cuda:0 (" in on_gpu.stdout and ", device cpu, " in on_cpu.stdout
    assert losses(on_gpu) == pytest.approx(losses(on_cpu), abs=2e-4)


@pytest.mark.parametrize("how", MOVES_ITSELF)
def test_a_task_may_move_itself_and_a_rank_opens_only_its_gpu(comm, gpu, train, torchdevice, folder, how):
    right = losses(train("--device cpu"))
    torch.cuda.set_device(0)  # as in a new process
    torchdevice.forget_contexts()
    done = train(f"--checkpoint {folder}/saved --compress topk --compress-density 1", MOVES_ITSELF[how])
    assert "shared memory" not in done.stderr
    assert losses(done)[0] == right[0] and torchdevice.contexts() == [gpu.index]


def test_the_command_resumes_on_another_device(train, folder):
    saved = f"--checkpoint {folder}/saved --resume --log-dir {folder}"
    for epochs, device in enumerate(("cpu", "cuda", "cpu"), 1):
        done = train(f"{saved} --epochs {epochs} --device {device}", MOVES_ITSELF["by its argument"])
        assert done.returncode == 0, done.stderr
    train(f"--epochs 3 --device cpu --log-dir {folder}")
    lines = map(json.loads, (folder / "log.jsonl").read_text().splitlines())
    found = [each["test_loss"] for each in lines if each["kind"] == "epoch"]
    assert len(found) == 6 and found[:3] == pytest.approx(found[3:], abs=ROUNDING)


def test_same_result_has_one_hash_on_any_number_of_gpus(comm, train, monkeypatch):
    hashes = [train("--same-result --device cuda").stdout.splitlines()[-1]]
    monkeypatch.setattr(MPI, "COMM_WORLD", MPI.COMM_SELF)
    hashes.append(train("--same-result --device cuda").stdout.splitlines()[-1])
    assert hashes[0] == hashes[1] and hashes[0].startswith("sha256")


def test_same_result_refuses_an_operation_without_a_deterministic_kernel_unless_the_program_allows_it(comm, gpu):
    def loss(model, batch):
        torch.zeros(1).put_(torch.tensor([0, 0]), torch.ones(2))  # which has none on any device
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def fit():
        make_run(task(loss=loss), comm, batch_size=8, device="cuda", **WAYS["same result"]()).fit()

    with pytest.raises(ValueError, match="does not have a deterministic implementation"):
        fit()
    assert not torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(True, warn_only=True)
    try:
        with pytest.warns(UserWarning, match="does not have a deterministic implementation"):
            fit()
    finally:
        torch.use_deterministic_algorithms(False)


def test_same_result_has_deterministic_kernels_in_each_epoch_of_train_and_not_between(comm, gpu):
    seen = []

    def loss(model, batch):
        seen.append(torch.are_deterministic_algorithms_enabled())
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    run = make_run(task(loss=loss), comm, batch_size=8, device="cuda", **WAYS["same result"]())
    seen.clear()
    for _ in run.train():
        assert not torch.are_deterministic_algorithms_enabled()
    assert all(seen) and comm.allreduce(len(seen))


def test_compare_times_steps_to_the_end_of_their_kernels(train, gpu, torchdevice, monkeypatch):
    pending = []

    def clock():
        pending.append(torchdevice.pending(torch.cuda.current_stream(gpu)))
        return len(pending)

    monkeypatch.setattr(compare, "perf_counter", clock)
    done = train("--compare --precision bf16")
    assert "times as fast as one alone" in done.stdout, done.stderr
    assert len(pending) > 20 and not any(pending[1:])  # the first begins the comparison


def test_the_header_names_the_route(train, with_nccl, emulators, monkeypatch):
    monkeypatch.setattr("hpcdl.runtime.gpu.nccl.setup.outcomes", {})
    monkeypatch.setattr("hpcdl.settings.CUDA_AWARE", False)
    monkeypatch.setattr("hpcdl.settings.CUDA_IPC", True)
    for setting, words, said in (
        (None, "", f"by NCCL {nccl.version()}"),
        (None, "--algorithm nccl", f"by NCCL {nccl.version()}"),
        (None, "--algorithm ring", "by CUDA IPC (a named algorithm takes NCCL only with HPCDL_NCCL=1)"),
        (False, "", "by CUDA IPC (HPCDL_NCCL=0)"),
    ):
        monkeypatch.setattr("hpcdl.settings.NCCL", setting)
        before, done = emulators.nccl and emulators.nccl.counts(), train(f"--device cuda {words}")
        assert done.returncode == 0, done.stderr
        assert printed(done.stdout)[0].replace(" if its check at first use passes", "").endswith(f"tensors {said}")
        assert not before or bool(emulators.nccl.counts(before)["collectives"]) == ("nccl" in words)
    done = train("--device cpu --algorithm nccl")
    assert done.returncode == 2 and "nccl requires arrays on a GPU" in done.stderr


def test_ranks_that_disagree_about_a_gpu_get_one_error(comm, train, monkeypatch):
    if comm.rank == 1:
        monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    for words, error in (("", "rank 0 has a GPU and rank 1 has none"), ("--device cuda", "(on rank 1 of 2)")):
        done = train(words)
        assert done.returncode == 2 and done.stderr.count(error) == 1, done.stderr


def test_other_modes_choose_their_device_as_the_synchronous_one_does(train):
    for words, task, device in (("", "", "cuda"), ("--device cpu", "", "cpu"), ("", "model and batch", "cuda")):
        done = train(f"--mode local {words}", MOVES_ITSELF.get(task, ""))
        assert done.returncode == 0 and f", device {device}" in done.stdout, done.stdout + done.stderr
