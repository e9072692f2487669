"""With overlap, the gradient of a tied embedding has the bits that it has without."""

import random
from contextlib import nullcontext, suppress
from functools import partial

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train.config import SyncConfig  # noqa: E402

pytestmark = pytest.mark.ranks(3)
ROWS, WIDTH = 3000, 32


class Model(nn.Module):
    def __init__(self, sparse=False):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.body = nn.Embedding(ROWS, WIDTH, sparse=sparse), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, ROWS, bias=False)
        self.head.weight = nn.init.normal_(self.embedding.weight, std=0.01)  # small, so that steps round little
        self.between = lambda _: None

    def forward(self, tokens, way=""):
        x = torch.ones(len(tokens), WIDTH) if way == "no lookup" else self.embedding(tokens)
        x = self.body(x)
        x.register_hook(self.between)
        if way == "no head":
            return x.square().mean()
        logits = checkpoint(self.head, x, use_reentrant=True) if way == "checkpoint" else self.head(x)
        return cross_entropy(logits + self.head(x * 2) if way == "two heads" else logits, tokens.roll(1))


def tokens_of(comm, step, count=8):
    return torch.randint(ROWS, (count,), generator=torch.Generator().manual_seed(100 * step + comm.rank))


def pair(comm, make=Model, **options):
    """With overlap and without."""
    return [DistributedDataParallel(make(), comm, overlap=each, **options) for each in ("auto", False)]


def bits(ddp):
    return [
        None if each.grad is None else each.grad.contiguous().view(torch.uint8).numpy().tobytes()
        for each in ddp.parameters()
    ]


@pytest.fixture
def nodes(comm):
    with on_nodes(comm, "+".join("1" * comm.size)) as among:
        yield among


def play(ddp, comm, seed):
    """Yield the gradients of random steps, in which each rank has a graph of its own."""
    mine, common = random.Random(seed * 100 + comm.rank), random.Random(seed)
    table = ddp.module.head.weight
    for step in range(12):
        if (zeroing := common.choice(["none", "none", "zeros", "no" if ddp.reducer.average else "none"])) != "no":
            ddp.zero_grad(set_to_none=zeroing == "none")
        hook = common.choice([None] * 6 + [table.register_hook, table.register_post_accumulate_grad_hook])
        handle = hook and hook(lambda each: (each.grad if each is table else each).data.neg_().is_sparse or None)
        for last in [False] * mine.randrange(2) + [True]:
            with nullcontext() if last else ddp.no_sync():
                way = mine.choice(["", "", "", "no head", "no lookup", "two heads"])
                ddp(tokens_of(comm, step + 50 * last), way).backward()
        if handle:
            handle.remove()
        yield bits(ddp)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["2", "3"])
def test_random_steps_have_the_bits_of_no_overlap(nodes, seed):
    dtype = [torch.float32, torch.float64, torch.bfloat16, torch.float32][seed]
    torch.set_default_dtype(dtype)
    try:
        early, plain = pair(nodes, average=seed != 3, algorithm="stream", bucket_cap_mb=0.1)
        same = [a == b for a, b in zip(play(early, nodes, seed), play(plain, nodes, seed), strict=True)]
    finally:
        torch.set_default_dtype(torch.float32)
    assert all(same), same


