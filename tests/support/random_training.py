"""HPCDL_NODES=1+1 mpiexec -n 2 python tests/support/random_training.py --seeds 0:50

Seeded random models and training loops. Each program runs twice: as a plain torch loop whose gradients are averaged by
MPI's own Allreduce, and through one of hpcdl's overlapping routes. Everything that it reads on the way (losses,
averages, saved files, generated tokens, norms) is compared. Each all-gather is delayed, and after most steps one rank
pauses, so that a missing wait shows. Some programs also take derivatives.
The status is 1 for a wrong result or an error; a program that hangs prints its stack and ends the job.

--seeds 5:6 --verbose repeats one program. --unpatched leaves hpcdl's timing alone, and has larger embeddings.
"""

import argparse
import contextlib
import copy
import ctypes
import faulthandler
import gc
import io
import os
import pickle
import random
import sys
import threading
import time
import traceback
import warnings
from collections import Counter

import torch
import torch.nn.functional as F
from derivatives import BY_PARAMETERS
from limits import HANG_S
from mpi4py import MPI
from torch import nn
from torch.utils.checkpoint import checkpoint

import hpcdl
import hpcdl.torch
from hpcdl.torch.sharded.block import Block

parser = argparse.ArgumentParser()
parser.add_argument("--seeds", default="0:20")
parser.add_argument("--seconds", type=float, default=1e9, help="start no program after this time")
parser.add_argument("--patience", type=float, default=HANG_S, help="seconds after which a program counts as hanging")
parser.add_argument("--routes", default="sharded,sharded,sharded,two_sharded,ddp,ddp,ddp_sharded,optimizer")
parser.add_argument("--unpatched", action="store_true")
parser.add_argument("--verbose", action="store_true")
ARGS = parser.parse_args()
COMM = MPI.COMM_WORLD
RANK, SIZE = COMM.rank, COMM.size
stand_still = ctypes.PyDLL(None).usleep  # keeps the GIL, so no thread of this rank sends anything
warnings.simplefilter("ignore")
torch.set_num_threads(1)
torch.set_default_dtype(torch.float64)
WIDTH = 32
counts = Counter()
MANY_WORDS = 17000 if ARGS.unpatched else 1200


class HeldBack:
    """Stands for a slow link: a call that ends when somebody waits for it, or after 15 ms."""

    is_last = False

    def make(self, form):
        self.until = time.monotonic() + 0.015
        return self

    def go_on(self, test):
        return time.monotonic() > self.until

    def wait(self):
        self.until = 0


def held_back(block, publish=Block.allgather_overlapped):
    yield HeldBack()
    yield from publish(block)


# ---- models


class Borrowing(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return F.linear(F.linear(x, self.b.weight.t()).tanh(), weight=self.a.weight, bias=self.a.bias + self.b.bias)


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.MultiheadAttention(WIDTH, 4, batch_first=True)

    def forward(self, x):
        return self.inner(x, x, x, need_weights=False)[0]


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.inner = kind(WIDTH, WIDTH, batch_first=True)

    def forward(self, x):
        return self.inner(x)[0]


class Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, w):
        ctx.save_for_backward(x, w)
        return x @ w

    @staticmethod
    def backward(ctx, g):
        x, w = ctx.saved_tensors
        return g @ w.t(), x.flatten(0, -2).t() @ g.flatten(0, -2)


class Listed(nn.Module):
    def __init__(self):
        super().__init__()
        self.some = nn.ParameterList(nn.Parameter(torch.randn(WIDTH, WIDTH) / WIDTH) for _ in range(3))
        self.named = nn.ParameterDict(
            {"gate": nn.Parameter(torch.tensor(0.5)), "row": nn.Parameter(torch.randn(WIDTH))}
        )

    def forward(self, x):
        y = torch.einsum("btd,kde->bte", x, torch.stack(list(self.some)[:2]) * torch.tensor([[[1.0]], [[0.5]]]))
        y = Product.apply(y, self.some[2]).clone()
        y[:, 0] = self.named["row"]
        return self.named["gate"] * y


class Experts(nn.Module):
    """Each rank uses other ones in each step."""

    def __init__(self):
        super().__init__()
        self.experts, self.choice = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3)), 0

    def forward(self, x):
        return self.experts[self.choice].forward(x)


