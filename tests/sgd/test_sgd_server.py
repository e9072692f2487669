"""Parameter servers, with which nobody waits, their remedies, and backup workers, which delay nobody."""

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import WIDTH, data, flat, loss_of, network  # noqa: E402

from hpcdl.sgd import DelayCompensation, Pace, backup_workers, parameter_server, staleness_aware  # noqa: E402
from hpcdl.sgd.server import messages  # noqa: E402
from hpcdl.sgd.server.messages import Header, Kind, Link  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.thorough(only=["np4", "np5"])]

BATCH = 6
SGD, ADAGRAD, ADAM = light(torch.optim.SGD), light(torch.optim.Adagrad), light(torch.optim.AdamW)
RULES: dict[str, Callable[[nn.Module], torch.optim.Optimizer]] = {
    "sgd": lambda part: SGD(part.parameters(), lr=0.1),
    "momentum": lambda part: SGD(part.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01),
    "adagrad": lambda part: ADAGRAD(part.parameters(), lr=0.1),
    "adam": lambda part: ADAM(part.parameters(), lr=0.01),
}


def whole(part: nn.Module) -> torch.optim.Optimizer:
    """With whole gradients, whole numbers stay whole."""
    return SGD(part.parameters(), lr=1.0)


def lesson(model: nn.Module, *workers: int) -> Callable[[int], tuple[Tensor, int]]:
    """What a step of these workers' samples gives: the loss, and how many they are."""

    def loss(step: int) -> tuple[Tensor, int]:
        x = torch.cat([data(step, worker) for worker in workers]).to(next(model.parameters()).dtype)
        return loss_of(model, x), len(x)

    return loss


def alone(model: nn.Module, rule: str, steps: int, *workers: int) -> Tensor:
    """What one process comes to with the samples of these workers."""
    optimizer, loss = RULES[rule](model), lesson(model, *workers)
    for step in range(steps):
        optimizer.zero_grad()
        loss(step)[0].backward()
        optimizer.step()
    return flat(model)


def line(place: float = 0.0, width: int = 1) -> nn.Module:
    """A model that is one number, or a few."""
    model = nn.Linear(width, 1, bias=False, dtype=torch.float64)
    nn.init.constant_(model.weight, place)
    return model


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(("rule", "dtype"), [(rule, torch.float64) for rule in RULES] + [("adam", torch.float32)])
@pytest.mark.thorough(but="sgd-dtype0")
@pytest.mark.exhaustive(only="np2")
def test_one_worker_is_plain_sgd_bit_for_bit(comm: MPI.Intracomm, rule: str, dtype: Any) -> None:
    """However many servers have a part of the parameters each; remedies find nothing stale."""
    model, steps = network().to(dtype), 7
    remedies = {"rate": staleness_aware, "compensate": DelayCompensation(), "bound": 0}
    given = {"samples": steps * BATCH, "servers": comm.size - 1} | remedies
    report = parameter_server(model, lesson(model, 0), RULES[rule], comm, **given)
    assert torch.equal(flat(model), alone(network().to(dtype), rule, steps, 0))
    if comm.rank == 0:
        assert report.staleness == {0: steps} and report.left == {}
    assert report.updates == steps


@pytest.mark.ranks(2)
def test_wherever_a_loss_and_an_optimiser_leave_tensors_nothing_is_lost(comm: MPI.Intracomm) -> None:
    model, steps = network(), 6

    def move(module: nn.Module) -> None:
        for each in module.parameters():
            each.data = each.data.clone()
        module.zero_grad()

    def loss(step: int) -> tuple[Tensor, int]:
        move(model)
        return lesson(model, 0)(step)

    def moving(part: nn.Module) -> torch.optim.Optimizer:
        optimizer = RULES["momentum"](part)
        step = optimizer.step
        optimizer.step = lambda: (step(), move(part))  # type: ignore[assignment,method-assign]
        return optimizer

    given = {"samples": steps * BATCH, "every": 2 * BATCH, "on_pass": lambda passed: model.float() and None}
    parameter_server(model, loss, moving, comm, **given)
    if comm.rank == 0:
        assert torch.equal(flat(model), alone(network(), "momentum", steps, 0))