@pytest.mark.ranks(5)
@pytest.mark.parametrize("layout", ["3+2", "3+1+1"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="3+1+1")
def test_nodes_of_several_ranks_have_them_too(comm, layout):
    with on_nodes(comm, layout) as nodes:
        early, plain = pair(nodes, algorithm="by_node:stream", bucket_cap_mb=0.1)
        assert [*play(early, nodes, 0)] == [*play(plain, nodes, 0)]
        del early, plain


@pytest.mark.parametrize("options", [{"algorithm": "ring"}, {"wire_dtype": torch.bfloat16}], ids=["ring", "16 bits"])
@pytest.mark.thorough
def test_sums_whose_order_depends_on_the_place_keep_their_bits(nodes, options):
    early, plain = pair(nodes, **options)
    assert [*play(early, nodes, 1)] == [*play(plain, nodes, 1)]


@pytest.mark.parametrize(
    "way", ["sparse", "checkpoint", "late checkpoint", "autograd.grad", "raises", "unfreeze", "autocast"]
)
@pytest.mark.thorough
def test_unusual_passes(nodes, way):
    def fail(_):
        raise ZeroDivisionError

    def gradients(ddp):
        for step in range(4):
            tokens, model = tokens_of(nodes, step), ddp.module
            if step == 2 and way == "raises":
                model.between = fail
                with suppress(ZeroDivisionError):
                    ddp(tokens).backward()
                model.between = lambda _: None
            if way == "unfreeze":
                model.body.bias.requires_grad_(step >= 2)
            ddp.zero_grad()
            is_checkpointed = way == "checkpoint" or (way == "late checkpoint" and step > 1)
            with torch.autocast("cpu", enabled=way == "autocast"):
                loss = ddp(tokens, "checkpoint" * is_checkpointed)
            if step == 2 and way == "autograd.grad":
                yield torch.autograd.grad(loss, model.head.weight, retain_graph=True)[0]
            loss.backward()
            yield model.head.weight.grad.clone()

    def make():
        model = Model(sparse=way == "sparse")
        model.body.bias.requires_grad_(way != "unfreeze")
        return model

    torch.testing.assert_close(*([*gradients(each)] for each in pair(nodes, make)), rtol=1e-5, atol=1e-7)


@pytest.mark.thorough
def test_ranks_that_have_joined_take_part(nodes):
    def trained(ddp):
        optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
        with ddp.join(divide_by_initial_world_size=False):
            for step in range(2 + nodes.rank):
                optimizer.zero_grad()
                ddp(tokens_of(nodes, step)).backward()
                optimizer.step()
        return ddp.module.head.weight

    assert torch.equal(*map(trained, pair(nodes)))


@pytest.mark.parametrize("way", ["overlap", "hook"])
@pytest.mark.thorough(but="overlap")
def test_one_rank_may_be_unable_to_start_early(nodes, way):
    ddp = DistributedDataParallel(Model(), nodes, overlap=bool(nodes.rank) or way != "overlap")
    if way == "hook" and nodes.rank == 0:
        ddp.reducer.hook = partial(ddp.reducer.hook)
    plain = DistributedDataParallel(Model(), nodes, overlap=False)
    for step in range(3):
        for each in ddp, plain:
            each(tokens_of(nodes, step)).backward()
    assert bits(ddp) == bits(plain)


@pytest.mark.thorough
def test_a_resumed_run_keeps_the_bits_of_its_saved_algorithm(nodes, folder):
    def trained(overlap):
        data = torch.utils.data.DataLoader(torch.randint(ROWS, (600,), generator=torch.manual_seed(0)), 60)
        task = Task("tied", Model, train=data, loss=Model.forward)
        for algorithm, steps in ("ring", 2), (None, 9):
            mode, recipe = SyncConfig(overlap=overlap, algorithm=algorithm), Recipe(max_steps=steps, lr=1.0)
            # A sample's target is its neighbour in the batch.
            config = TrainConfig(mode=mode, recipe=recipe, checkpoint=folder / overlap, resume=True, allow="loss")
            result = fit(task, config, nodes)
            assert result.status == 0, result.problem
        return result.model.head.weight

    assert trained("auto").equal(trained("off"))


def test_what_programs_did_with_their_gradients_still_works(nodes):
    class Narrow(Model):
        def named_parameters(self, prefix="", recurse=True):
            return super().named_parameters(prefix, recurse)

    ddp, kept = DistributedDataParallel(Narrow(), nodes), []
    table = ddp.module.head.weight
    ddp(tokens_of(nodes, 0)).backward()
    (batched,) = torch.autograd.grad(ddp(tokens_of(nodes, 1)), table, torch.ones(2), is_grads_batched=True)
    assert batched[0].any() and batched[0].equal(batched[1])
    table.register_post_accumulate_grad_hook(lambda each: kept.append(each.grad))
    ddp.zero_grad()
    ddp(tokens_of(nodes, 2)).backward()
    assert kept[0].equal(table.grad)


@pytest.mark.parametrize("compiled", ["module", "wrapper"])
@pytest.mark.exhaustive
def test_a_compiled_model_has_the_bits_of_no_overlap(nodes, compiled):
    class Traceable(Model):
        def forward(self, tokens):
            x = self.body(self.embedding(tokens))
            torch._dynamo.graph_break()  # one graph would give the whole gradient at once
            return cross_entropy(self.head(x), tokens.roll(1))

    def gradients(ddp):
        if compiled == "module":
            ddp.module.compile(backend="aot_eager")
        model = torch.compile(ddp, backend="aot_eager") if compiled == "wrapper" else ddp
        for step in range(3):
            ddp.zero_grad()
            model(tokens_of(nodes, step)).backward()
            yield bits(ddp)

    early, plain = pair(nodes, Traceable)
    assert [*gradients(early)] == [*gradients(plain)]
