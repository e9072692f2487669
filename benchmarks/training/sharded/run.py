"""Time and memory of ShardedOptimizer beside its peers, all with fused AdamW: python benchmarks/training/sharded/run.py

Time: each contender is a job of its own, with its own heap. They take turns, in a new order in each round, and sleep in
between. A step is the slowest rank's, and each ratio is the median over the rounds, with its 90 % confidence interval.
The first heat, which has most rounds, is against a plain loop in which ranks do not communicate and against torch's DDP
over gloo; the second has the others.
Memory: the growth of all ranks' resident memory, at its highest while training, saving and resuming.
distilgpt2 needs transformers; its weights are random, so nothing is downloaded. Timing takes up to five minutes.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import platform
import random
import shutil
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from math import comb
from operator import truediv
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import TYPE_CHECKING, Any, TextIO

import torch
from torch import Tensor, nn

import hpcdl.torch
from hpcdl.torch import ShardedOptimizer
from hpcdl.torch.memory import keep_freed_memory
from hpcdl.torch.sharded.drop_in.heap import release_freed_memory

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.training.sharded.resident import resident_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

ALONE, OURS, GLOO = "no communication", "ShardedOptimizer", "torch DDP, gloo"
HEATS = (
    (OURS, GLOO, ALONE),
    (OURS, "torch DDP, hpcdl", "hpcdl DDP", "torch ZeRO-1, gloo", "torch ZeRO-1, hpcdl"),
)
ROUNDS = {"transformer": 61, "distilgpt2": 9}
"""Of the first heat. The second has a fifth of them."""
BATCH, LENGTH = 2, 64
WARM_UP = 5
TIMEOUT_S = 600
ADAMW: dict[str, Any] = {"lr": 1e-4, "fused": True}


def network(name: str, *, tiny: bool = False) -> nn.Module:
    """Return a transformer encoder of 19 million parameters, or distilgpt2 with 82 million, or a tiny one like it."""
    torch.manual_seed(0)
    if name == "transformer":
        width = 16 if tiny else 512
        return nn.TransformerEncoder(nn.TransformerEncoderLayer(width, 8, 4 * width, 0.0, batch_first=True), 6)
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes: dict[str, Any] = {"n_embd": 12, "vocab_size": 16, "bos_token_id": 0, "eos_token_id": 0} if tiny else {}
    return GPT2LMHeadModel(GPT2Config(n_layer=6, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, use_cache=False, **sizes))


def batch_for(model: Any, *shape: int) -> Tensor:
    """Return random inputs for a `network`."""
    if isinstance(model, nn.TransformerEncoder):
        return torch.randn(*shape, model.layers[0].linear1.in_features)
    return torch.randint(model.config.vocab_size, shape)


def stepper(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Tensor) -> Callable[[], None]:
    """Return a function that takes one training step."""

    def step() -> None:
        optimizer.zero_grad()
        loss = model(batch)[..., 0].square().mean() if batch.is_floating_point() else model(batch, labels=batch).loss
        loss.backward()
        optimizer.step()

    return step


def contender(name: str, model: nn.Module, comm: MPI.Intracomm) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the wrapped model and its optimiser."""
    import torch.distributed as dist
    from torch.distributed.optim import ZeroRedundancyOptimizer

    from benchmarks.speed.standard.torch_backend import start_process_group

    group = None
    if name.startswith("torch"):
        start_process_group(comm)
        group = dist.new_group(backend="gloo") if name.endswith("gloo") else dist.group.WORLD
        model = nn.parallel.DistributedDataParallel(model, process_group=group, gradient_as_bucket_view=True)
    if name == "hpcdl DDP":
        model = hpcdl.torch.DistributedDataParallel(model, gradient_as_bucket_view=True)
    if "ZeRO" in name:
        return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, group, True, **ADAMW)
    optimizer = torch.optim.AdamW(model.parameters(), **ADAMW)
    return model, ShardedOptimizer(optimizer, model) if name == OURS else optimizer