class Recomputed(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.inner, self.reentrant = (
            nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)),
            reentrant,
        )

    def forward(self, x):
        return checkpoint(self.inner, x, use_reentrant=self.reentrant) if x.requires_grad else self.inner(x)


class Twice(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return self.inner(self.inner(x).tanh())


BLOCKS = {
    "wide": lambda: nn.Sequential(nn.Linear(WIDTH, 1024), nn.Tanh(), nn.Linear(1024, WIDTH)),
    "borrowing": Borrowing,
    "attention": Attention,
    "transformer": lambda: nn.TransformerEncoderLayer(WIDTH, 4, 64, 0.0, "gelu", batch_first=True),
    "lstm": lambda: Recurrent(nn.LSTM),
    "gru": lambda: Recurrent(nn.GRU),
    "weight_norm": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH)),
    "spectral_norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    "listed": Listed,
    "experts": Experts,
    "recomputed": lambda: Recomputed(False),
    "reentrant": lambda: Recomputed(True),
    "twice": Twice,
    "norm": lambda: nn.LayerNorm(WIDTH),
}


class Trap(torch.autograd.Function):
    is_set = False

    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, g):
        if Trap.is_set:
            raise torch.OutOfMemoryError("pretended")
        return g


class Model(nn.Module):
    def __init__(self, plan):
        super().__init__()
        self.plan = plan
        self.table = nn.Embedding(plan["words"], WIDTH, **plan["table"])
        nn.init.normal_(self.table.weight, std=0.3)
        self.places = nn.Parameter(torch.randn(16, WIDTH) / 10)
        self.blocks = nn.ModuleList(BLOCKS[name]() for name in plan["blocks"])
        if plan["head"] != "functional":
            self.head = nn.Linear(WIDTH, plan["words"] if plan["head"] == "tied" else 50)
            if plan["head"] == "tied":
                self.head.weight = self.table.weight

    def forward(self, tokens):
        lookup = self.plan["lookup"]
        if lookup == "index":
            x = self.table.weight[tokens]
        elif lookup == "functional":
            x = F.embedding(tokens, self.table.weight)
        elif lookup == "checkpoint":
            x = checkpoint(self.table, tokens, use_reentrant=False)
        else:
            x = self.table(tokens)
        if lookup == "twice":
            x = x + self.table((tokens * 7 + 1) % self.plan["words"])
        x = x + self.places[: tokens.shape[1]]
        for number, block in enumerate(self.blocks):
            x = x + 0.5 * block(Trap.apply(x) if number == self.plan["trap"] and Trap.is_set else x)
        return x @ self.table.weight.T if self.plan["head"] == "functional" else self.head(x)


READS = [
    "ema",
    "ema_data",
    "ema_foreach",
    "averaged_model",
    "state_dict",
    "kept_state",
    "save_state",
    "save_model",
    "deepcopy",
    "evaluate",
    "generate",
    "vector",
    "scalars",
    "numpy",
    "functional_call",
    "vmap",
    "thread",
    "fork",
    "collective",
    "print",
    "gradient_norm",
    "other_model",
    "validation_gradient",
]
WRITES = ["clamp", "swap", "reload", "data_assign", "reset_layer", "noise", "freeze"]
HABITS = [
    "accumulate",
    "no_sync",
    "uneven",
    "exception",
    "skip",
    "clip_norm",
    "clip_value",
    "edit_gradient",
    "local_edit",
    "penalty",
    "two_losses",
    "gradient_penalty",
    "keep_zeros",
    "mask_hook",
    "zero_first",
    "scheduler",
    "saliency",
    "idle_rank",
]
OPTIMIZERS = {
    "sgd": lambda ps: torch.optim.SGD(ps, 0.1, 0.9, weight_decay=0.01),
    "adamw": lambda ps: torch.optim.AdamW(ps, 0.01, eps=1e-3),
    "fused": lambda ps: torch.optim.AdamW(ps, 0.01, eps=1e-3, fused=True),
    "rmsprop": lambda ps: torch.optim.RMSprop(ps, 0.003, eps=1e-3, foreach=True),
    "adafactor": lambda ps: torch.optim.Adafactor(ps, 0.01, eps=(1e-4, 1e-3)),
}