def test_what_the_first_server_hears_first_is_in_the_others_parts_too(comm: MPI.Intracomm, monkeypatch: Any) -> None:
    send = Link.send

    def late(line: Link, header: Header, packed_bytes: int | None = None) -> None:
        if line.peer > 0 and header.kind & Kind.PUSH:
            time.sleep(0.02)
        send(line, header, packed_bytes)

    monkeypatch.setattr(Link, "send", late)
    test_one_worker_is_plain_sgd_bit_for_bit(comm, "momentum", torch.float64)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(("n_fetch", "n_push"), [(1, 3), (3, 1), (2, 3), (4, 2)])
@pytest.mark.thorough(but="1-3")
def test_downpour_fetches_and_pushes_when_it_was_told_to(comm: MPI.Intracomm, n_fetch: int, n_push: int) -> None:
    """By hand, from the pseudo-code: pushes are sums, and a worker changes its own parameters meanwhile."""
    model, steps, lr, seen = line(8.0), 12, 2.0**-3, list[float]()

    def loss(step: int) -> tuple[Tensor, int] | None:
        seen.append(model.weight.item())
        return ((model.weight * model.weight / 2).sum(), 1) if step < steps else None  # the gradient is the weight

    report = parameter_server(
        model, loss, lambda part: SGD(part.parameters(), lr=lr), comm, samples=10**6, n_fetch=n_fetch, n_push=n_push
    )
    here, server, accrued, expected = 8.0, 8.0, 0.0, []
    for step in range(steps):
        if step % n_fetch == 0:
            here = server
        expected.append(here)
        accrued += here
        here -= lr * here
        if (step + 1) % n_push == 0:
            server, accrued = server - lr * accrued, 0.0
    if comm.rank == 0:
        assert model.weight.item() == server
        assert report.updates == steps // n_push and report.samples == steps
        assert report.left == {1: "finished early"}
    else:
        assert seen == [*expected, server if steps % n_fetch == 0 else here]


def straggling(comm: MPI.Intracomm, factor: int, steps: int) -> dict[str, Any]:
    """Keywords by which the last rank takes so many steps, each while every other worker takes `factor` of its own.

    Its last step lasts until rank 0, the only server, has finished.
    """
    workers, slow = comm.Split(min(comm.rank, 1)), comm.size - 1

    def wait(rank: int, step: int, _: float) -> None:
        if rank == slow:
            workers.Barrier()  # it has begun a step
            workers.Barrier() if step + 1 < steps else comm.recv(source=0)
        elif step in range(0, factor * steps, factor):
            for _ in range(2 if step else 1):  # let it end a step, and begin the next
                workers.Barrier()

    return {"pace": SimpleNamespace(wait=wait), "judge": lambda _: comm.send(None, slow) or 0}


@pytest.mark.thorough
def test_the_fast_go_on_beside_a_slow_worker(comm: MPI.Intracomm) -> None:
    """It converges, and the staleness is told."""
    model, samples = nn.Linear(WIDTH, 1, dtype=torch.float64), 400 * BATCH
    given = straggling(comm, factor=100, steps=4)
    report = parameter_server(model, lesson(model, comm.rank), RULES["sgd"], comm, samples=samples, **given)
    if comm.rank == 0:
        assert lesson(model, 99)(0)[0].item() < 1e-3
        assert report.samples == samples and sum(report.staleness.values()) == 400
        assert max(report.staleness) == 100 and report.lost == ()
    assert comm.allgather(report.updates)[1:] == [397, 4]


