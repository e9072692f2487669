"""Sparse gradients: every optimiser gets a layout that it accepts, and follows one process."""

import random
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from pretended import on_nodes  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from training import SGD, assert_follows  # noqa: E402

import hpcdl  # noqa: E402
import hpcdl.compress  # noqa: E402
from hpcdl.torch import LARS, DistributedDataParallel, DistributedOptimizer, ShardedOptimizer  # noqa: E402
from hpcdl.torch.ddp.hooks import allreduce_hook  # noqa: E402
from hpcdl.torch.ddp.sparse import _dense_gradient  # noqa: E402

pytestmark = pytest.mark.ranks(2)

OPTIMIZERS = {
    "SparseAdam": (partial(torch.optim.SparseAdam, lr=0.1), True),
    "Adagrad": (partial(torch.optim.Adagrad, lr=0.1), True),
    "SGD": (SGD, True),
    "SGD with decay": (partial(SGD, weight_decay=0.1), False),
    "Adam": (partial(torch.optim.Adam, lr=0.1), False),
    "LARS": (partial(LARS, lr=0.1), False),
}
"""Each with whether it takes sparse gradients in one process."""


def table(sparse: bool = True) -> Any:
    torch.manual_seed(0)
    return nn.Embedding(9, 2, sparse=sparse).double()


def loss(model: Any, step: int, rank: int, part: int) -> Tensor:
    """In step 2 the rows are touched with a gradient of zero, which SparseAdam still moves."""
    return model(torch.tensor([rank + part, rank + part, 4 + step])).square().sum() * (step != 2)


@pytest.mark.parametrize("way", ["wrapper", "overlap", "closure", "optimizer", "sparse_as_dense", "hook"])
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.thorough(but="SparseAdam-wrapper")
@pytest.mark.filterwarnings("ignore:Sparse invariant checks:UserWarning")
def test_ranks_follow_one_process(comm: MPI.Intracomm, name: str, way: str) -> None:
    make, sparse = OPTIMIZERS[name]
    model, alone = table(), table(sparse)
    optimizer, plain = make(model.parameters()), make(alone.parameters())
    if way in ("optimizer", "sparse_as_dense"):
        DistributedOptimizer(optimizer, comm=comm, sparse_as_dense=way == "sparse_as_dense")
    else:
        model = DistributedDataParallel(model, comm, overlap=way == "overlap")
    if way == "hook":
        model.register_comm_hook(comm, allreduce_hook)

    def backward(step: int) -> None:
        optimizer.zero_grad(set_to_none=step % 2 == 1)
        with getattr(model, "no_sync", nullcontext)():
            loss(model, step, comm.rank, 0).backward()
        loss(model, step, comm.rank, 2).backward()

    for step in range(4):
        optimizer.step(partial(backward, step) if way == "closure" else backward(step))
        plain.zero_grad()
        (sum(loss(alone, step, rank, part) for rank in range(comm.size) for part in (0, 2)) / comm.size).backward()
        plain.step()
    assert_follows(comm, model, alone)
    (weight,) = model.parameters()
    assert weight.grad.is_sparse == (name == "SparseAdam" or (sparse and way != "hook"))