def plan_of(seed):
    """Draw a program: its route, model, optimiser, and what its loop does."""
    dice = random.Random(seed)
    plan = {
        "route": dice.choice(ARGS.routes.split(",")),
        "words": dice.choice([300, MANY_WORDS, MANY_WORDS]),
        "table": dice.choice([{}, {}, {}, {"padding_idx": 0}, {"scale_grad_by_freq": True}]),
        "lookup": dice.choice(["module"] * 4 + ["index", "functional", "twice", "checkpoint"]),
        "head": dice.choice(["tied", "tied", "tied", "own", "functional"]),
        "blocks": dice.choices([*BLOCKS], k=dice.randint(1, 4)),
        "optimizer": dice.choice([*OPTIMIZERS, "sgd", "adamw"]),
        "cap": dice.choice([None, None, 0.004, 0.05, 0.5]),
        "share": dice.random() < 0.8,
        "reads": dice.sample(READS, dice.randint(1, 4)),
        "writes": dice.sample(WRITES, dice.choice([0, 0, 1, 2])),
        "habits": dice.sample(HABITS, dice.randint(0, 4)),
        "steps": dice.randint(6, 9),
    }
    plan["trap"] = dice.randrange(len(plan["blocks"]))
    plan["derivative"] = dice.choice([None, *BY_PARAMETERS])  # of the loss through the route's wrapper
    plan["derivative_at"] = dice.choice(["before backward", "after backward"])
    plan["derivative_ranks"] = dice.choice([range(SIZE), [dice.randrange(SIZE)]])
    if {"reentrant", "spectral_norm"} & {*plan["blocks"]}:  # torch refuses one, and the other's forward changes it
        plan["derivative"] = None
    unfit = set()
    if {"reentrant", "recomputed", "listed"} & {*plan["blocks"]} or plan["lookup"] == "checkpoint":
        unfit |= {"vmap", "gradient_penalty", "validation_gradient"}
    if {"attention", "transformer", "lstm", "gru", "weight_norm"} & {*plan["blocks"]}:
        unfit |= {"vmap", "gradient_penalty"}
    if {"spectral_norm", "weight_norm"} & {*plan["blocks"]}:
        unfit |= {"save_model", "vmap", "idle_rank", "uneven", "validation_gradient", "functional_call", "saliency"}
    if "ddp" in plan["route"]:
        unfit |= {"local_edit", "idle_rank", "saliency"}
    for key in ("reads", "writes", "habits"):
        plan[key] = [each for each in plan[key] if each not in unfit]
    return plan


# ---- routes


class Plain:
    """The reference: torch's optimisers on gradients that MPI has averaged."""

    def __init__(self, model, plan):
        self.model = self.call = model
        parameters, make = [*model.parameters()], OPTIMIZERS[plan["optimizer"]]
        parts = [parameters[::2], parameters[1::2]] if plan["route"] == "two_sharded" else [parameters]
        self.optimizers, self.is_reduced = [make(each) for each in parts], False

    no_sync = local = contextlib.nullcontext
    partly_used = False

    def reduce(self):
        if self.is_reduced:
            return
        parameters = [*self.model.parameters()]
        used = torch.tensor([each.grad is not None for each in parameters], dtype=torch.int32)
        COMM.Allreduce(MPI.IN_PLACE, used.numpy())
        parameters = [each for each, n in zip(parameters, used, strict=False) if n]
        flat = torch.cat(
            [(torch.zeros_like(each) if each.grad is None else each.grad).flatten() for each in parameters]
        )
        COMM.Allreduce(MPI.IN_PLACE, flat.numpy())
        for each, part in zip(parameters, flat.div_(SIZE).split([each.numel() for each in parameters]), strict=False):
            each.grad = part.view_as(each).clone()
        self.is_reduced = True

    def step(self):
        self.reduce()
        for each in self.optimizers:
            each.step()

    def zero_grad(self, **options):
        self.is_reduced = False
        for each in self.optimizers:
            each.zero_grad(**options)


