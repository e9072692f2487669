"""What exact sums cost, and how accurate they are: mpiexec -n 2 python benchmarks/techniques/same_result/exact_steps.py

Steps with gradients summed in fixed point and as floats, by turns: of a network of ten million parameters under SGD, or
with --model distilbert/distilgpt2 of a Hugging Face language model under AdamW, on padded lines of this project's docs.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from time import perf_counter, process_time
from typing import Any, NamedTuple

import torch
from mpi4py import MPI
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import hpcdl
from hpcdl.torch import DistributedDataParallel, ExactGradients
from hpcdl.torch.memory import keep_freed_memory

WIDTH, TOKENS = 2048, 64
COMM = MPI.COMM_WORLD


class Workload(NamedTuple):
    """A model, and how it is trained."""

    model: nn.Module
    optimizer: Callable[[Iterable[Tensor]], torch.optim.Optimizer]
    micro_batch: Callable[[int], Any]
    loss: Callable[[nn.Module, Any], Tensor]


def main() -> None:
    """Time both sums, for one and for several micro-batches a rank, or compare their results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", metavar="NAME", help="a causal language model (needs transformers)")
    parser.add_argument("--steps", type=int, metavar="N", help="of each kind (40; 8 with --model)")
    parser.add_argument("--samples", type=int, metavar="N", help="of a micro-batch (32; 2 with --model)")
    parser.add_argument("--accuracy", action="store_true", help="compare gradients and Adam's updates, not times")
    parser.add_argument("--cpu-time", action="store_true", help="time by the process's CPU time, on a busy machine")
    parser.add_argument("--plain-malloc", action="store_true", help="do not keep freed memory, as hpcdl train does")
    given = parser.parse_args()
    if not given.plain_malloc:
        keep_freed_memory()
    torch.set_num_threads(1)
    samples, steps = given.samples or (2 if given.model else 32), given.steps or (8 if given.model else 40)
    work = language_model(given.model, samples) if given.model else perceptron(samples)
    count = sum(each.numel() for each in work.model.parameters())
    say(f"{COMM.size} ranks, {count / 1e6:.1f} million parameters, {samples} samples a micro-batch")
    if given.accuracy:
        compare(work, steps)
    else:
        for each in (1, 4):
            time_both(work, each, steps, process_time if given.cpu_time else perf_counter)


def say(line: str) -> None:
    """Print on rank 0."""
    if COMM.rank == 0:
        print(line, flush=True)


def perceptron(samples: int) -> Workload:
    """Return a network whose step is cheap for its size, so that the sums weigh most."""
    torch.manual_seed(0)
    layers = [nn.Linear(784, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU()]
    return Workload(
        nn.Sequential(*layers, nn.Linear(WIDTH, 10)),
        partial(torch.optim.SGD, lr=0.01, momentum=0.9),
        lambda _: (torch.randn(samples, 784), torch.randint(10, (samples,))),
        lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
    )


def language_model(name: str, samples: int) -> Workload:
    """Return a pretrained model without dropout. Each micro-batch has other lines, and so other rare tokens."""
    transformers = import_module("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.eos_token
    pages = sorted((Path(__file__).parents[3] / "docs").rglob("*.md"))
    lines = [line for page in pages for line in page.read_text().splitlines() if len(line) > 80]

    def micro_batch(number: int) -> Any:
        some = [lines[(number * samples + n) * 37 % len(lines)] for n in range(samples)]
        batch = tokenizer(some, padding="max_length", truncation=True, max_length=TOKENS, return_tensors="pt")
        return {**batch, "labels": batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)}

    model = transformers.AutoModelForCausalLM.from_pretrained(name).eval()
    return Workload(model, partial(torch.optim.AdamW, lr=5e-5), micro_batch, lambda model, batch: model(**batch).loss)


def time_both(work: Workload, each: int, steps: int, clock: Callable[[], float]) -> None:
    """Print the median step of both kinds, with `each` micro-batches a rank."""
    parts = [work.micro_batch(number) for number in range(each * COMM.size)]
    kinds = [plain(work, parts[COMM.rank :: COMM.size], len(parts)), exact(work, parts)]
    times: list[list[float]] = [[], []]
    for _ in range(steps):
        for step, taken in zip(kinds, times, strict=True):
            hpcdl.barrier()
            began = clock()
            step()
            hpcdl.barrier()
            taken.append(clock() - began)
    floats, fixed = (median(taken[min(3, steps - 1) :]) for taken in times)
    say(f"{each} a rank: {1e3 * floats:.1f} ms with floats, {1e3 * fixed:.1f} ms exactly, {fixed / floats:.2f} times")


def plain(work: Workload, mine: list[Any], parts: int) -> Callable[[], None]:
    """Return a step whose gradients are summed as floats."""
    model = DistributedDataParallel(deepcopy(work.model), average=False)
    optimizer = work.optimizer(model.parameters())

    def step() -> None:
        optimizer.zero_grad()
        for number, batch in enumerate(mine, 1):
            with nullcontext() if number == len(mine) else model.no_sync():
                (work.loss(model, batch) / parts).backward()
        optimizer.step()

    return step


def exact(work: Workload, parts: list[Any]) -> Callable[[], None]:
    """Return a step whose gradients are summed in fixed point."""
    model = deepcopy(work.model)
    gradients, optimizer = ExactGradients(model), work.optimizer(model.parameters())

    def step() -> None:
        for batch in gradients.parts(parts):
            (work.loss(model, batch) / len(parts)).backward()
        optimizer.step()

    return step


def compare(work: Workload, steps: int, parts: int = 4) -> None:
    """Train with exact sums, and print each step's worst tensors against autograd's own sum at the same weights."""
    model = work.model
    gradients, optimizer = ExactGradients(model), work.optimizer(model.parameters())
    moments = [{name: torch.zeros(2, *each.shape) for name, each in model.named_parameters()} for _ in range(2)]
    for step in range(1, steps + 1):
        batches, passes = [work.micro_batch(step * parts + number) for number in range(parts)], 0
        model.zero_grad()
        for batch in batches:
            (work.loss(model, batch) / parts).backward()
        true = {name: each.grad for name, each in model.named_parameters()}
        for batch in gradients.parts(batches):
            (work.loss(model, batch) / parts).backward()
            passes += 1
        errors, cosines = [], []
        for name, each in model.named_parameters():
            ours, theirs = each.grad, true[name]
            assert ours is not None and theirs is not None
            errors.append((float((ours - theirs).norm() / theirs.norm()), name))
            a, b = adam(moments[0][name], ours, step), adam(moments[1][name], theirs, step)
            cosines.append((float(a @ b / (a.norm() * b.norm())), name))
        optimizer.step()
        say(
            f"step {step}, {COMM.allreduce(passes)} passes: relative error {max(errors)[0]:.1e} ({max(errors)[1]}), "
            f"cosine of Adam's update {min(cosines)[0]:.6f} ({min(cosines)[1]})"
        )


def adam(moments: Tensor, gradient: Tensor, step: int) -> Tensor:
    """Update Adam's two moments, and return its update as a float64 vector."""
    moments[0].lerp_(gradient, 0.1)
    moments[1].lerp_(gradient.square(), 0.001)
    update: Tensor = moments[0] / (1 - 0.9**step) / ((moments[1] / (1 - 0.999**step)).sqrt() + 1e-8)
    return update.flatten().double()


if __name__ == "__main__":
    main()