@pytest.mark.ranks(3, 5)
@pytest.mark.parametrize("bound", [0, 2])
@pytest.mark.thorough(but="0")
def test_the_staleness_bound_is_never_exceeded_on_any_server(comm: MPI.Intracomm, bound: int) -> None:
    """On another server than the first one a gradient of each may still be on its way when the first has taken it."""
    model, servers = network(), comm.size // 2
    workers = comm.size - servers
    pace = Pace(step_s=0.0005, slow_rank=comm.size - 1, slow_factor=20)
    given = {"samples": 40 * BATCH, "servers": servers, "bound": bound, "pace": pace}
    report = parameter_server(model, lesson(model, comm.rank), RULES["sgd"], comm, **given)
    if comm.rank < servers:
        assert 0 < max(report.staleness) <= (workers - 1) * (2 * bound + 1 + (comm.rank > 0))
    steps = comm.allgather(report.updates)[servers:]
    assert max(steps) - min(steps) <= bound + 2  # the last one may be on its way


@pytest.mark.parametrize(
    ("brought", "place"), [({1: [(4, 1)], 2: [(8, 3)]}, -28 / 4), ({1: [(4, 1), (8, 1), (1, 1), (3, 1)]}, -6 - 2)]
)
@pytest.mark.thorough(but="brought0--7.0")
def test_softsync_takes_the_mean_of_two_and_weighs_the_samples(comm: MPI.Intracomm, brought: Any, place: float) -> None:
    """Also if one worker brings both gradients, one behind the other into the same memory."""
    model, mine = line(), brought.get(comm.rank, [])

    def loss(step: int) -> tuple[Tensor, int] | None:
        return ((model.weight * mine[step][0]).sum(), mine[step][1]) if step < len(mine) else None

    report = parameter_server(model, loss, whole, comm, samples=100, softsync=1)
    if comm.rank == 0:
        assert report.updates == sum(map(len, brought.values())) // 2
        assert model.weight.item() == place


@pytest.mark.parametrize("remedy", ["rate", "compensate"])
@pytest.mark.thorough(but="rate")
def test_a_stale_gradient_counts_as_its_remedy_says(comm: MPI.Intracomm, remedy: str) -> None:
    """Both fetch 0; the first pushes 2, so the server is at -2; the second 4."""
    model, workers = line(), comm.Split(comm.rank > 0)

    def loss(step: int) -> tuple[Tensor, int] | None:
        if step:
            return None
        workers.Barrier()  # both have fetched
        if comm.rank == 2:
            comm.recv(source=0)  # the first one's gradient has counted
        return (model.weight * 2 * comm.rank).sum(), 1

    def on_pass(passed: Any) -> None:
        if passed.number == 1:
            comm.send(None, 2)

    given = {remedy: {"rate": lambda staleness: 1 / (1 + staleness), "compensate": DelayCompensation(0.5)}[remedy]}
    report = parameter_server(model, loss, whole, comm, samples=100, every=1, on_pass=on_pass, **given)
    workers.Free()
    if comm.rank == 0:
        assert report.staleness == {0: 1, 1: 1}
        assert model.weight.item() == -2 - {"rate": 4 / 2, "compensate": 4 + 0.5 * 4**2 * -2}[remedy]


@pytest.mark.ranks(3, 4)
def test_a_warm_start_is_one_workers(comm: MPI.Intracomm) -> None:
    """On all servers: each of its gradients is an update, though later ones are taken together."""
    model, servers, firsts = line(width=2), comm.size - 2, list[list[float]]()

    def loss(step: int) -> tuple[Tensor, int] | None:
        firsts.append(model.weight.flatten().tolist())
        return (model.weight.sum(), 1) if step < 10 else None

    parameter_server(model, loss, whole, comm, samples=1000, warm=6, servers=servers, softsync=1)
    if comm.rank == servers:
        assert firsts[:6] == [[-each, -each] for each in (0.0, 1.0, 2.0, 3.0, 4.0, 5.0)]
    if comm.rank > servers:
        assert max(firsts[0]) <= -6