class Routed(Plain):
    """The same through the plan's route of hpcdl."""

    def __init__(self, model, plan):
        super().__init__(model, plan)
        self.route, self.partly_used = plan["route"], "experts" in plan["blocks"] or "idle_rank" in plan["habits"]
        if "ddp" in self.route:
            self.call = hpcdl.torch.DistributedDataParallel(model, bucket_cap_mb=plan["cap"])
            self.no_sync = self.call.no_sync
        if self.route == "optimizer":
            hpcdl.torch.DistributedOptimizer(self.optimizers[0], model.named_parameters(), bucket_cap_mb=plan["cap"])
        if "sharded" in self.route:
            options = {"overlap": True, "bucket_cap_mb": plan["cap"], "share_parameters": plan["share"]}
            self.optimizers = [hpcdl.torch.ShardedOptimizer(each, self.call, **options) for each in self.optimizers]
            if "ddp" not in self.route:
                self.no_sync, self.local = (lambda: self._all("no_sync")), (lambda: self._all("local_gradients"))

    @contextlib.contextmanager
    def _all(self, name):
        with contextlib.ExitStack() as stack:
            for each in self.optimizers:
                stack.enter_context(getattr(each, name)())
            yield

    def reduce(self):
        if self.route == "optimizer" or (self.partly_used and "ddp" not in self.route):
            for each in self.optimizers:
                each.synchronize()
            self.is_reduced = True

    def step(self):
        for each in self.optimizers:
            with each.skip_synchronize() if self.route == "optimizer" and self.is_reduced else contextlib.nullcontext():
                each.step()


# ---- the program


def flat(tensors):
    return torch.cat([each.detach().flatten().double() for each in tensors])


