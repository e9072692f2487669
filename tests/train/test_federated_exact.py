"""--mode federated --same-result: one model on any ranks, also if some are lost, and it is that of a plain loop."""

import random
from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.errors import FaultyRankError, HpcdlError  # noqa: E402
from hpcdl.sgd import ExactFederatedAveraging, FederatedAveraging, asked, deal  # noqa: E402
from hpcdl.torch.exact.members import AllRanks  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.config import COMPRESSIONS, SameResultFederatedConfig, TopKConfig, TrainConfig  # noqa: E402
from hpcdl.train.ranks.consistency import hash_line  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.usefixtures("world")]

X = torch.randn(60, 24, generator=torch.Generator().manual_seed(0))
Y = (X[:, :4].sum(1) > 0).long()
CLIENTS = deal(Y.numpy(), 6, skew="sizes:5")
MODE = SameResultFederatedConfig(clients=6, fraction=0.8, drop_out=0.2, skew="sizes:5")
SPARSE = replace(MODE, compress=TopKConfig(density=0.05))


def network(dropout=0.2):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(24, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Dropout(dropout), nn.Linear(32, 2))


def run(mode, comm, max_steps=8, loss_factor=1.0, **options):
    def loss(model, batch):
        return loss_factor * nn.functional.cross_entropy(model(batch[0]).float(), batch[1])

    recipe = Recipe(max_steps=max_steps, optimizer="sgd", lr=0.05 / loss_factor, momentum=0.5)
    config = TrainConfig(mode=mode, batch_size=4, recipe=recipe, **options)
    result = fit(Task("small", network, (X, Y), (X, Y), loss=loss), config, comm)
    assert result.status == 0, result.problem
    assert result.lines[-1] == hash_line(result.model) and hash_line(network()) != result.lines[-1]
    return result


def mean_loss(model, indices):
    return nn.functional.cross_entropy(model(X[indices]), Y[indices])


def noisy_loss(model, indices):
    return mean_loss(model, indices) * (1 + random.random() + np.random.rand())


def averaging(model, comm, loss=noisy_loss, **options):
    options |= {"optimizer": lambda module: light(torch.optim.SGD)(module.parameters(), 0.1), "fraction": 0.7}
    return ExactFederatedAveraging(model, CLIENTS, loss, comm, **{"batch_size": 4} | options)


def after(rounds, made):
    for _ in range(rounds):
        made.round()
    return hash_line(made.model)


def test_it_is_the_weighted_mean_of_a_plain_loop(comm):
    ours, model = network(0.0), network(0.0)
    after(3, averaging(ours, comm, mean_loss, batch_size=None, local_epochs=2))
    for number in range(3):
        chosen, states = asked(6, 0.7, number), []
        for client in chosen:
            own = deepcopy(model)
            optimizer = torch.optim.SGD(own.parameters(), 0.1)
            for _ in range(2):
                optimizer.zero_grad()
                mean_loss(own, CLIENTS[client]).backward()
                optimizer.step()
            states.append((len(CLIENTS[client]) / sum(len(CLIENTS[each]) for each in chosen), own.state_dict()))
        for name, each in model.state_dict().items():
            if each.is_floating_point():
                each.copy_(sum(weight * state[name] for weight, state in states))
    torch.testing.assert_close(ours.state_dict(), model.state_dict(), rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    ("mode", "options"),
    [
        (replace(MODE, algorithm="ring", audit=0.5), {"clip_norm": 0.5, "micro_batch": 2}),
        (replace(SPARSE, wire_dtype="bfloat16"), {}),
        (MODE, {"precision": "fp16", "loss_factor": 4.0}),
    ],
    ids=["plain", "sparse", "fp16"],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="fp16")