@pytest.mark.parametrize(
    "steps", [100, pytest.param(800, marks=pytest.mark.thorough)], ids=["wakes behind the end", "wakes in the midst"]
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="wakes in the midst")
def test_a_silent_worker_is_given_up_named_and_received_to_the_end(comm, steps, monkeypatch):
    """What it brings when it wakes does not count. The server's clock advances by 5 ms with each of rank 1's steps."""
    model, told, ticks, released = network(), list[tuple[int, str]](), [], []

    def now(server):
        while comm.iprobe(source=1):
            ticks.append(comm.recv(source=1))
        if server.policy.late and not released:
            released.append(comm.send(None, 1))
        return 0.005 * len(ticks) + 2 * (1 not in server.policy.workers)

    def loss(step: int) -> tuple[Tensor, int] | None:
        if comm.rank == 2 and step == 3:
            comm.sendrecv(None, 1, source=0)
        elif comm.rank == 1 and step in (0, 400):  # until rank 2 has fallen silent, and until its late gradient is in
            comm.recv(source=0 if step else 2)
        elif comm.rank == 1 and step < steps - 9:
            comm.send(None, 0)
        return lesson(model, comm.rank)(step) if step < steps else None

    def on_leave(*what):
        told.append(what)
        comm.send(None, 2)

    monkeypatch.setattr("hpcdl.sgd.server.first.First.now", now)
    monkeypatch.setattr("hpcdl.sgd.server.servers.time", SimpleNamespace(monotonic=lambda: 0.0))
    report = parameter_server(model, loss, RULES["sgd"], comm, on_leave=on_leave, samples=10**6, timeout_s=1.5)
    if comm.rank == 0:
        assert told == [(2, "was silent for 1.5 s")] and report.left[2] == told[0][1]
        assert report.lost == (2,)
        assert report.samples == (steps + 3) * BATCH and report.absent == ()
        assert report.late == ({2: 1} if steps == 800 else {})
    elif comm.rank == 2:
        assert report.updates == 4


@pytest.mark.thorough
def test_the_server_sleeps_while_workers_compute(comm: MPI.Intracomm, monkeypatch) -> None:
    """The workers compute until the server has slept for 0.4 s. If it spun, they would never finish."""
    model, naps, rested = network(), [], []

    def sleep(seconds):
        naps.append(seconds)
        if not rested and sum(naps) > 0.4:
            rested.extend(comm.isend(None, rank) for rank in (1, 2))
        time.sleep(seconds)

    def loss(step):
        if step == 0:
            comm.recv(source=0)
        return lesson(model, comm.rank)(step)

    if comm.rank == 0:
        monkeypatch.setattr("hpcdl.sgd.delays.time", SimpleNamespace(**vars(time) | {"sleep": sleep}))
    report = parameter_server(model, loss, RULES["sgd"], comm, samples=20 * BATCH)
    MPI.Request.waitall(rested)
    if comm.rank == 0:
        assert naps.count(1e-3) > 300  # 1000 polls a second
        assert report.cpu_s < report.seconds


def test_an_epoch_is_told_with_its_sums_and_its_parameters(comm: MPI.Intracomm) -> None:
    model, passes = line(), list[tuple[Any, float]]()

    def on_pass(passed: Any) -> bool:
        passes.append((passed, model.weight.item()))
        for _ in range(5):
            time.sleep(0.002)
            passed.serve()
        assert model.weight.item() == passes[-1][1]  # whatever has come meanwhile
        return passed.number == 3

    given = {"samples": 10**6, "every": 10, "on_pass": on_pass, "judge": lambda report: 5}
    report = parameter_server(model, lambda step: ((model.weight * 1).sum(), 2), whole, comm, **given)
    assert report.status == 5
    if comm.rank == 0:
        told = [(passed.number, passed.samples, place) for passed, place in passes]
        assert told == [(1, 10, -5.0), (2, 10, -10.0), (3, 10, -15.0)]
        assert passes[0][0].loss < 0 <= passes[0][0].waited <= 1
        assert all(passed.seconds > 0 for passed, _ in passes)
        assert report.samples < 10**5


