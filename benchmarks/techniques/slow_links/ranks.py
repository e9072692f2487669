"""The ranks of run.py: ranks.py JOBS.json RESULTS.json"""

from __future__ import annotations

import copy
import json
import sys
from operator import itemgetter
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.functional import cross_entropy

import hpcdl
from hpcdl.compress import make
from hpcdl.launch import master
from hpcdl.sgd import DiLoCo, Pace
from hpcdl.tasks import text
from hpcdl.train import Callback, Run, Task
from hpcdl.train.config.flat import from_options

CHARACTERS, POINTS = 63, 100
"""The vocabulary of the large model, and the points of a whole loss curve."""
comm = MPI.COMM_WORLD


def loss_of(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the mean loss of the next character."""
    return cross_entropy(model(x).flatten(0, 1), y.flatten())


def share(options: dict[str, Any], model: list[int], steps: int, step_s: float, settles: bool) -> dict[str, float]:
    """Train with hpcdl.sgd.DiLoCo on random tokens, with forward, backward and AdamW padded to step_s together."""
    torch.manual_seed(0)
    network = text.transformer(CHARACTERS, *model)
    optimizer = torch.optim.AdamW(network.parameters(), 1e-3, fused=True)
    own = {name: value for name, value in options.items() if not name.startswith("compress")}
    if "compress" in options:
        method = {name.removeprefix("compress_"): value for name, value in options.items() if "compress_" in name}
        own["compress"] = make(options["compress"], **method)
    torch.manual_seed(comm.rank)

    def inner_step() -> None:
        tokens = torch.randint(CHARACTERS, (1, model[0] + 1))
        optimizer.zero_grad()
        loss_of(network, tokens[:, :-1], tokens[:, 1:]).backward()
        optimizer.step()

    diloco = DiLoCo(network, comm, **own)
    inner_step()  # which allocates AdamW's state
    hpcdl.barrier(comm)
    began, sent = perf_counter(), hpcdl.sent_bytes()
    for _ in range(steps):
        end = perf_counter() + step_s
        inner_step()
        sleep(max(0.0, end - perf_counter()))
        diloco.step()
    found = {"seconds": comm.allreduce(perf_counter() - began, MPI.MAX)}
    _ = diloco.outer_parameters  # waits for the last exchange
    found |= {"bytes": hpcdl.sent_bytes() - sent, "parameters": sum(each.numel() for each in network.parameters())}
    if settles:
        hpcdl.barrier(comm)
        began = perf_counter()
        diloco.settle()
        found["settle_s"] = comm.allreduce(perf_counter() - began, MPI.MAX)
    return found


class Curve(Callback):
    """Copies of the model with their times, to be evaluated when the clock has stopped."""

    def __init__(self, steps: int, limit_s: float | None) -> None:
        self.steps, self.limit_s = steps, limit_s
        self.points: list[tuple[int, float, dict[str, Tensor]]] = []

    def on_start(self, run: Run | None) -> None:
        """Start the clock."""
        hpcdl.barrier(comm)
        self.began = perf_counter()

    def on_step(self, run: Run, result: object) -> None:
        """Note rank 0's own model, and after the last step the one that stands for all ranks."""
        if run.progress.step == self.steps:
            with run.strategy.consensus():
                self.note(self.steps, run.model)
        elif self.is_over(run.progress.step, run.model):
            run.stop("the time limit")

    def is_over(self, step: int, model: nn.Module) -> bool:
        """Note the model if a point is due. Return whether the time is over, alike on all ranks."""
        if step % max(1, self.steps // POINTS):
            return False
        self.note(step, model)
        return self.limit_s is not None and comm.bcast(self.points[-1][1] > self.limit_s)

    def note(self, step: int, model: nn.Module) -> None:
        """Add a point."""
        self.points.append((step, perf_counter() - self.began, copy.deepcopy(model.state_dict())))

    @torch.no_grad()
    def evaluated(self, model: nn.Module, held_out: tuple[Tensor, Tensor], only_last: bool) -> list[list[float]]:
        """Return rank 0's points as step, seconds and loss on all held-out text."""
        x, y = (each[comm.rank :: comm.size] for each in held_out)
        rows = []
        # About 20 points, and all of the last tenth, where the loss is reached.
        some = self.points[:: 1 + len(self.points) // 20] + self.points[-len(self.points) // 10 :]
        some = (
            self.points[-1:] if only_last else sorted({point[0]: point for point in some}.values(), key=itemgetter(0))
        )
        for step, seconds, state in comm.bcast(some):
            model.load_state_dict(state)
            rows.append([step, round(seconds, 2)])
            total = sum(float(loss_of(model, *part)) * len(part[0]) for part in zip(x.split(256), y.split(256)))  # noqa: B905
            rows[-1].append(round(comm.allreduce(total) / len(held_out[0]), 5))
        return rows


def train(options: dict[str, Any], model: list[int], data: str, limit_s: float | None = None) -> dict[str, Any]:
    """Train on text, by hpcdl's trainer or, given the option `powersgd`, by torch's DDP over gloo."""
    (trained, held_out), characters = text.data(data, model[0]), len(text.load(data, None)[0])
    curve = Curve(options["max_steps"], limit_s)
    if "powersgd" in options:
        torch.manual_seed(options["seed"])
        network = text.transformer(characters, *model)
        with_powersgd(network, trained, options, curve)
    else:
        few = held_out[0][:8], held_out[1][:8]
        task = Task("text", lambda: text.transformer(characters, *model), trained, few, optimizer=text.optimizer)
        run = Run(task, from_options(options), comm, callbacks=[curve])
        network = run.fit(check=False).model
    points = curve.evaluated(network, held_out, only_last="step_time" not in options)
    return {"points": points, "parameters": sum(each.numel() for each in network.parameters())}


def with_powersgd(network: nn.Module, trained: tuple[Tensor, Tensor], options: dict[str, Any], curve: Curve) -> None:
    """The same model, optimiser, schedule and batch size in a plain loop, compressed from the third step on."""
    if not dist.is_initialized():
        dist.init_process_group("gloo", "tcp://" + ":".join(master(comm)), rank=comm.rank, world_size=comm.size)
    steps, warmup, batch = options["max_steps"], options["warmup_steps"], options["batch_size"]
    Pace(options["step_time"]).hold(network, comm.rank)
    ddp = nn.parallel.DistributedDataParallel(network)
    state = powerSGD_hook.PowerSGDState(None, options["powersgd"], start_powerSGD_iter=2)
    ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = text.optimizer(network.parameters())
    order = torch.cat([torch.randperm(len(trained[0])) for _ in range(1 + steps * batch // len(trained[0]))])
    curve.on_start(None)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = options["lr"] * min(step / warmup, (steps - step) / (steps - warmup))
        mine = order[step * batch : (step + 1) * batch][comm.rank :: comm.size]
        optimizer.zero_grad()
        loss_of(ddp, trained[0][mine], trained[1][mine]).backward()
        optimizer.step()
        if step + 1 == steps:
            curve.note(steps, network)
        elif curve.is_over(step + 1, network):
            break


def main() -> None:
    """Run the jobs of one link, and write their results by their names."""
    torch.set_num_threads(1)
    results = {}
    for name, job in json.loads(Path(sys.argv[1]).read_text()).items():
        results[name] = found = (share if "step_s" in job else train)(**job)
        if comm.rank == 0:
            print(f"  {name}: {found['points'][-1] if 'points' in found else found}", flush=True)
    if comm.rank == 0:
        Path(sys.argv[2]).write_text(json.dumps(results))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
