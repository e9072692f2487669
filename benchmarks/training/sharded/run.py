"""A node's memory under a ShardedOptimizer with fused AdamW, beside the manual's formula: make bench NAME=sharded

It prints the growth of all ranks' resident memory, at its highest while training, saving and resuming. A shared page
counts once, from its first use, so "loading" omits the reserved gradient buffers.
distilgpt2 needs transformers; its weights are random, so nothing is downloaded.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import platform
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

import hpcdl.torch
from hpcdl.torch import ShardedOptimizer
from hpcdl.torch.sharded.drop_in.heap import release_freed_memory

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.training.sharded.resident import resident_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

MODELS = ("transformer", "distilgpt2")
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


def measure(model: str) -> None:
    """On the ranks: print a model's memory as a line of JSON."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    torch.set_num_threads(1)
    folder = Path(comm.bcast(tempfile.mkdtemp(prefix="hpcdl-bench-") if comm.rank == 0 else None))
    try:
        result = bytes_per_parameter(comm, folder, model)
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


def main(argv: Sequence[str] | None = None) -> None:
    """Start the ranks for each measurement, and print tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS, help="(both)")
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 2, 4, 8], help="(1 2 4 8)")
    parser.add_argument("--measure", choices=MODELS, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.measure:
        measure(options.measure)
        return
    machine = f"{platform.system()} on {platform.machine()}"
    print(f"{machine}, {os.cpu_count()} cores, torch {torch.__version__}, hpcdl {hpcdl.__version__}")
    for name in options.models:
        print(f"\nbytes a parameter on one node, {name}\n")
        print("| ranks | DDP: 16 p | 4 p + 12 | training | between steps | saving | loading | next step |")
        print("|---" * 8 + "|")
        for ranks in options.ranks:
            found = " | ".join(f"{each:.1f}" for what, each in memory_of(ranks, name).items() if what != "in use")
            label = ranks if ranks > 1 else "a plain loop"
            print(f"| {label} | {16 * ranks} | {4 * ranks + 12} | {found} |", flush=True)


if __name__ == "__main__":
    main()