@pytest.mark.ranks(2)
def test_all_refuse_what_cannot_be(comm: MPI.Intracomm) -> None:
    model = line()

    def train(model: nn.Module = model, **more: Any) -> int:
        given = {"samples": 3, "loss": lambda step: ((model.weight * 1).sum(), 1), "optimizer": RULES["sgd"]}
        return parameter_server(model, comm=comm, **(given | more)).updates  # type: ignore[arg-type]

    for arguments, words in (
        ({"servers": 9}, "servers must be from 1 to 1, so that a worker is left, got 9"),
        ({"samples": 0}, "samples must be positive, got 0"),
        ({"n_fetch": 0}, "n_fetch must be positive, got 0"),
        ({"timeout_s": 0.0}, "timeout_s must be positive, got 0"),
        ({"softsync": 9}, r"softsync must be from 1 to the number of workers \(1\), got 9"),
        ({"bound": -2}, "the staleness bound must be at least 0, got -2"),
        ({"clip_norm": -1.0}, "clip_norm must be positive, got -1"),
        ({"model": line().requires_grad_(False)}, "nothing to train"),
        ({"model": nn.Sequential(line(), nn.Linear(1, 1))}, "must have one dtype and device"),
        (
            {"model": DistributedDataParallel(line(), comm)},
            "the model is a Distributed.*: pass the module that",
        ),
        ({"model": nn.Linear(1 + comm.rank, 1)}, "all ranks must have the same model: rank 1 has 3 parameters"),
    ):
        with pytest.raises(ValueError, match=words):
            train(**arguments)
    assert train() > 0


def test_without_backups_it_is_synchronous_sgd(comm: MPI.Intracomm) -> None:
    model, steps = network(), 5
    given = {"samples": steps * 2 * BATCH, "backups": 0}
    report = backup_workers(model, lesson(model, comm.rank), RULES["momentum"], comm, **given)
    if comm.rank == 0:
        # Of 16 digits a few are lost, as the numbers are added in another order.
        assert torch.allclose(flat(model), alone(network(), "momentum", steps, 1, 2), rtol=1e-12)
        assert report.updates == steps and sum(report.late.values()) == 0


@pytest.mark.ranks(3, 4)
def test_the_late_hold_nobody_up_count_for_nothing_and_leave_steps_out(comm: MPI.Intracomm) -> None:
    """Ten times as slow, the last worker could not count once; without it the gradients of 1 are 1 in the mean."""
    model, steps, late, seen = line(), 20, comm.size - 1, list[int]()

    def loss(step: int) -> tuple[Tensor, int]:
        assert model.weight.item() == -step  # it has the parameters of the step that it is told
        seen.append(step)
        return (model.weight * (100 if comm.rank == late else 1)).sum(), 1

    given = straggling(comm, factor=10, steps=2)
    report = backup_workers(model, loss, whole, comm, samples=steps * (comm.size - 2), backups=1, **given)
    every = comm.gather(seen)
    if every is not None:
        assert model.weight.item() == -steps and report.updates == steps
        assert all(each == list(range(steps)) for each in every[1:late])
        assert every[late] == [0, 10]
        assert report.late.keys() == {late}
        assert report.late[late] in (len(every[late]), len(every[late]) - 1)  # the last one comes behind the end


def test_an_empty_share_counts_as_a_gradient_of_no_sample(comm: MPI.Intracomm) -> None:
    model = line()

    def loss(step: int) -> tuple[Tensor, int]:
        return (model.weight * 4 * comm.rank).sum(), 0 if comm.rank == 2 and step else 1

    report = backup_workers(model, loss, whole, comm, samples=3, backups=0)
    if comm.rank == 0:
        assert report.updates == 2
        assert model.weight.item() == -(4 + 8) / 2 - 4


def test_steps_go_on_with_those_who_are_left(comm: MPI.Intracomm) -> None:
    model = line()

    def loss(step: int) -> tuple[Tensor, int] | None:
        return ((model.weight * comm.rank).sum(), 1) if comm.rank == 1 or step < 2 else None

    report = backup_workers(model, loss, whole, comm, samples=8, backups=0)
    if comm.rank == 0:
        assert report.left == {2: "finished early"}
        assert report.updates == 2 + 4
        assert model.weight.item() == -2 * 1.5 - 4


