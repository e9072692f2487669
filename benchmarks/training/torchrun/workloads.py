"""Small training programs in plain torch. Each takes a process group, and returns its model and its step."""

import itertools

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

MICROBATCHES = 4
WORKLOADS = {}


def workload(make):
    """Add a program to the catalogue."""
    WORKLOADS[make.__name__] = make
    return make


def batches(make, seed):
    """Eight batches, over and over: making data is no part of a step."""
    with torch.random.fork_rng([]):
        torch.manual_seed(seed)
        return itertools.cycle([make() for _ in range(8)])


def mlp(*widths, act=nn.ReLU):
    """Return linear layers of these widths, with activations between them."""
    layers = [each for pair in itertools.pairwise(widths) for each in (nn.Linear(*pair), act())]
    return nn.Sequential(*layers[:-1])


def trainer(loss_of, data, *optimizers, clip=()):
    """Return the function that makes one step."""

    def step():
        for each in optimizers:
            each.zero_grad()
        loss_of(*next(data)).backward()
        if clip:
            nn.utils.clip_grad_norm_(clip, 1.0)
        for each in optimizers:
            each.step()

    return step


def DDP(module, process_group, **options):
    """Return the module in torch's DistributedDataParallel."""
    model = nn.parallel.DistributedDataParallel(module, process_group=process_group, **options)
    if dist.get_backend(process_group) == "fake":  # DDP cannot read its futures
        model.register_comm_hook(None, noop_hook)
    return model


def mesh_of(group, way):
    """Return a device mesh of the group."""
    from torch.distributed.device_mesh import DeviceMesh

    # Meshes with equal ranks and names are equal, and DTensor's caches would then mix up their groups.
    return DeviceMesh.from_group(group, "cpu", mesh_dim_names=(way,))


class Exchange(torch.autograd.Function):
    """all_to_all_single with its gradient."""

    @staticmethod
    def forward(ctx, x, received, sent, group):
        ctx.back = sent, received, group
        out = x.new_empty(sum(received), *x.shape[1:])
        dist.all_to_all_single(out, x.contiguous(), received, sent, group=group)
        return out

    @staticmethod
    def backward(ctx, grad):
        return Exchange.apply(grad, *ctx.back), None, None, None


class Gather(torch.autograd.Function):
    """all_gather into a list, with its gradient: the form that contrastive losses and batch norms for CPUs use."""

    @staticmethod
    def forward(ctx, x, group):
        ctx.group = group
        every = [torch.empty_like(x) for _ in range(group.size())]
        dist.all_gather(every, x.contiguous(), group=group)
        return torch.stack(every)

    @staticmethod
    def backward(ctx, grad):
        grad = grad.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(grad, group=ctx.group)
        return grad[ctx.group.rank()], None


# ---- a GPT of the size that nanoGPT's README gives for CPUs: 4 layers, 4 heads, width 128, 12 x 64 tokens ------------

LETTERS, WIDTH, LAYERS, HEAD, ROWS, CONTEXT = 65, 128, 4, 32, 12, 64


class Attention(nn.Module):
    """Causal self-attention."""

    def __init__(self):
        super().__init__()
        self.q, self.k, self.v, self.out = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))

    def forward(self, x):
        q, k, v = (each(x).unflatten(-1, (-1, HEAD)).transpose(1, 2) for each in (self.q, self.k, self.v))
        return self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))


class Block(nn.Module):
    """One layer of the GPT."""

    def __init__(self):
        super().__init__()
        self.norm1, self.attention = nn.LayerNorm(WIDTH), Attention()
        self.norm2, self.feed = nn.LayerNorm(WIDTH), mlp(WIDTH, 4 * WIDTH, WIDTH, act=nn.GELU)

    def forward(self, x):
        x = x + self.attention(self.norm1(x))
        return x + self.feed(self.norm2(x))


def gpt():
    """Return the GPT."""
    blocks = [Block() for _ in range(LAYERS)]
    return nn.Sequential(nn.Embedding(LETTERS, WIDTH), *blocks, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, LETTERS))


def text(seed, rows=ROWS):
    """Return batches of random inputs and targets."""
    return batches(lambda: torch.randint(LETTERS, (2, rows, CONTEXT)).unbind(), seed)


def next_letter(logits, y):
    """Return the GPT's loss."""
    return F.cross_entropy(logits.flatten(0, 1), y.flatten())


def train_gpt(model, seed, optimizer=None, rows=ROWS, clip=True):
    """Return the GPT and its step."""
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), 1e-3)
    clipped = [*model.parameters()] if clip else ()
    return model, trainer(lambda x, y: next_letter(model(x), y), text(seed, rows), optimizer, clip=clipped)


# ---- the workloads: each returns its model and its step --------------------------------------------------------------


@workload
def ddp_gpt(group, way):
    """DDP; a GPT of 0.8 M parameters"""
    return train_gpt(DDP(gpt(), process_group=group), group.rank())


