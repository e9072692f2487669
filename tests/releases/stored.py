"""Store data with a release (`stored.py write`) and load it with the checkout (`stored.py read`), on 2 ranks.

Under the release each case first writes its files into the working directory. Under both versions it then loads them,
continues the work and returns numbers, which must agree.
"""

import io
import json
import os
import shutil
import struct
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import nn

import hpcdl
import hpcdl.torch as ht
from hpcdl import compress, settings, sgd
from hpcdl.cli.main import parse

comm, ACT = MPI.COMM_WORLD, sys.argv[-1]
WRITES = ACT == "write"


def network(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))


def steps(
    model: nn.Module, optimizer: torch.optim.Optimizer, after: Callable[[], object] = lambda: None
) -> list[torch.Tensor]:
    for step in range(3):
        optimizer.zero_grad()
        model(
            torch.randn(8, 16, generator=torch.Generator().manual_seed(9 * step + comm.rank))
        ).square().mean().backward()
        optimizer.step()
        after()
    return [(each.to_local() if hasattr(each, "to_local") else each).detach().clone() for each in model.parameters()]


def plain(folder: str, kind: type = torch.optim.AdamW, per_rank: bool = True) -> object:
    for seed in (0, 1)[not WRITES :]:
        model = ht.DistributedDataParallel(network(seed))
        optimizer = kind(model.parameters(), lr=0.01)
        scheduler = ht.GradualWarmup(torch.optim.lr_scheduler.StepLR(optimizer, 2), 4)
        parts = {
            "model": model,
            "optimizer": optimizer,
            "scheduler": scheduler,
            "scaler": ht.GradScaler(init_scale=8.0 + seed),
        }
        if seed == 0:
            steps(model, optimizer, scheduler.step)
            torch.manual_seed(70 + comm.rank)
            ht.save_checkpoint(folder, step=3, sampler={"at": comm.rank}, extra=[torch.rand(2)], **parts)
    got = ht.load_checkpoint(folder, per_rank=per_rank, **parts)
    return got[:3], torch.rand(2), parts["scaler"].get_scale(), steps(model, optimizer, scheduler.step)


def with_state(folder: str, make: Callable[[nn.Module], tuple[nn.Module, Any]]) -> object:
    """Resume an object whose own state is saved as `extra`."""
    for seed in (0, 1)[not WRITES :]:
        model, keeper = make(network(seed))
        optimizer, after = torch.optim.SGD(model.parameters(), lr=0.1), getattr(keeper, "step", lambda: None)
        if seed == 0:
            steps(model, optimizer, after)
            ht.save_checkpoint(folder, model=model, optimizer=optimizer, extra=keeper.state_dict())
    keeper.load_state_dict(ht.load_checkpoint(folder, model=model, optimizer=optimizer).extra)
    return steps(model, optimizer, after)


def averaged(kind: str, model: nn.Module) -> tuple[nn.Module, Any]:
    return model, getattr(sgd, kind)(model, every=2)


def compressed(method: str, model: nn.Module) -> tuple[nn.Module, Any]:
    model = ht.DistributedDataParallel(model, overlap=False)
    return model, compress.Compression(model, compress.make(method))


def sharded(folder: str) -> object:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("hpcdl")
    try:
        for seed in (0, 1)[not WRITES :]:
            model = fully_shard(network(seed))
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
            if seed == 0:
                steps(model, optimizer)
                ht.save_checkpoint(folder, model=model, optimizer=optimizer)
                true = steps(model, optimizer)
        ht.load_checkpoint(folder, model=model, optimizer=optimizer)
        got = steps(model, optimizer)
        assert not WRITES or all(map(torch.equal, got, true)), "it does not get its own shards back"
        return got
    finally:
        comm.Barrier()
        dist.destroy_process_group()


def command(line: str) -> str:
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as said:
        arguments = parse(line.split())
        status = arguments.run(arguments)
    if comm.allreduce(status):
        raise RuntimeError(comm.bcast(f"status {status}: {said.getvalue().rpartition('hpcdl: ')[2]}"))
    return comm.bcast(out.getvalue())


