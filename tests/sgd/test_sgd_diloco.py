"""DiLoCo in a loop of one's own: the papers' equations, what overlaps, and that nothing is lost."""

import copy
import threading
import time

import pytest
from limits import HANG_S
from mpi4py import MPI

import hpcdl
from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.compress import ChunkedTopK, TopK, UpdateCompression  # noqa: E402
from hpcdl.sgd import DiLoCo, LocalSGD  # noqa: E402
from hpcdl.torch import load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)


def network(norm=False):
    """Three matrices of unequal sizes, each of which is one of three fragments."""
    torch.manual_seed(0)
    layers = [nn.Linear(8, 8, False), nn.Tanh(), nn.Linear(8, 6, False), nn.Tanh(), nn.Linear(6, 4, False)]
    return nn.Sequential(*layers, *[nn.BatchNorm1d(4)] * norm).double()


def inner_step(model, rank, step):
    x = torch.randn(5, 8, generator=torch.Generator().manual_seed(100 * step + rank), dtype=torch.float64)
    model.zero_grad()
    (model(x.to(model[0].weight.dtype)) - x[:, :4]).square().mean().backward()
    for each in model.parameters():
        if each.grad is not None:
            each.data -= 0.1 * each.grad


def train(averaging, steps):
    for _ in range(steps):
        inner_step(averaging.model, averaging.rank, averaging.steps)
        averaging.step()
    return averaging