@workload
def ddp_policy(group, way):
    """DDP; PPO's update without rollouts: two nets of 256 x 256, minibatch 128"""

    class Agent(nn.Module):
        def __init__(self):
            super().__init__()
            self.policy, self.value = mlp(17, 256, 256, 6, act=nn.Tanh), mlp(17, 256, 256, 1, act=nn.Tanh)

        def forward(self, seen, action, advantage, reward):
            ratio = (self.policy(seen).log_softmax(1).gather(1, action) + 1.8).exp()
            gain = torch.minimum(ratio * advantage, ratio.clamp(0.8, 1.2) * advantage)
            return F.mse_loss(self.value(seen), reward) - gain.mean()

    model = DDP(Agent(), process_group=group)
    data = batches(lambda: (torch.randn(128, 17), torch.randint(6, (128, 1)), *torch.randn(2, 128, 1)), group.rank())
    return model, trainer(model, data, torch.optim.Adam(model.parameters(), 5e-5), clip=[*model.parameters()])


@workload
def ddp_sparse(group, way):
    """DDP; word2vec with sparse gradients: 2 x 100,000 x 128, batch 1,024, 5 negatives"""

    class SkipGram(nn.Module):
        def __init__(self):
            super().__init__()
            self.word, self.context = (nn.Embedding(100_000, 128, sparse=True) for _ in range(2))

        def forward(self, words):
            scores = (self.context(words[:, 1:]) @ self.word(words[:, 0])[..., None])[..., 0] / 16
            return -F.logsigmoid(scores[:, 0]).mean() - F.logsigmoid(-scores[:, 1:]).mean()

    model = DDP(SkipGram(), process_group=group, init_sync=False)  # equal seeds; it saves 100 MB of set-up
    data = batches(lambda: [(100_000 ** torch.rand(1024, 7)).long() - 1], group.rank())  # Zipf's law
    return model, trainer(model, data, torch.optim.SparseAdam(list(model.parameters())))