def train(folder: str, options: str) -> object:
    task = "text --data words.txt --block-size 8" if options == "text" else f"--data idx {options}"
    line = f"train {task} --batch-size 32"
    if WRITES:
        command(f"{line} --epochs 1 --checkpoint {folder}")
    copy = Path(f"{folder}-{ACT}")
    if comm.rank == 0:
        shutil.copytree(folder, copy)
    comm.Barrier()
    command(f"{line} --epochs 2 --checkpoint {copy} --resume --log-dir {copy}/log")
    comm.Barrier()
    began = json.loads((copy / "log/log.jsonl").read_text().splitlines()[0])["step"]
    if "server" in options or "backup" in options:  # their parameters depend on timing
        return began
    return began, list(torch.load(max(copy.glob("checkpoint-*")) / "model.pt")["model"].values())


def table(folder: str) -> object:
    file = Path(f"{folder}.json")
    if WRITES:
        command(f"tune --max 1KiB --time 1s --output {file}")
    before, settings.TUNING = settings.TUNING, str(file)
    try:
        other = comm.Dup()
        said = str(hpcdl.explain(8, other))
        assert file.name in said, said
        return list(hpcdl.choose(8, other).encode())
    finally:
        settings.TUNING = before


def trace(_: str) -> object:
    found = json.loads(command("trace summary trace.json --json"))
    return len(found["ranks"]), len(found["collectives"])


def log(folder: str) -> None:
    if WRITES:
        command(f"train --data idx --epochs 2 --log-dir {folder}")
    else:
        said = command(f"curves {folder}")
        assert said.count("epoch 2") == 3, said


CASES = {
    "save_checkpoint": plain,
    "save_checkpoint LARS": partial(plain, kind=ht.LARS),
    "save_checkpoint per_rank=False": partial(plain, per_rank=False),
    **{
        f"state {k}": partial(with_state, make=partial(averaged, k)) for k in ("LocalSGD", "Gossip", "ElasticAveraging")
    },
    **{
        f"state Compression {k}": partial(with_state, make=partial(compressed, k))
        for k in ("topk", "dgc", "powersgd", "qsgd")
    },
    "fully_shard": sharded,
    "tuning table": table,
    "trace": trace,
    "log": log,
}
for options in (
    "--model mlp",
    "--model cnn --optimizer adam",
    "text",
    "--compress topk",
    "--same-result",
    "--mode local",
    "--mode elastic",
    "--mode gossip",
    "--mode federated --clients 4",
    "--mode parameter-server",
    "--mode backup-workers --backups 0",
    "--mode pipeline",
):
    CASES[f"train {options}"] = partial(train, options=options)


def write_datasets() -> None:
    Path("words.txt").write_text("the ranks add up what each has found\n" * 20)
    Path("idx").mkdir()
    for part in ("train", "t10k"):
        pixels = np.random.RandomState(0).bytes(96 * 16)
        Path(f"idx/{part}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, 96, 4, 4) + pixels)
        Path(f"idx/{part}-labels-idx1-ubyte").write_bytes(
            struct.pack(">2I", 0x801, 96) + bytes(n % 10 for n in range(96))
        )


def main() -> None:
    """Run all cases, and write each one's error, or null, to write.json or read.json."""
    assert hpcdl.__file__.startswith(os.environ["PYTHONPATH"].split(os.pathsep)[0]), hpcdl.__file__
    if WRITES and comm.rank == 0:
        write_datasets()
    comm.Barrier()
    problems = {}
    for number, (name, case) in enumerate(CASES.items()):
        file, problem = f"expected-{number}-{comm.rank}.pt", None
        try:
            got = case(f"case-{number}")
            if WRITES:
                torch.save(got, file)
            else:  # another version may add float32 in another order
                torch.testing.assert_close(got, torch.load(file), rtol=1e-4, atol=1e-5)
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
        problems[name] = next(filter(None, comm.allgather(problem)), None)
    if comm.rank == 0:
        Path(f"{ACT}.json").write_text(json.dumps(problems))


if __name__ == "__main__":
    main()