def assert_equal(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


def assert_alike_on_all_ranks(comm, tensors):
    assert_equal(comm.allgather(tensors), [tensors] * comm.size)


def simulated(size, steps, every, fragments, delay, outer_lr, outer_momentum, mixing=None, keep=None, beta=1.0):
    """Streaming DiLoCo with SparseLoCo's error feedback, in one process, with torch's SGD as the outer optimiser."""
    common, ranks = network(), [network() for _ in range(size)]
    parts = [[0, 2, 4]] if fragments == 1 else [[0], [2], [4]]
    options = {"momentum": outer_momentum, "nesterov": bool(outer_momentum)}
    outer = [torch.optim.SGD([common[layer].weight for layer in part], outer_lr, **options) for part in parts]
    errors, sent, due = {}, {}, {}

    def merge(step):
        for layer in due.pop(step, ()):
            for rank, model in enumerate(ranks):
                own, new = model[layer].weight, common[layer].weight.data
                own.data = new + own.data - sent[rank, layer] if mixing is None else mixing * own + (1 - mixing) * new

    for step in range(1, steps + 1):
        for rank, model in enumerate(ranks):
            inner_step(model, rank, step - 1)
        merge(step)
        for number, part in enumerate(parts):
            if (step - (number + 1) * every // fragments) % every:
                continue
            for layer in part:
                messages = []
                for rank, model in enumerate(ranks):
                    sent[rank, layer] = model[layer].weight.data.clone()
                    message = beta * errors.get((rank, layer), 0) + common[layer].weight.data - sent[rank, layer]
                    if keep:
                        least = message.abs().flatten().topk(int(keep * message.numel())).values[-1]
                        errors[rank, layer] = message * (message.abs() < least)
                        message = message - errors[rank, layer]
                    if keep and mixing is None:  # the error stays in the rank's model
                        sent[rank, layer] += beta * errors.pop((rank, layer))
                    messages.append(message)
                common[layer].weight.grad = sum(messages) / size
            outer[number].step()
            due[step + delay] = part
        merge(step)
    return common, ranks


@pytest.mark.parametrize(
    ("every", "fragments", "delay", "mixing"),
    [(4, 1, 0, None), (6, 3, 1, 0.5), (7, 3, 2, None), (3, 3, 3, None), (4, 1, 4, 0.0), (6, 3, 5, 0.25)],
)
@pytest.mark.thorough(but="4-1-0-None")
@pytest.mark.exhaustive(only="np2")
def test_it_follows_the_papers_equations(comm, every, fragments, delay, mixing):
    options = {"every": every, "fragments": fragments, "delay": delay, "mixing": mixing}
    options |= {"outer_lr": 0.7, "outer_momentum": 0.9}
    diloco = train(DiLoCo(network(), comm, **options), 20)
    common, ranks = simulated(comm.size, 20, **options)
    torch.testing.assert_close(diloco.outer_parameters, dict(common.state_dict()), rtol=0, atol=1e-12)
    torch.testing.assert_close(diloco.model.state_dict(), ranks[comm.rank].state_dict(), rtol=0, atol=1e-12)
    assert_alike_on_all_ranks(comm, diloco.outer_parameters)


@pytest.mark.parametrize(("delay", "mixing"), [(0, 0.0), (1, 0.5), (2, None)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_compressed_it_follows_sparselocos(comm, delay, mixing):
    options = {"every": 3, "fragments": 3, "delay": delay, "mixing": mixing, "outer_lr": 0.8, "outer_momentum": 0.0}
    diloco = train(DiLoCo(network(), comm, compress=UpdateCompression(TopK(0.25), decay=0.9), **options), 14)
    common, _ = simulated(comm.size, 14, keep=0.25, beta=0.9, **options)
    torch.testing.assert_close(diloco.outer_parameters, dict(common.state_dict()), rtol=0, atol=1e-7)  # float32 is sent


@pytest.mark.exhaustive(only="np2")
def test_with_outer_rate_1_no_momentum_and_no_delay_it_is_local_sgd(comm):
    local = LocalSGD(network(norm=True), comm, every=3)
    diloco = DiLoCo(network(norm=True), comm, every=3, fragments=1, delay=0, outer_lr=1, outer_momentum=0)
    for _ in range(8):
        torch.testing.assert_close(*(train(each, 1).model.state_dict() for each in (diloco, local)), rtol=0, atol=1e-12)
        if diloco.steps % 3 == 0:
            assert_alike_on_all_ranks(comm, diloco.model.state_dict())
    local.settle()
    diloco.settle()
    torch.testing.assert_close(diloco.model.state_dict(), local.model.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("compress", [None, "chunked", "topk", "onebit", "powersgd", "bf16"])
@pytest.mark.parametrize("merging", [{"delay": 3}, {"delay": 0, "mixing": 0.0}], ids=["in the model", "in a residual"])
@pytest.mark.thorough
@pytest.mark.exhaustive(
    only=[
        "np2",
        "chunked",
        "in a residual-topk",
        "in a residual-onebit",
        "in a residual-powersgd",
        "in a residual-bf16",
    ]
)
@pytest.mark.exhaustive(only=["in the model-onebit", "in the model-bf16"])
def test_nothing_unsent_is_lost(comm, compress, merging):
    """With outer rate 1 and no momentum, the consensus has moved by the mean of all steps, whenever it is taken."""
    model = network()
    diloco = DiLoCo(model, comm, every=4, outer_lr=1, outer_momentum=0, compress=compress, **merging)
    expected = {name: each.clone() for name, each in model.state_dict().items()}
    for step in range(15):
        for name, each in model.state_dict().items():
            moves = torch.randn(comm.size, *each.shape, generator=torch.Generator().manual_seed(step)).double()
            each += moves[comm.rank]
            expected[name] += moves.mean(0)
        diloco.step()
        if step == 9:
            diloco.settle()  # and it continues
        with diloco.consensus():
            torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=1e-9)
            assert_alike_on_all_ranks(comm, model.state_dict())
    assert_alike_on_all_ranks(comm, diloco.outer_parameters)
    assert not compress or 0 < diloco.compression.sent_bytes < diloco.compression.dense_bytes


@pytest.mark.exhaustive(only="np2")
def test_an_exchange_proceeds_while_the_caller_makes_no_call_and_holds_up_nobody(comm):
    model = nn.Linear(1000, 300, False)  # too long for MPI to send at once
    diloco = DiLoCo(model, comm, every=4, fragments=1, delay=2, outer_lr=1, outer_momentum=0, algorithm="ring")
    model.weight.data.fill_(comm.size * (comm.rank == 0))
    if comm.rank:
        comm.recv(source=0)  # rank 0 has sent its fragment, and taken another step
    merged = [diloco.step() for _ in range(5)]
    for other in range(1, comm.size) if comm.rank == 0 else ():
        comm.send(None, other)
    end = time.monotonic() + HANG_S
    while not diloco._exchanges[0].future.done() and time.monotonic() < end:
        time.sleep(0.001)
    assert diloco._exchanges[0].future.done() and not any(merged)
    assert diloco.step() and model.weight.allclose(torch.ones(()))


@pytest.mark.ranks(3)
@pytest.mark.parametrize("compress", [None, "chunked"])
@pytest.mark.thorough(but="None")
def test_the_named_schedule_carries_it_on_another_thread(comm, compress):
    threads = set()

    def schedule(group, me, span):
        threads.add(threading.current_thread())
        return (yield from hpcdl.collectives.ALGORITHMS["ring"].gather(group, me, span))

    model = network()
    model[4] = nn.Linear(6, 4).double()
    train(DiLoCo(model, comm, every=3, algorithm=schedule, compress=compress), 6).settle()
    assert threads - {threading.current_thread()}


@pytest.mark.parametrize(("compress", "mixing"), [(None, None), ("chunked", None), ("qsgd", 0.5)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="None-None-np3")
def test_a_resume_in_mid_exchange_gives_the_same_bits_and_so_does_an_evaluation(comm, folder, compress, mixing):
    def made():
        return DiLoCo(network(norm=True), comm, every=6, delay=3, compress=compress, mixing=mixing)

    whole, looked_at = train(made(), 17), made()
    for stop in (2, 8, 9):  # one, two and one fragments are under way
        train(looked_at, stop - looked_at.steps)
        with looked_at.consensus():
            pass
        state = looked_at.state_dict()
        assert state["own"]["exchanges"]
        save_checkpoint(folder, model=nn.Identity(), extra=[looked_at.model.state_dict(), state], comm=comm)
        resumed, (model, state) = made(), load_checkpoint(folder, model=nn.Identity(), comm=comm).extra
        resumed.model.load_state_dict(model)
        resumed.load_state_dict(state)
        assert_equal(train(resumed, 17 - stop).model.state_dict(), whole.model.state_dict())
        assert_equal(resumed.outer_parameters, whole.outer_parameters)
    assert_equal(train(looked_at, 8).model.state_dict(), whole.model.state_dict())


@pytest.mark.exhaustive(only="np2")
def test_a_state_from_inside_the_consensus_resumes_on_any_ranks_without_loss(comm):
    options = {"every": 3, "delay": 2, "outer_lr": 1, "outer_momentum": 0}
    diloco = train(DiLoCo(network(), comm, compress=ChunkedTopK(0.1), **options), 7)
    with diloco.consensus():
        model, state = copy.deepcopy(diloco.model), diloco.state_dict()
    assert "own" not in state
    assert_alike_on_all_ranks(comm, state["outer"])
    expected = copy.deepcopy(model.state_dict())
    assert not expected["0.weight"].allclose(state["outer"]["0.weight"])
    alone = DiLoCo(model, MPI.COMM_SELF, **options)
    alone.load_state_dict(state)
    for _ in range(3):
        alone.step()
    torch.testing.assert_close(alone.outer_parameters, dict(expected), rtol=0, atol=1e-12)


@pytest.mark.exhaustive(only="np2")
def test_a_consensus_is_sent_once_a_step_unless_a_rank_changes_its_model(comm):
    model = nn.Linear(100, 100, False)
    diloco = DiLoCo(model, comm, algorithm="ring")
    for change, is_sent in ((0, True), (0, False), (comm.size, True)):
        model.weight.data.fill_(1 + change * (comm.rank == 1))
        before = hpcdl.sent_bytes()
        with diloco.consensus():
            assert (model.weight == 1 + bool(change)).all()
        assert (hpcdl.sent_bytes() - before > 10_000) == is_sent


# ---- awkward models --------------------------------------------------------------------------------------------------


@pytest.mark.exhaustive(only="np2")
def test_all_ranks_start_from_rank_0s_model(comm):
    model = nn.Linear(2, 2, False)
    model.weight.data.fill_(comm.rank + 1)
    assert (DiLoCo(model, comm).outer_parameters["weight"] == 1).all() and (model.weight == 1).all()


@pytest.mark.exhaustive(only="np2")
def test_buffers_get_their_mean_and_constant_ones_are_not_sent(comm):
    model = nn.Linear(2, 2)
    for name, each in {"mask": torch.full((200, 200), -torch.inf), "count": 0.0, "variance": 0.0, "own": 0}.items():
        model.register_buffer(name, torch.as_tensor(each))
    diloco, before = DiLoCo(model, comm, every=2, fragments=1, delay=1, algorithm="ring"), hpcdl.sent_bytes()
    for step in range(1, 8):
        model.count = model.count + comm.size * (comm.rank == 0)
        model.own += comm.rank
        model.variance.fill_(100.0 if comm.rank == 0 and step % 2 == 0 else 0.5)
        diloco.step()
        assert model.variance > 0
    assert hpcdl.sent_bytes() - before < 10_000 and (model.mask == -torch.inf).all()
    assert model.count == 6 + comm.size * (comm.rank == 0) and model.own == 7 * comm.rank


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.complex64])
@pytest.mark.thorough(but="dtype0")
@pytest.mark.exhaustive(only="np2")
def test_other_types_keep_small_updates_and_do_not_drift(comm, dtype):
    model = nn.ParameterList([torch.ones(2, 2, dtype=dtype), torch.ones(0, dtype=dtype)])
    diloco = DiLoCo(model, comm, every=1, delay=0, outer_lr=0.125, outer_momentum=0)
    for step in range(20):
        model[0].data -= 2**-7 * (step < 8)  # an eighth of it is less than bfloat16 can tell
        diloco.step()
    assert model[0].dtype == dtype and (model[0] == 1 - 2**-7).all()


@pytest.mark.parametrize("compress", [None, "chunked"])
@pytest.mark.thorough(but="None")
@pytest.mark.exhaustive(only="np2")
def test_layers_may_be_tied_frozen_unfrozen_replaced_and_converted_in_mid_exchange(comm, compress):
    model = network()
    model.register_parameter("tied", model[2].weight)
    model[0].requires_grad_(False)
    diloco = train(DiLoCo(model, comm, every=3, delay=2, compress=compress), 7)
    assert model[0].weight.equal(network()[0].weight) and model.tied is model[2].weight
    model[0].requires_grad_(True)
    model[2].requires_grad_(False)
    model[4] = nn.Linear(6, 4, False).double()
    model[4].weight.data.fill_(0.25)
    for _ in range(8):
        diloco.step()
    assert (model[4].weight == 0.25).all()  # the old layer's exchange and momentum are not the new one's
    frozen = model[2].weight.clone()
    train(diloco, 4).model.float()
    train(diloco, 8)
    assert model[2].weight.allclose(frozen.float()) and not model[0].weight.allclose(network()[0].weight.float())
    assert_alike_on_all_ranks(comm, diloco.outer_parameters)
    diloco.settle()
    assert_alike_on_all_ranks(comm, model.state_dict())


@pytest.mark.exhaustive(only="np2")
def test_two_models_share_a_communicator_and_inference_mode_does_no_harm(comm):
    alone, both = train(DiLoCo(network(), comm, every=3), 7), [DiLoCo(network(), comm, every=n) for n in (3, 2)]
    for step in range(7):
        for each in both:
            inner_step(each.model, comm.rank, step)
            with torch.inference_mode(step % 2 == 0):
                each.step()
    assert_equal(both[0].model.state_dict(), alone.model.state_dict())


@pytest.mark.exhaustive(only="np2")
def test_freeing_the_communicator_waits_for_an_exchange(comm):
    own = comm.Dup()
    diloco = train(DiLoCo(network(), own, every=1), 1)
    own.Free()
    assert_alike_on_all_ranks(comm, diloco.outer_parameters)


# ---- mistakes --------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(2)
def test_bad_arguments_are_refused_on_all_ranks(comm):
    bad = [{"every": 0}, {"fragments": 31}, {"fragments": 0}, {"delay": -1}, {"delay": 31}, {"delay": 1.5}]
    bad += [{"outer_lr": 0}, {"outer_lr": "1"}, {"outer_momentum": 1}, {"mixing": 1}, {"wire_dtype": torch.int8}]
    for options in bad:
        with pytest.raises(ValueError, match=f"{next(iter(options))} must be"):
            DiLoCo(network(), comm, **options if comm.rank else {})
    with pytest.raises(ValueError, match="nonsense"):
        DiLoCo(network(), comm, algorithm="nonsense")
    with pytest.raises(ValueError, match="native cannot carry"):
        DiLoCo(network(), comm, algorithm="native", compress="topk")
    with pytest.raises(MismatchError, match="'delay': 1"):
        DiLoCo(network(), comm, delay=comm.rank)


@pytest.mark.ranks(2)
def test_ranks_with_unequal_steps_all_raise(comm):
    diloco = DiLoCo(network(), comm, every=3, delay=3)
    with pytest.raises(MismatchError, match="fragment 1 after 2 steps"):
        train(diloco, 1 + 3 * comm.rank).settle()


@pytest.mark.ranks(2)
def test_a_state_that_does_not_fit_is_refused(comm):
    state = train(DiLoCo(network(), comm, every=3, compress="topk"), 2).state_dict()
    for model, options, message in (
        (network(), {"every": 4}, "every=3, got 4"),
        (network(), {"fragments": 1}, "fragments=3, got 1"),
        (network()[:3], {}, r"parameter 4.weight of shape \(4, 6\)"),
        (network(), {"compress": None}, "pass the same compress"),
    ):
        with pytest.raises(ValueError, match=message):
            DiLoCo(model, comm, **{"every": 3, "compress": "topk"} | options).load_state_dict(state)