@workload
def dlrm(group, way):
    """DLRM as for Criteo Kaggle, tables cut to 50,000 rows: all-to-all of 26 x 16, two DDPs, 128 rows a rank"""
    size, rows, count = group.size(), 128, 26 // group.size()
    features = count * size + 1
    bottom = DDP(mlp(13, 512, 256, 64, 16), process_group=group)
    top = DDP(mlp(16 + features * (features - 1) // 2, 512, 256, 1), process_group=group)
    torch.manual_seed(group.rank())
    tables = nn.ModuleList(nn.EmbeddingBag(50_000, 16, mode="sum", sparse=True) for _ in range(count))
    with torch.no_grad():
        for table in tables:
            table.weight *= 0.01
    lower = torch.tril_indices(features, features, -1)

    def loss_of(dense, keys, clicked):
        looked_up = torch.stack([table(each) for table, each in zip(tables, keys, strict=True)], 1)
        mine = Exchange.apply(looked_up, [rows] * size, [rows] * size, group).split(rows)
        x = bottom(dense)
        every = torch.cat([x[:, None], *mine], 1)
        pairs = (every @ every.mT)[:, lower[0], lower[1]]
        return F.binary_cross_entropy_with_logits(top(torch.cat([x, pairs], 1)), clicked)

    def batch():
        return torch.rand(rows, 13), torch.randint(50_000, (count, rows * size, 1)), torch.rand(rows, 1).round()

    model = nn.ModuleList([bottom, top, tables])
    return model, trainer(loss_of, batches(batch, group.rank()), torch.optim.SGD(model.parameters(), 0.1))


@workload
def fsdp(group, way):
    """fully_shard on each block; the GPT"""
    from torch.distributed.fsdp import fully_shard

    model, mesh = gpt(), mesh_of(group, way)
    for each in [*model[1 : 1 + LAYERS], model]:
        fully_shard(each, mesh=mesh)
    return train_gpt(model, group.rank())


@workload
def tensor_parallel(group, way):
    """DTensor, tensor and sequence parallel; the GPT"""
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor import parallel as tp

    model, mesh = gpt(), mesh_of(group, way)
    plan = {
        "0": tp.RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(1)),
        str(LAYERS + 1): tp.SequenceParallel(),
        str(LAYERS + 2): tp.ColwiseParallel(input_layouts=Shard(1), output_layouts=Replicate()),
    }
    for i in range(1, LAYERS + 1):
        plan |= {f"{i}.{name}": tp.SequenceParallel() for name in ("norm1", "norm2")}
        plan[f"{i}.attention"] = tp.PrepareModuleInput(input_layouts=Shard(1), desired_input_layouts=Replicate())
        plan |= {f"{i}.attention.{name}": tp.ColwiseParallel() for name in "qkv"}
        plan[f"{i}.feed.0"] = tp.ColwiseParallel(input_layouts=Shard(1))
        plan |= {f"{i}.{name}": tp.RowwiseParallel(output_layouts=Shard(1)) for name in ("attention.out", "feed.2")}
    return train_gpt(tp.parallelize_module(model, mesh, plan), 0, clip=False)


@workload
def pipeline(group, way):
    """torch.distributed.pipelining, 1F1B, 4 microbatches of 6 rows; the GPT"""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    rank, size, rows = group.rank(), group.size(), 2 * ROWS // MICROBATCHES
    cuts = [0, *(1 + LAYERS * each // size for each in range(1, size)), None]
    model, data = gpt()[cuts[rank] : cuts[rank + 1]], text(0, 2 * ROWS)
    hidden = torch.zeros(rows, CONTEXT, WIDTH, requires_grad=True)
    given = hidden if rank else torch.zeros(rows, CONTEXT, dtype=torch.long)
    stage = PipelineStage(model, rank, size, torch.device("cpu"), (given,), (model(given),), group=group)
    schedule, optimizer = Schedule1F1B(stage, MICROBATCHES, next_letter), torch.optim.AdamW(model.parameters(), 1e-3)

    def step():
        x, y = next(data)
        optimizer.zero_grad()
        schedule.step(*[x][: rank == 0], target=y if rank == size - 1 else None)
        optimizer.step()

    return model, step


@workload
def zero(group, way):
    """DDP and ZeroRedundancyOptimizer with its defaults; the GPT"""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(gpt(), process_group=group)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, process_group=group, lr=1e-3)
    return train_gpt(model, group.rank(), optimizer)


@workload
def ddp_wide(group, way):
    """DDP; an MLP of 784-2048-2048-10, 5.8 M parameters, batch 64, SGD with momentum"""
    model = DDP(mlp(784, 2048, 2048, 10), process_group=group)
    data = batches(lambda: (torch.randn(64, 784), torch.randint(10, (64,))), group.rank())
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    return model, trainer(lambda x, y: F.cross_entropy(model(x), y), data, optimizer)


@workload
def experts(group, way):
    """the GPT with 4 experts a rank in each block, top 1: 20 all-to-alls a step, and DDP for the rest"""
    size = group.size()

    class Mixture(nn.Module):
        def __init__(self):
            super().__init__()
            self.gate = nn.Linear(WIDTH, 4 * size)
            self.own = [mlp(WIDTH, 4 * WIDTH, WIDTH, act=nn.GELU) for _ in range(4)]  # a plain list: hidden from DDP

        def forward(self, x):
            tokens = x.flatten(0, 1)
            weight, chosen = self.gate(tokens).softmax(1).max(1)
            order, sent = chosen.argsort(stable=True), chosen.bincount(minlength=4 * size)
            dist.all_to_all_single(received := torch.empty_like(sent), sent, group=group)
            splits = [each.view(size, 4).sum(1).tolist() for each in (received, sent)]
            pieces = Exchange.apply(tokens[order], *splits, group).split(received.tolist())
            done = torch.cat([self.own[i % 4](piece) for i, piece in enumerate(pieces)])
            return (Exchange.apply(done, *splits[::-1], group)[order.argsort()] * weight[:, None]).view_as(x)

    shared = gpt()
    for block in shared[1 : 1 + LAYERS]:
        block.feed = Mixture()
    model = DDP(shared, process_group=group)
    every = nn.ModuleList([model, *(each for block in shared[1 : 1 + LAYERS] for each in block.feed.own)])
    return every, train_gpt(model, group.rank(), torch.optim.AdamW(every.parameters(), 1e-4), clip=False)[1]


@workload
def contrastive(group, way):
    """SimCLR on a CIFAR net of 13 convolutions, 2 x 16 images; batch norms and the loss gather from all ranks"""

    class SharedNorm(nn.Module):
        def __init__(self, channels):
            super().__init__()
            self.scale, self.shift = nn.Parameter(torch.ones(channels, 1, 1)), nn.Parameter(torch.zeros(channels, 1, 1))

        def forward(self, x):
            mine = torch.stack([x.mean((0, 2, 3)), x.square().mean((0, 2, 3))])
            mean, square = Gather.apply(mine, group).mean(0)[..., None, None]
            factor = self.scale * (square - mean.square() + 1e-5).rsqrt()
            return torch.addcmul(self.shift - mean * factor, x, factor)

    layers = []
    for a, b in itertools.pairwise([3] + [16] * 5 + [32] * 4 + [64] * 4):
        layers += [nn.Conv2d(a, b, 3, 2 if b == 2 * a else 1, 1, bias=False), SharedNorm(b), nn.ReLU()]
    model = DDP(nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), mlp(64, 256, 128)), process_group=group)

    def loss_of(images):
        first, second = F.normalize(model(images)).chunk(2)
        scores = first @ Gather.apply(second, group).flatten(0, 1).T / 0.5
        return F.cross_entropy(scores, torch.arange(16) + 16 * group.rank())

    data = batches(lambda: [torch.randn(32, 3, 32, 32)], group.rank())
    return model, trainer(loss_of, data, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9))