class Tables(nn.Module):
    """Each part of the loss gives a gradient of another kind."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.words, self.bags = nn.Embedding(9, 2, sparse=True), nn.EmbeddingBag(9, 3, mode="sum", sparse=True)
        self.plain, self.gathered, self.bias = (nn.Parameter(torch.randn(9, 2)) for _ in range(3))
        self.tied, self.head = nn.Embedding(9, 2, sparse=True), nn.Linear(2, 9, bias=False)
        self.head.weight = self.tied.weight
        self.double()

    def forward(self, seed: str) -> Tensor:
        choices = random.Random(seed)
        rows = torch.tensor(choices.choices(range(9), k=3))
        parts = {
            "words": lambda: self.words(rows),
            "bags": lambda: self.bags(rows[None]),
            "plain": lambda: nn.functional.embedding(rows, self.plain, sparse=True),
            "gathered": lambda: self.gathered.gather(0, rows[:, None], sparse_grad=True),
            "tied": lambda: self.tied(rows),
            "bias": lambda: self.bias,
            "words densely": lambda: self.words.weight,
            "head": lambda: self.head(torch.ones(2).double()),
        }
        names = choices.choices(list(parts), [4, 4, 4, 4, 4, 4, 1, 1], k=3)
        return sum(parts[name]().sin().sum() for name in names)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("way", ["wrapper", "views", "overlap", "optimizer", "optimizer with views"])
@pytest.mark.ranks(3)
@pytest.mark.thorough(but="views-1")
def test_gradients_have_the_values_and_layouts_of_one_process(
    comm: MPI.Intracomm, way: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:  # as long tables travel
        monkeypatch.setattr("hpcdl.torch.ddp.sparse._is_faster_whole", lambda *_: False)
    model, alone = Tables(), Tables()
    options = {"comm": comm, "gradient_as_bucket_view": "views" in way, "bucket_cap_mb": 2e-4}
    optimizer = SGD(model.parameters())
    if "optimizer" in way:
        reduce = DistributedOptimizer(optimizer, **options).synchronize
    else:
        model, reduce = DistributedDataParallel(model, overlap=way == "overlap", **options), lambda: None
    for step in range(6):
        model.zero_grad(), alone.zero_grad()
        with getattr(model, "no_sync", nullcontext)():
            model(f"{seed} {step} {comm.rank} early").backward()
        model(f"{seed} {step} {comm.rank} last").backward()
        reduce()
        for rank in range(comm.size):
            for part in ("early", "last"):
                (alone(f"{seed} {step} {rank} {part}") / comm.size).backward()
        for ours, expected in zip(model.parameters(), alone.parameters(), strict=True):
            assert (ours.grad is None) == (expected.grad is None)
            if expected.grad is not None:
                assert ours.grad.is_sparse == expected.grad.is_sparse
                torch.testing.assert_close(ours.grad.to_dense(), expected.grad.to_dense())


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16], ids=str)
@pytest.mark.parametrize("ids", [3, 60_000], ids=["few", "most"])
def test_short_and_long_tables_get_the_touched_rows_of_one_process(comm: MPI.Intracomm, dtype: Any, ids: int) -> None:
    """A node sums the short table whole, and the long one only if some rank touches much of it."""
    lengths = 9, 80_000

    def lookup(rank: int, length: int) -> tuple[Tensor, Tensor]:
        """Return the rows that a rank reads, and their gradients, some of which are zero."""
        generator = torch.Generator().manual_seed(rank)
        count = ids if rank and length > ids else 3
        rows = torch.randint(length, (count,), generator=generator)
        return rows, torch.randint(2, (count, 1), generator=generator).expand(count, 4).to(dtype)

    tables = [nn.Embedding(length, 4, sparse=True, dtype=dtype) for length in lengths]
    model = DistributedDataParallel(nn.ModuleList(tables), comm)
    for _ in range(2):
        model.zero_grad()
        lookups = [lookup(comm.rank, length) for length in lengths]
        outputs = [each(rows) for each, (rows, _) in zip(tables, lookups, strict=True)]
        torch.autograd.backward(outputs, [gradient for _, gradient in lookups])
    for each, length in zip(tables, lengths, strict=True):
        rows, gradients = map(torch.cat, zip(*(lookup(rank, length) for rank in range(comm.size)), strict=True))
        expected = torch.zeros(length, 4, dtype=dtype).index_add_(0, rows, gradients) / comm.size
        assert each.weight.grad.indices()[0].equal(rows.unique())
        assert each.weight.grad.values().equal(expected[rows.unique()])


def tables_summed_whole(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, lookups: dict[int, Tensor], **options: Any
) -> list[int]:
    """Read these rows from tables of these lengths, and return the lengths of those whose gradients were made dense."""
    tables = [nn.Embedding(length, 4, sparse=True) for length in lookups]
    model = DistributedDataParallel(nn.ModuleList(tables), comm, **options)
    lengths = []

    def noted(parameter: Tensor) -> Tensor:
        lengths.append(len(parameter))
        return _dense_gradient(parameter)

    monkeypatch.setattr("hpcdl.torch.ddp.sparse._dense_gradient", noted)
    sum(each(rows).sum() for each, rows in zip(model.module, lookups.values(), strict=True)).backward()
    for each, rows in zip(tables, lookups.values(), strict=True):
        assert each.weight.grad.to_dense()[:, 0].equal(rows.bincount(minlength=each.num_embeddings).float())
    return sorted(lengths)


def test_neither_repeats_nor_another_table_make_a_long_table_dense(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = torch.arange(40_000)
    lookups = {9: ids % 9, 60_000: ids, 70_000: ids[:3], 80_000: ids % 50}
    assert tables_summed_whole(comm, monkeypatch, lookups) == [9, 60_000]


@pytest.mark.parametrize(("nodes", "algorithm"), [("1+1", "auto"), ("2", "ring")])
def test_a_short_table_travels_as_rows_between_nodes_and_with_a_named_algorithm(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, nodes: str, algorithm: str
) -> None:
    """The bits of a named algorithm must not depend on what "auto" would choose."""
    with on_nodes(comm, nodes) as on:
        assert tables_summed_whole(on, monkeypatch, {9: torch.arange(3)}, algorithm=algorithm) == []


@pytest.mark.parametrize("way", ["wrapper", "optimizer"])
def test_only_the_touched_rows_are_sent(comm: MPI.Intracomm, way: str) -> None:
    model = nn.Embedding.from_pretrained(torch.zeros(100_000, 2), freeze=False, sparse=True)
    optimizer = SGD(model.parameters())
    if way == "wrapper":
        model = DistributedDataParallel(model, comm, algorithm="ring")
    else:
        DistributedOptimizer(optimizer, comm=comm, algorithm="ring")
    for _ in range(2):  # an optimiser finds its tables in its first step
        before = hpcdl.sent_bytes()
        optimizer.zero_grad()
        model(torch.tensor([comm.rank])).sum().backward()
        optimizer.step()
    assert hpcdl.sent_bytes() - before < 10_000


def test_a_short_table_gets_the_sum_if_the_wrapper_does_not_average(comm: MPI.Intracomm) -> None:
    model = DistributedDataParallel(table(), comm, average=False)
    model(torch.tensor([comm.rank, 2])).sum().backward()
    assert model.module.weight.grad.values().tolist() == [[1, 1], [1, 1], [2, 2]]


@pytest.mark.parametrize("name", ["SGD", "Adam"])
@pytest.mark.parametrize("way", ["wrapper", "optimizer"])
def test_a_sparse_sum_is_not_summed_again(comm: MPI.Intracomm, way: str, name: str) -> None:
    model = table()
    optimizer = OPTIMIZERS[name][0](model.parameters())
    if way == "wrapper":
        model = DistributedDataParallel(model, comm, average=False)
    else:
        DistributedOptimizer(optimizer, comm=comm, op="sum")
    for step in range(3):
        optimizer.zero_grad(set_to_none=step == 1)
        loss(model, 0, comm.rank, 0).backward()
        optimizer.step()
    with pytest.raises(RuntimeError, match="is a sum over the ranks"):
        optimizer.step(loss(model, 0, comm.rank, 0).backward())


@pytest.mark.parametrize("name", ["SparseAdam", "Adam", "SGD"])
@pytest.mark.parametrize("way", ["sharded", "compressed"])
@pytest.mark.thorough
def test_sharding_and_compression_follow_one_process(comm: MPI.Intracomm, way: str, name: str) -> None:
    make, sparse = OPTIMIZERS[name]
    model, alone = DistributedDataParallel(table(), comm), table(sparse)
    optimizer, plain = make(model.parameters()), make(alone.parameters())
    if way == "sharded":
        optimizer = ShardedOptimizer(optimizer, model, comm=comm)
    else:
        compression = hpcdl.compress.Compression(model, hpcdl.compress.make("topk", density=1.0))
    for step in range(2):
        optimizer.zero_grad(), plain.zero_grad()
        loss(model, step, comm.rank, 0).backward()
        (sum(loss(alone, step, rank, 0) for rank in range(comm.size)) / comm.size).backward()
        optimizer.step(), plain.step()
    torch.testing.assert_close(model.module.weight, alone.weight, atol=1e-6, rtol=1e-6)  # top-k sends float32
    assert way == "sharded" or compression.told().dense_bytes > 0


@pytest.mark.thorough
def test_exact_sums_can_be_clipped_before_sparse_adam_gets_them(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(table(), comm, same_result=True)
    ddp(torch.tensor([comm.rank])).sum().backward()
    assert nn.utils.clip_grad_norm_(ddp.parameters(), 0.1) == 1
    torch.optim.SparseAdam(ddp.parameters()).step()
    assert (ddp.module.weight != table().weight).all(1).tolist() == [True] * 2 + [False] * 7


def test_a_sparse_gradient_of_a_plain_parameter_on_one_rank_is_sparse_on_all(comm: MPI.Intracomm) -> None:
    model = nn.ParameterList([torch.zeros(4, 2), torch.zeros(1)])
    ddp, optimizer = DistributedDataParallel(model, comm), torch.optim.SparseAdam([model[0]])
    (nn.functional.embedding(torch.tensor([2]), model[0], sparse=True) if comm.rank else model[1]).sum().backward()
    optimizer.step()
    assert ddp.module[0].grad.indices().tolist() == [[2]]


def test_ranks_whose_tables_differ_are_told_so(comm: MPI.Intracomm) -> None:
    """The buckets would have equal sizes, and add one rank's first table to the other's second."""
    model = nn.ModuleList(table(sparse=comm.rank == number) for number in range(2))
    with pytest.raises(hpcdl.MismatchError, match="sparse=True"):
        DistributedDataParallel(model, comm)


def test_adam_may_begin_with_a_local_step(comm: MPI.Intracomm) -> None:
    model = table()
    optimizer = DistributedOptimizer(torch.optim.Adam(model.parameters()), comm=comm)
    with optimizer.skip_synchronize():
        optimizer.step(loss(model, 0, 0, 0).backward())
    assert (model.weight != table().weight).all(1).nonzero().flatten().tolist() == [0, 4]


def test_a_sparse_momentum_from_a_checkpoint_gets_sparse_gradients(comm: MPI.Intracomm) -> None:
    model, alone = table(), table()
    optimizers = [SGD(each.parameters()) for each in (model, alone)]
    for step in range(2):
        for each, optimizer in zip((model, alone), optimizers, strict=True):
            optimizer.zero_grad()
            loss(each, step, 0, 0).backward()
            optimizer.step()
        DistributedOptimizer(optimizers[0], comm=comm)
    assert_follows(comm, model, alone)