def step_on_request(comm: MPI.Intracomm, model_name: str, name: str, address: str) -> None:
    """On the ranks: answer each line with a step's seconds, and at the end save the parameters beside the address."""
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(address)
        model = network(model_name)
        torch.manual_seed(comm.rank)
        batch = batch_for(model, BATCH, LENGTH)
        step = stepper(*contender(name, model, comm), batch)
        link.sendall(b"0\n")
        while link.recv(1) == b"\n":
            comm.Barrier()
            began = perf_counter()
            step()
            link.sendall(f"{perf_counter() - began}\n".encode())
        if comm.rank == comm.size - 1:
            torch.save(nn.utils.parameters_to_vector(model.parameters()).detach(), f"{address}.pt")
        link.sendall(b"0\n")
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def step_times(
    ranks: int, model: str, names: Sequence[str], rounds: int, flags: Sequence[str]
) -> dict[str, list[float]]:
    """Return each contender's seconds by round, after checking the first one's parameters against the second's."""
    from hpcdl.testing.launch import Job

    def asked(name: str, request: str) -> list[Any]:
        for link in links[name]:
            link.write(request)
            link.flush()
        if not all(answers := [link.readline() for link in links[name]]):
            raise SystemExit(f"{name} has failed on {model}")
        return [*map(json.loads, answers)]

    links: dict[str, list[TextIO]] = {name: [] for name in names}
    times: dict[str, list[float]] = {name: [] for name in names}
    with ExitStack() as stack:
        folder, jobs = stack.enter_context(tempfile.TemporaryDirectory()), []
        for number, name in enumerate(names):
            server, address = stack.enter_context(socket.socket(socket.AF_UNIX)), f"{folder}/{number}"
            server.bind(address)
            server.listen(ranks)
            server.settimeout(TIMEOUT_S)
            words = "--measure", model, "--contender", name, "--address", address, *flags
            jobs.append(stack.enter_context(Job(ranks, __file__, *words)))
            for _ in range(ranks):
                link = stack.enter_context(server.accept()[0])
                link.settimeout(TIMEOUT_S)
                links[name].append(stack.enter_context(link.makefile("rw")))
            asked(name, "")
        for number in range(WARM_UP + rounds):
            for name in random.Random(number).sample(names, len(names)):
                times[name].append(max(asked(name, "\n")))
        for name, job in zip(names, jobs, strict=True):
            asked(name, ".")
            job.process.wait(TIMEOUT_S)
        ours, theirs = (torch.load(f"{folder}/{number}.pt") for number in (0, 1))
    # A sum of two has no order, so on two ranks not even a step of Adam, which is 1e-4, may differ.
    if ranks == 2 and not torch.allclose(ours, theirs, rtol=0, atol=2e-5):
        raise SystemExit(f"the parameters of {names[0]} differ from those of {names[1]}")
    return {name: each[WARM_UP:] for name, each in times.items()}


def peak_bytes(comm: MPI.Intracomm, work: Callable[[], object]) -> int:
    """Return the peak resident memory of all ranks while they do the work, sampled by a thread of rank 0."""
    processes, is_done, samples = comm.allgather(os.getpid()), threading.Event(), [0]

    def sample() -> None:
        while comm.rank == 0 and not is_done.wait(0.02):
            samples.append(resident_bytes(processes))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        work()
        comm.Barrier()
    finally:
        is_done.set()
        sampler.join()
    return int(comm.bcast(max(*samples, resident_bytes(processes))))


def bytes_per_parameter(comm: MPI.Intracomm, folder: Path, name: str = "transformer") -> dict[str, float]:
    """Return the node's memory while training, saving and resuming, above that with a tiny model.

    "in use" leaves out the heap's free pages, whose number varies from run to run. A single rank runs the plain loop,
    for comparison.
    """

    def begun(tiny: bool) -> tuple[dict[str, Any], Callable[[], None]]:
        model = network(name, tiny=tiny)
        plain = torch.optim.AdamW(model.parameters(), **ADAMW)
        optimizer = ShardedOptimizer(plain, model, comm=comm) if comm.size > 1 else plain
        return {"model": model, "optimizer": optimizer, "comm": comm}, stepper(model, optimizer, batch_for(model, 1, 4))

    def in_use() -> int:
        release_freed_memory()
        comm.Barrier()
        return peak_bytes(comm, lambda: None)

    def peaks(tiny: bool) -> dict[str, int]:
        (parts, step), saved = begun(tiny), folder / ("tiny" if tiny else name)
        found = {"training": peak_bytes(comm, lambda: [step() for _ in range(3)])}
        found["between steps"] = peak_bytes(comm, lambda: None)
        found["saving"] = peak_bytes(comm, lambda: hpcdl.torch.save_checkpoint(saved, **parts))
        first_use = in_use()
        parts.clear()
        step = print  # drops the last reference to the model
        gc.collect()
        release_freed_memory()
        parts, step = begun(tiny)
        found["loading"] = peak_bytes(comm, lambda: hpcdl.torch.load_checkpoint(saved, **parts))
        found["next step"] = peak_bytes(comm, step)
        found["in use"] = max(first_use, in_use())
        return found | {"parameters": sum(each.numel() for each in parts["model"].parameters())}

    nn.TransformerEncoderLayer(512, 8)(torch.randn(4, 1, 512)).sum().backward()  # BLAS keeps buffers for these sizes
    idle, busy = peaks(tiny=True)["next step"], peaks(tiny=False)
    count = busy.pop("parameters")
    return {what: (peak - idle) / count for what, peak in busy.items()}


