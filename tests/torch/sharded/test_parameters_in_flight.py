"""A program cannot tell that parameters are in flight: not by mpi4py's reductions, signals, or torch's compilers."""

import copy
import os
import signal
import threading

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from pretended import on_nodes  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.torch import ShardedOptimizer  # noqa: E402
from hpcdl.torch.sharded.block import Block  # noqa: E402
from hpcdl.torch.sharded.drop_in.pending_parameters import Arrival, Incoming, wait_for_all  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore")]
X = torch.ones(2, 8)


class Late:
    """A call that ends once the main thread advances it after the step. `action` runs at that moment."""

    is_last, is_open, action = False, False, None

    def make(self, _):
        return self

    def go_on(self, _):
        if not self.is_open or threading.current_thread() is not threading.main_thread():
            return False
        action, self.action = self.action, None
        if action:
            action()
        return True

    def wait(self):
        self.is_open = True


class Run:
    """A model whose all-gathers stand still until the main thread waits, and a plain twin with the same batches."""

    def __init__(self, comm):
        torch.manual_seed(0)
        self.comm, self.late = comm, Late()
        self.model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))
        self.plain = copy.deepcopy(self.model)
        self.reference, inner = (torch.optim.SGD(each.parameters(), 0.1) for each in (self.plain, self.model))
        self.optimizer = ShardedOptimizer(inner, self.model, comm=comm, overlap=True, bucket_cap_mb=1e-4)

    def step(self):
        for model, optimizer in (self.plain, self.reference), (self.model, self.optimizer):
            optimizer.zero_grad()
            model(X).square().mean().backward()
            self.late = Late()
            optimizer.step()
        assert self.is_in_flight()

    def is_in_flight(self):
        return any(type(each) is Incoming for each in self.model.parameters())

    def check(self, state):
        torch.testing.assert_close(state, self.plain.state_dict())


@pytest.fixture
def run(comm, monkeypatch):
    def publish_late(block, publish=Block.allgather_overlapped):
        yield made.late
        yield from publish(block)

    torch.compiler.reset()
    monkeypatch.setattr("hpcdl.torch.sharded.overlap.has_compiled", lambda: False)
    monkeypatch.setattr(Block, "allgather_overlapped", publish_late)
    with on_nodes(comm, "0,1") as nodes:
        yield (made := Run(nodes))
        wait_for_all()


@pytest.fixture
def handle():
    """Set the handler of SIGUSR2 for one test."""
    before = signal.getsignal(signal.SIGUSR2)
    yield lambda handler: signal.signal(signal.SIGUSR2, handler)
    signal.signal(signal.SIGUSR2, before)


@pytest.mark.thorough
def test_one_rank_may_save_before_a_communicators_first_reduction_of_objects(run):
    earlier = run.comm
    for name in "allreduce", "reduce", "scan", "exscan":
        for comm in earlier.Dup(), earlier.Split():
            run.step()
            if comm.rank == 0:
                run.check(run.model.state_dict())
            getattr(comm, name)(1)
            run.step()
            assert comm.allreduce(1) == 2
            assert run.is_in_flight(), "later reductions keep the overlap"
            comm.Free()


def _in_other_call(run):
    from hpcdl.comm.progress import drive_all  # starts MPI

    run.late.is_open = True
    drive_all()


MOMENTS = {"forward": lambda run: run.model(X), "another call": _in_other_call}


def signal_amid(run, moment):
    run.late.action = lambda: signal.raise_signal(signal.SIGUSR2)
    while run.late.action:
        MOMENTS[moment](run)


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.thorough(but="forward")
def test_a_signal_handler_may_read_the_model_while_its_thread_advances_the_all_gather(run, handle, moment):
    seen = []
    handle(lambda *_: seen.append((copy.deepcopy(run.model.state_dict()), run.model(X))))
    run.step()
    signal_amid(run, moment)
    ((state, output),) = seen
    run.check(state)
    torch.testing.assert_close(output, run.plain(X))


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.thorough(but="forward")
def test_ctrl_c_during_the_all_gather_leaves_the_weights_whole_on_all_ranks(run, handle, moment):
    handle(signal.default_int_handler)
    run.step()
    if run.comm.rank == 1:
        with pytest.raises(KeyboardInterrupt):
            signal_amid(run, moment)
    run.check(run.model.state_dict())
    run.step()
    run.check(run.model.state_dict())


@pytest.mark.thorough
def test_ctrl_c_inside_the_step_leaves_the_weights_readable(run, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(run.optimizer._coordinator.state_access, "is_stale", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run.step()
    assert not run.is_in_flight()
    assert len(run.model.state_dict()) == 6


CONVERSIONS = {
    "strict export": lambda model: torch.export.export(model, (X,), strict=True).module(),
    "export": lambda model: torch.export.export(model, (X,), strict=False).module(),
    "fullgraph": lambda model: torch.compile(model, fullgraph=True, backend="eager"),
    "fullgraph function": lambda model: torch.compile(lambda x: model(x), fullgraph=True, backend="eager"),
    **({"trace": lambda model: torch.jit.trace(model, X)} if hasattr(torch.jit, "trace") else {}),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", CONVERSIONS)
def test_a_model_may_be_exported_or_compiled_right_after_a_step(run, name):
    run.step()
    torch.testing.assert_close(CONVERSIONS[name](run.model)(X), run.plain(X))


def test_the_class_of_a_parameter_in_flight_makes_ordinary_parameters(run):
    run.step()
    weight = run.model[2].weight
    kind = type(weight)
    assert type(kind(torch.ones(2))) is nn.Parameter
    torch.testing.assert_close(kind(weight, requires_grad=False), run.plain[2].weight)


def test_a_forked_child_waits_for_no_all_gather(run, monkeypatch):
    """One of an interrupted step may be incomplete at the fork, and only the parent can complete it."""
    parent, complete = os.getpid(), Arrival.wait_for_values
    monkeypatch.setattr(
        Arrival, "wait_for_values", lambda self: complete(self) if os.getpid() == parent else os._exit(1)
    )
    run.step()
    if not (child := os.fork()):
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    run.check(run.model.state_dict())


def test_a_parameter_as_another_class_has_its_new_values(run):
    run.step()
    torch.testing.assert_close(run.model[0].weight.as_subclass(torch.Tensor).clone(), run.plain[0].weight)