def test_the_hash_is_one_on_any_ranks_and_after_a_resume_on_others(comm, folder, mode, options):
    alone = run(replace(mode, algorithm=None, audit=0.0), MPI.COMM_SELF, 12, **options)
    assert any(each.skipped for each in alone.history) == ("precision" in options)
    assert run(mode, comm, 12, **options).lines[-1] == alone.lines[-1]
    options = options | {"checkpoint": folder, "resume": True}
    two = comm.Split(comm.rank // 2)
    if comm.rank < 2:
        run(mode, two, 5, **options)  # inside a round
    comm.Barrier()
    two.Free()
    resumed = run(mode, comm, 12, **options)
    assert resumed.lines[-1] == alone.lines[-1]
    assert resumed.history[-1].loss == pytest.approx(alone.history[-1].loss)


@pytest.mark.thorough
def test_every_compression_gives_one_model(comm):
    hashes = set()
    for name in COMPRESSIONS:
        made = averaging(network(), comm, compress=name)
        hashes.add(found := after(3, made))
        assert found == after(3, averaging(network(), MPI.COMM_SELF, compress=name)), name
    assert len(hashes) == len(COMPRESSIONS)


@pytest.mark.thorough
def test_a_compressed_model_is_close_to_that_of_float_sums(comm):
    def loss(model, indices):  # cross-entropy gives the two classes opposite gradients, a tie that rounding would break
        return 0.1 * nn.functional.mse_loss(model(X[indices]), X[indices, :2])

    exact = averaging(network(0.0), comm, loss, compress="topk")
    options = {"optimizer": exact._optimizer, "fraction": 0.7, "batch_size": 4, "compress": "topk"}
    floats = FederatedAveraging(network(0.0), CLIENTS, loss, comm, **options)
    assert after(4, exact) and after(4, floats)
    torch.testing.assert_close(exact.model.state_dict(), floats.model.state_dict(), rtol=0, atol=1e-5)


class Gone(BaseException):
    pass


class Losing(AllRanks):
    """Loses a rank in one all-reduce, as survivors do."""

    def __init__(self, comm, victim, call):
        super().__init__(comm)
        self.members, self.victim, self.left = [*range(comm.size)], victim, call

    def reduce(self, x, op):
        self.left -= 1
        if self.left != -1:
            return super().reduce(x, op)
        self._comm = self._comm.Split(self.rank == self.victim)
        if self.rank == self.victim:
            raise Gone
        self.members = [each for each in self.members if each != self.victim]
        return False


@pytest.mark.thorough
def test_a_rank_may_be_lost_in_any_all_reduce_of_a_round(comm):
    options = {"compress": "topk", "audit": 0.25}
    counting = Losing(comm, 0, -1)
    wanted = after(3, averaging(network(), None, among=counting, **options))
    assert wanted == after(3, averaging(network(), MPI.COMM_SELF, compress="topk"))
    calls = (-1 - counting.left) // 3
    for call in range(calls, 2 * calls):
        among = Losing(comm, call % comm.size, call)
        try:
            assert after(3, averaging(network(), None, among=among, **options)) == wanted
            assert len(among.members) == comm.size - 1
        except Gone:
            pass
        among._comm.Free()


def test_the_audit_names_a_rank_that_computes_wrong_numbers(comm):
    def loss(model, indices):
        return mean_loss(model, indices) * (1.001 if comm.rank == 1 else 1)

    made = averaging(network(), comm, loss, audit=1.0)
    with pytest.raises(FaultyRankError, match=r"rank 1 on \S+ has silent data corruption: in round 1 0.weight of "):
        made.round()
    assert hash_line(made.model) == hash_line(network())


@pytest.mark.parametrize("name", ["4.bias", "seen"])
@pytest.mark.thorough(but="4.bias")
def test_state_that_a_client_leaves_to_the_next_is_refused(comm, name):
    def loss(model, indices):
        model[4].bias.add_(1) if name == "4.bias" else model.register_buffer("seen", torch.tensor(len(indices)))
        return mean_loss(model, indices)

    model = network()
    model[4].bias.requires_grad_(False)
    with pytest.raises(HpcdlError, match=f"{name} is frozen or new"):
        averaging(model, comm, loss).round()