def measure(options: argparse.Namespace) -> None:
    """On the ranks: be a contender, or else print a model's memory as a line of JSON."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    torch.set_num_threads(1)
    if options.contender:
        if options.keep_freed_memory:
            keep_freed_memory()
        step_on_request(comm, options.measure, options.contender, options.address)
        return
    folder = Path(comm.bcast(tempfile.mkdtemp(prefix="hpcdl-bench-") if comm.rank == 0 else None))
    try:
        result = bytes_per_parameter(comm, folder, options.measure)
    finally:
        if comm.rank == 0:
            shutil.rmtree(folder)
    if comm.rank == 0:
        print(json.dumps(result))


def memory_of(ranks: int, model: str) -> Any:
    """Return the `bytes_per_parameter` of so many new ranks."""
    from hpcdl.testing import run_ranks

    run = run_ranks(ranks, __file__, "--measure", model, timeout_s=TIMEOUT_S)
    if run.returncode:
        raise SystemExit(f"measuring {model} on {ranks} ranks failed:\n{run.stderr}")
    return json.loads(run.stdout.splitlines()[-1])


def median_interval(values: Sequence[float]) -> str:
    """Return the order statistics that enclose the median with 90 % confidence, or "" if there are too few values."""
    ordered, count = sorted(values), len(values)
    outside = [each for each in range(count) if sum(comb(count, k) for k in range(each + 1)) <= 0.05 * 2**count]
    return f"{ordered[outside[-1]]:.3f} to {ordered[-1 - outside[-1]]:.3f}" if outside else ""


def print_times(name: str, heats: list[dict[str, list[float]]]) -> None:
    """Print a table of one model's steps."""
    print(f"\n{name}, batch {BATCH} x {LENGTH} a rank, after {WARM_UP} warm-up steps\n")
    print("| heat | rounds | contender | best ms | median ms | ShardedOptimizer / it | interval |\n" + "|---" * 7 + "|")
    for number, heat in enumerate(heats, 1):
        for each, times in heat.items():
            ratios = [*map(truediv, heat[OURS], times)]
            spent = f"{min(times) * 1e3:.1f} | {median(times) * 1e3:.1f}"
            compared = "|" if each == OURS else f"{median(ratios):.3f} | {median_interval(ratios)}"
            print(f"| {number} | {len(times)} | {each} | {spent} | {compared} |", flush=True)


def main(argv: Sequence[str] | None = None) -> None:
    """Start the ranks for each measurement, and print tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="*", choices=[*ROUNDS], default=[*ROUNDS], help="to time (both)")
    parser.add_argument("--ranks", type=int, default=2, help="for the timing, a core each (%(default)s)")
    parser.add_argument("--rounds", type=int, help=f"steps of each in the first heat (by model: {ROUNDS})")
    parser.add_argument("--heats", type=int, choices=[1, 2], default=2, help="1 runs only the first (%(default)s)")
    parser.add_argument("--memory-models", nargs="*", choices=[*ROUNDS], default=[*ROUNDS], help="for memory (both)")
    parser.add_argument("--memory-ranks", nargs="*", type=int, default=[1, 2, 4, 8], help="for memory (1 2 4 8)")
    parser.add_argument("--keep-freed-memory", action="store_true", help="time with malloc as hpcdl train sets it")
    parser.add_argument("--measure", choices=[*ROUNDS], help=argparse.SUPPRESS)
    parser.add_argument("--contender", help=argparse.SUPPRESS)
    parser.add_argument("--address", help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.measure:
        measure(options)
        return
    machine = f"{platform.system()} on {platform.machine()}"
    print(f"{machine}, {os.cpu_count()} cores, torch {torch.__version__}, hpcdl {hpcdl.__version__}")
    for name in options.models:
        rounds, flags = options.rounds or ROUNDS[name], ["--keep-freed-memory"] * options.keep_freed_memory
        counts = zip(HEATS[: options.heats], (rounds, -(-rounds // 5)), strict=False)
        heats = [step_times(options.ranks, name, heat, count, flags) for heat, count in counts]
        print_times(f"{name} on {options.ranks} ranks", heats)
    for name in options.memory_models if options.memory_ranks else ():
        print(f"\nbytes a parameter on one node, {name}\n")
        print("| ranks | DDP: 16 p | 4 p + 12 | training | between steps | saving | loading | next step |")
        print("|---" * 8 + "|")
        for ranks in options.memory_ranks:
            found = " | ".join(f"{each:.1f}" for what, each in memory_of(ranks, name).items() if what != "in use")
            label = ranks if ranks > 1 else "a plain loop"
            print(f"| {label} | {16 * ranks} | {4 * ranks + 12} | {found} |", flush=True)


if __name__ == "__main__":
    main()