def run(seed, plan, kind):
    """Train, and return all that the program has read, as pairs of a name and a tensor."""
    torch.manual_seed(seed)
    model, seen = Model(plan), []
    shadow, other = copy.deepcopy(model), copy.deepcopy(model)
    averaged = torch.optim.swa_utils.AveragedModel(model) if "averaged_model" in plan["reads"] else None
    if "mask_hook" in plan["habits"]:
        model.table.weight.register_hook(lambda g: g * (torch.arange(len(g)) % 3 > 0)[:, None])
    route, habits = kind(model, plan), plan["habits"]
    schedulers = [torch.optim.lr_scheduler.StepLR(each, 2, 0.7) for each in route.optimizers if "scheduler" in habits]
    shared, per_rank = random.Random(seed), random.Random(seed * 100 + RANK + 1)
    data, kept = torch.Generator().manual_seed(seed * 100 + RANK), []

    def batch():
        shape = (2, per_rank.randint(3, 8))
        return torch.randint(plan["words"] if per_rank.random() < 0.7 else 20, shape, generator=data)

    def loss_of(call=None):
        tokens = batch()
        for each in model.modules():
            if isinstance(each, Experts):
                each.choice = per_rank.randrange(3)
        scores = (call or route.call)(tokens)
        return F.cross_entropy(scores.flatten(0, 1), (tokens.flatten() * 3 + 1) % scores.shape[-1])

    @contextlib.contextmanager
    def evaluating():
        model.eval()
        with per_rank.choice([torch.no_grad, torch.inference_mode])():
            yield
        model.train()

    def read(name):
        ours, theirs = [*shadow.parameters()], [*model.parameters()][::-1]
        if name == "ema":
            with torch.no_grad():
                for a, b in zip(ours[::-1], theirs, strict=False):
                    a.mul_(0.5).add_(b, alpha=0.5)
            return flat(ours)
        if name == "ema_data":
            for a, b in zip(ours[::-1], theirs, strict=False):
                a.data = 0.5 * a.data + 0.5 * b.data
            return flat(ours)
        if name == "ema_foreach":
            with torch.no_grad():
                torch._foreach_lerp_(ours[::-1], theirs, 0.5)
            return flat(ours)
        if name == "averaged_model":
            averaged.update_parameters(model)
            return flat(averaged.parameters())
        if name == "state_dict":
            return flat(model.state_dict().values())
        if name == "kept_state":
            kept[:] = kept or model.state_dict().values()
            return flat(kept) if "data_assign" not in plan["writes"] and "swap" not in plan["writes"] else flat(theirs)
        if name == "save_state":
            torch.save(dict(model.named_parameters()), file := io.BytesIO())
            return flat(torch.load(io.BytesIO(file.getvalue())).values())
        if name == "save_model":
            return flat(pickle.loads(pickle.dumps(model)).parameters())
        if name == "deepcopy":
            return flat(copy.deepcopy(model).parameters())
        if name == "evaluate":
            with evaluating():
                return loss_of(model).clone()
        if name == "generate":
            with evaluating():
                tokens = batch()[:, :2]
                for _ in range(3):
                    scores = model(tokens)[:, -1]
                    tokens = torch.cat([tokens, scores.argmax(1, True)], 1)
                return scores.clone()
        if name == "vector":
            return nn.utils.parameters_to_vector(theirs).detach()
        if name == "scalars":
            return torch.tensor([float(each) if each.numel() == 1 else each.norm().item() for each in theirs])
        if name == "numpy":
            return torch.tensor([each.numpy(force=True).sum() for each in theirs])
        if name == "functional_call":
            with torch.no_grad():
                return torch.func.functional_call(other, dict(model.named_parameters()), batch())
        if name == "vmap":
            tokens, named = batch(), dict(model.named_parameters())
            one = torch.func.grad(lambda w, row: torch.func.functional_call(other, w, row[None]).square().mean())
            return torch.func.vmap(one, (None, 0))(named, tokens)["places"].detach()
        if name == "thread":
            found = []
            thread = threading.Thread(target=lambda: found.append(flat(theirs)))
            thread.start()
            thread.join()
            return found[0]
        if name == "fork":
            out, into = os.pipe()
            if not (child := os.fork()):
                os.write(into, pickle.dumps(flat(theirs).sum().item()))
                os._exit(0)
            total = pickle.loads(os.read(out, 1000))
            os.waitpid(child, 0), os.close(out), os.close(into)
            return torch.tensor(total)
        if name == "collective":
            return flat(
                hpcdl.allreduce(each, op="max", out=torch.empty(each.shape)) if kind is Routed else each
                for each in theirs
            )
        if name == "print":
            return torch.tensor([*theirs[0].flatten()[:5].tolist(), len(repr(theirs[1])) > 0])
        if name == "other_model":
            other.load_state_dict(model.state_dict(keep_vars=True))
            return flat(other.parameters())
        if name == "validation_gradient":
            wanted = [each for each in theirs if each.requires_grad]
            return flat(
                each for each in torch.autograd.grad(loss_of(model), wanted, allow_unused=True) if each is not None
            )
        if name == "gradient_norm":
            return flat(each.grad for each in theirs if each.grad is not None)
        raise ValueError(name)

    @torch.no_grad()
    def write(name):
        parameters = [*model.parameters()][::-1]
        if name == "clamp":
            for each in parameters:
                each.data.clamp_(-0.6, 0.6)
        elif name == "swap":
            backup = [each.detach().clone() for each in parameters]
            for each, value in zip(parameters, [*shadow.parameters()][::-1], strict=False):
                each.copy_(value)
            seen.append(("swapped", loss_of(model)))
            for each, value in zip(parameters, backup, strict=False):
                each.copy_(value)
        elif name == "reload":
            model.load_state_dict(initial)
        elif name == "data_assign":
            each = shared.choice(parameters)
            each.data = each.data * 0.9
        elif name == "reset_layer":
            torch.manual_seed(seed)
            nn.init.normal_(shared.choice(parameters), std=0.1)
        elif name == "noise":
            model.table.weight[3:9] += 0.01
        elif name == "freeze":
            each = shared.choice(parameters[:-2])
            each.requires_grad_(not each.requires_grad)
            each.grad = None

    def differentiate(moment):
        if plan["derivative"] and plan["derivative_at"] == moment and RANK in plan["derivative_ranks"]:
            value = BY_PARAMETERS[plan["derivative"]](route.call, torch.arange(8).view(2, 4) + RANK)
            seen.append((f"derivative {moment}", value))

    initial = copy.deepcopy(model.state_dict())
    zero = {"set_to_none": "keep_zeros" not in habits}
    for step in range(plan["steps"]):
        if "exception" in habits and shared.random() < 0.3:
            Trap.is_set = True
            with contextlib.suppress(torch.OutOfMemoryError):
                loss_of().backward()
            Trap.is_set = False
            route.zero_grad()
        if "saliency" in habits and per_rank.random() < 0.3:
            loss_of().backward()
            route.zero_grad()
        passes = shared.randint(1, 3) if {"accumulate", "no_sync"} & {*habits} else 1
        passes = per_rank.randint(1, 3) if "uneven" in habits else passes
        if "idle_rank" in habits and shared.random() < 0.3 and RANK == SIZE - 1:
            passes = 0
        for number in range(passes):
            is_local = number < passes - 1 and ("no_sync" in habits or ("uneven" in habits and "ddp" in plan["route"]))
            with route.no_sync() if is_local else contextlib.nullcontext():
                loss = 0.01 * model.table.weight.square().sum() / WIDTH if "penalty" in habits else 0
                loss = loss + loss_of()
                if "gradient_penalty" in habits:
                    loss = loss + torch.autograd.grad(loss, model.places, create_graph=True)[0].square().sum()
                differentiate("before backward")
                if "two_losses" in habits:
                    (0.3 * loss).backward(retain_graph=True)
                (loss / passes).backward()
            seen.append((f"loss of step {step}", loss.detach()))
        if "local_edit" in habits and shared.random() < 0.6:
            with route.local():
                for each in model.parameters():
                    if each.grad is not None and per_rank.random() < 0.3:
                        each.grad.data.mul_(per_rank.choice([-1, 0.5, 0]))
        reads_unused = "gradient_norm" in plan["reads"] and route.partly_used
        if {"clip_norm", "clip_value", "edit_gradient"} & {*habits} or reads_unused:
            route.reduce()
        if "clip_norm" in habits:
            if kind is Routed and plan["route"] == "sharded" and seed % 2:
                norm = route.optimizers[0].clip_grad_norm_(0.5)
            else:
                norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            seen.append((f"norm of step {step}", norm.clone()))
        differentiate("after backward")
        if "clip_value" in habits:
            nn.utils.clip_grad_value_(model.parameters(), 0.02)
        if "edit_gradient" in habits and model.table.weight.grad is not None:
            model.table.weight.grad[:10] = 0
            model.places.grad = model.places.grad * 2
        is_skipped = "skip" in habits and shared.random() < 0.3
        if not is_skipped:
            route.step()
            for each in schedulers:
                each.step()
        reads = [each for each in plan["reads"] if each != "gradient_norm" or not is_skipped]
        if "zero_first" in habits and "gradient_norm" not in reads:
            route.zero_grad(**zero)
        if shared.randrange(SIZE + 1) == RANK and kind is Routed:
            stand_still(4000)
        shared.shuffle(reads)
        for name in reads:
            is_due, is_alone = shared.random() < 0.6, shared.random() < 0.4
            changes_state = "spectral_norm" in plan["blocks"]
            if is_due and (RANK == 0 or not is_alone or changes_state or name in ("collective", "gradient_norm")):
                seen.append((f"{name} after step {step}", read(name)))
        for name in plan["writes"]:
            if shared.random() < 0.3:
                write(name)
        route.zero_grad(**zero)
    seen.append(("final parameters", flat(model.parameters())))
    return seen


