"""Whose gradients, buffers and optimiser state the ranks have inside join() and after it."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import same  # noqa: E402

from hpcdl import MismatchError  # noqa: E402
from hpcdl.torch import DistributedDataParallel, GradScaler  # noqa: E402

pytestmark = pytest.mark.ranks(2)


class Model(nn.Module):
    """Each gradient is the input, and so is the buffer."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Parameter(torch.zeros(2, 3).t()), nn.Parameter(torch.zeros(2).double())
        self.register_buffer("last", torch.zeros(()))

    def forward(self, x):
        self.last.fill_(x)
        return x * (self.first.sum() + self.second.sum())


def gradient(ddp, x):
    """Run a step's backward pass, and return the value that all elements of all gradients have."""
    ddp.zero_grad()
    ddp(x).backward()
    (value,) = {number for each in ddp.parameters() if each.requires_grad for number in each.grad.flatten().tolist()}
    return value


def train(ddp, stepping, batches):
    for _ in range(batches):
        gradient(ddp, 2)
        for each in stepping:
            each.step()


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("options", "expected"), [({}, [12, 10, 4]), ({"divide_by_initial_world_size": False}, [12, 15, 12])]
)
def test_gradients_and_buffers_come_from_the_ranks_with_data_only_inside_join(comm, options, expected):
    ddp, x, batches = DistributedDataParallel(Model(), comm), 6 * (comm.rank + 1), (1, 3, 2)[comm.rank]
    with ddp.join(**options):
        seen = [(gradient(ddp, x), ddp.module.last.item()) for _ in range(batches)]
    left = ddp.module.last.item()
    after = gradient(ddp, x), ddp.module.last.item()
    assert seen == [*zip(expected, [6, 12, 12], strict=True)][:batches]
    assert left == 12 and after == (12, 6)


def test_local_buffers_stay_local_at_the_end_of_join(comm):
    ddp = DistributedDataParallel(Model(), comm, broadcast_buffers=False)
    with ddp.join(enable=False):
        gradient(ddp, comm.rank + 1)
    assert ddp.module.last == comm.rank + 1
    with ddp.join():
        for _ in range(1 + comm.rank):
            gradient(ddp, comm.rank + 3)
    assert ddp.module.last == comm.rank + 3


def test_a_rank_without_batches_follows_a_parameter_that_was_unfrozen(comm):
    model = Model()
    model.second.requires_grad_(False)
    ddp = DistributedDataParallel(model, comm)
    model.second.requires_grad_(True)
    with ddp.join():
        seen = [gradient(ddp, 4) for _ in range(2 * comm.rank)]
    assert seen == [2, 2] * comm.rank and gradient(ddp, 4) == 4


@pytest.mark.parametrize("overlap", [False, True])
def test_early_termination_names_the_rank_drops_the_gradients_and_restores_the_wrapper(comm, overlap):
    ddp = DistributedDataParallel(Model(), comm, overlap=overlap)
    with pytest.raises(RuntimeError, match="rank 1 has exhausted") as error, ddp.join(throw_on_early_termination=True):
        train(ddp, [], 4 - comm.rank)
    assert error.value.in_step and all(each.grad is None for each in ddp.parameters())
    assert gradient(ddp, 2 + 2 * comm.rank) == 3
    for each in ddp.parameters():
        nn.init.constant_(each, comm.rank)
    with pytest.raises(MismatchError):
        train(ddp, [], 3)


def test_join_refuses_torchs_sync_batch_norm_at_any_depth(comm):
    ddp = DistributedDataParallel(nn.Sequential(nn.Linear(2, 2), nn.Sequential()), comm)
    ddp.module[1].append(nn.SyncBatchNorm(2, affine=False))
    with pytest.raises(ValueError, match="does not support a module with SyncBatchNorm"), ddp.join():
        pass


def optimizers(model):
    """Two classes, which both keep state for the first parameter."""
    return torch.optim.SGD(model.parameters(), 0.5, momentum=0.5), torch.optim.Adam([model.first])


def state_of(stepping):
    return [
        {key: (value.tolist(), value.stride()) for key, value in each.state.get(parameter, {}).items()}
        for each in stepping
        for parameter in each.param_groups[0]["params"]
    ]


def test_the_optimisers_have_the_last_ranks_state_as_soon_as_join_ends(comm):
    reverse = comm.Split(key=-comm.rank)
    ddp = DistributedDataParallel(Model(), reverse)
    stepping = optimizers(ddp.module)
    for last in (1, 0):
        with ddp.join():
            train(ddp, stepping, 3 if reverse.rank == last else 1)
            before = state_of(stepping)
        assert state_of(stepping) == reverse.bcast(before, last) and same(comm, *ddp.parameters())


@pytest.mark.parametrize("loads", [False, True])
def test_a_rank_without_batches_gets_the_state_at_its_first_step_unless_it_has_loaded_weights(comm, loads):
    ddp = DistributedDataParallel(Model(), comm)
    stepping = optimizers(ddp.module)
    with ddp.join():
        train(ddp, stepping, 2 * comm.rank)
    if loads:
        ddp.load_state_dict(Model().state_dict())
        stepping = optimizers(ddp.module)
    else:
        stepping = stepping[::-1]  # each must get the state of its own class
    train(ddp, stepping[:1], 1)
    assert same(comm, state_of(stepping[:1]), *ddp.parameters())


def test_all_ranks_get_the_loss_scale_of_the_last_and_then_unscale_without_join(comm):
    scaler = GradScaler(comm, init_scale=4.0, growth_interval=1)
    ddp = DistributedDataParallel(Model(), comm, scaler=scaler)
    optimizer = torch.optim.SGD(ddp.parameters(), 1)

    def step():
        ddp.zero_grad()
        scaler.scale(ddp(2)).backward()
        scaler.step(optimizer)
        scaler.update()

    with ddp.join():
        for _ in range(1 + 2 * comm.rank):
            step()
    assert scaler.get_scale() == 32 and ddp.module.second.tolist() == [-4, -4]
    step()
    assert scaler.get_scale() == 64 and ddp.module.second.tolist() == [-6, -6]