class Awkward(nn.Module):
    """Batch norm, a constant buffer, tied and frozen weights, and a layer that only every other step uses."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.tied, self.frozen, self.rare = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.norm, self.tied.weight = nn.BatchNorm1d(WIDTH), self.first.weight
        self.frozen.requires_grad_(False)
        self.register_buffer("mask", torch.tensor([0.1, -torch.inf]))
        self.double()

    def forward(self, step: int, worker: int) -> tuple[Tensor, int]:
        x = self.tied(self.frozen(self.norm(self.first(data(step, worker)))))
        return (self.rare(x) if step % 2 else x).square().mean(), len(x)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("most_bytes", [messages.MAX_BYTES, 100])
@pytest.mark.thorough(but="1073741824")
@pytest.mark.exhaustive(only="np2")
def test_all_ranks_end_with_the_plain_loops_awkward_model(
    comm: MPI.Intracomm, monkeypatch: Any, most_bytes: int
) -> None:
    """The ranks start with different models. A small limit stands for messages of more than 2 GiB."""
    monkeypatch.setattr(messages, "MAX_BYTES", most_bytes)
    model, plain = Awkward(comm.rank), Awkward(0)
    parameter_server(model, lambda step: model(step, 0), RULES["adam"], comm, samples=5 * BATCH, servers=comm.size - 1)
    optimizer = RULES["adam"](plain)
    for step in range(5):
        optimizer.zero_grad()
        plain(step, 0)[0].backward()
        optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_no_count_that_is_passed_to_mpi_exceeds_the_limit(comm: MPI.Intracomm, monkeypatch: Any) -> None:
    counts = []

    class Counting(MPI.Intracomm):
        def Bcast(self, data: Any, root: int) -> None:
            counts.append(len(data))
            super().Bcast(data, root)

        def Isend(self, message: Any, *rest: int) -> MPI.Request:
            counts.append(len(message[0]) // message[1].size)
            return super().Isend(message, *rest)

    monkeypatch.setattr(messages, "MAX_BYTES", 100)
    model = line(width=1000)
    parameter_server(model, lambda step: (model.weight.sum(), 1), whole, Counting(comm), samples=3)
    assert len(counts) > 80 and max(counts) <= 100
    assert model.weight.eq(-3).all()


def test_running_statistics_are_the_mean_of_the_workers(comm: MPI.Intracomm) -> None:
    model, alone = Awkward(0), [Awkward(0), Awkward(0)]
    backup_workers(model, lambda step: model(step, comm.rank), whole, comm, samples=2 * BATCH, backups=0)
    for worker, each in enumerate(alone, 1):
        each(0, worker)
    torch.testing.assert_close(model.norm.running_var, (alone[0].norm.running_var + alone[1].norm.running_var) / 2)
    assert model.norm.num_batches_tracked == 1 and model.mask.equal(alone[0].mask)


@pytest.mark.ranks(2)
def test_a_worker_is_not_dropped_for_the_time_that_rank_0_is_busy(comm: MPI.Intracomm, monkeypatch) -> None:
    model, clock = line(), [0.0]
    monkeypatch.setattr("hpcdl.sgd.server.first.time", SimpleNamespace(monotonic=lambda: clock[0]))

    def on_pass(passed: Any) -> None:
        passed.serve()  # the worker has its parameters, and owes a gradient
        clock[0] += 1.2 * HANG_S * (passed.number == 1)

    def loss(step: int) -> tuple[Tensor, int]:
        time.sleep(0.2 * (step == 1))
        return model.weight.sum(), 1

    report = parameter_server(model, loss, whole, comm, samples=3, every=1, on_pass=on_pass, timeout_s=HANG_S)
    assert report.lost == () and model.weight.item() == -3