def first_difference(seed, plan):
    """Run a program both ways, and describe the first value that differs on this rank, if any."""
    expected, found = run(seed, plan, Plain), run(seed, plan, Routed)
    counts.update({"programs": 1, plan["route"]: 1, "comparisons": len(found)})
    for (name, a), (_, b) in zip(expected, found, strict=True):
        if a.numel() != b.numel():
            return f"rank {RANK}: {name} differs in its length"
        if not torch.allclose(a.flatten(), b.flatten(), 1e-6, 1e-8, equal_nan=True):  # float64 sums in another order
            return f"rank {RANK}: {name} differs by {(a.flatten() - b.flatten()).abs().max()}"
    return None


def main():
    if not ARGS.unpatched:
        Block.allgather_overlapped = held_back
    first, last = map(int, ARGS.seeds.split(":"))
    began, wrong = time.monotonic(), []
    for seed in range(first, last):
        if COMM.bcast(time.monotonic() - began > ARGS.seconds):
            break
        plan = plan_of(seed)
        if ARGS.verbose and RANK == 0:
            print(seed, plan, flush=True)
        faulthandler.dump_traceback_later(ARGS.patience, exit=True)
        try:
            problem = first_difference(seed, plan)
        except Exception:
            print(f"seed {seed} raised on rank {RANK}: {plan}\n{traceback.format_exc()}", flush=True)
            COMM.Abort(1)
            raise
        if problems := [each for each in COMM.allgather(problem) if each]:
            wrong.append(f"seed {seed}: {problems}: {plan}")
        gc.collect()
        if seed == first:
            gc.freeze()  # or each collection would go through all imported modules
    faulthandler.cancel_dump_traceback_later()
    if RANK == 0:
        print(*wrong, f"{len(wrong)} wrong in {time.monotonic() - began:.0f} s; rank 0 made {dict(counts)}", sep="\n")
    sys.exit(bool(wrong))


if __name__ == "__main__":
    main()
