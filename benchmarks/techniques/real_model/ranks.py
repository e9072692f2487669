"""One run of run.py, on all ranks: ranks.py JOB.json RESULT.json"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import hpcdl
from hpcdl.tasks import finetune, text
from hpcdl.train import Callback, Task, fit
from hpcdl.train.config.flat import from_options
from hpcdl.utils.textfiles import read_text

comm = MPI.COMM_WORLD


class FreshEpochs(Dataset[Tensor]):
    """One pass over the blocks, cut into epochs: DGC counts its warm-up in epochs, and no block is to come twice."""

    def __init__(self, blocks: list[Tensor], epochs: int) -> None:
        self.blocks, self.length, self.epoch = blocks, len(blocks) // epochs, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> Tensor:
        return self.blocks[self.epoch * self.length + index]


class Meter(Callback):
    """Notes the bytes that this rank's collectives have sent by the end of each step, and of the run."""

    def __init__(self) -> None:
        self.sent: list[int] = []

    def on_start(self, run: Any) -> None:
        self._before = hpcdl.sent_bytes()

    def on_step(self, run: Any, result: Any) -> None:
        self.sent.append(hpcdl.sent_bytes() - self._before)

    def on_end(self, run: Any, result: Any) -> None:
        self.on_step(run, result)

    def on_log(self, run: Any, figures: Any) -> None:
        if run.is_main:
            print(f"    step {run.progress.step}: training loss {figures['loss']:.3f}", flush=True)


def split(size: dict[str, Any], seed: int) -> tuple[list[Tensor], list[Tensor]]:
    """Return the training blocks and the held-out ones. Both are the same for all seeds, which only set the order."""
    whole = text.bible() if size["data"] == "bible" else read_text(Path(size["data"]))
    (tokens,) = finetune.tokenize([whole], size["model"])
    blocks = tokens.unfold(0, size["block_size"], size["block_size"])
    needed = size["held_out"] + size["steps"] * size["batch_size"]
    if len(blocks) < needed:
        raise ValueError(
            f"{size['data']} has {len(blocks)} blocks of {size['block_size']} tokens, but {needed} are needed"
        )
    chosen = np.random.default_rng(0).permutation(len(blocks))[:needed]
    held_out, trained = chosen[: size["held_out"]], np.random.default_rng(seed).permutation(chosen[size["held_out"] :])
    return [*blocks[trained]], [*blocks[held_out]]


@torch.no_grad()
def loss_on(blocks: list[Tensor], model: nn.Module) -> float:
    """Return the mean loss of a token (a collective call)."""
    model.eval()
    mine = sum(float(finetune.loss(model, finetune.pad([each]))) for each in blocks[comm.rank :: comm.size])
    return float(comm.allreduce(mine)) / len(blocks)


def measure(size: dict[str, Any], options: dict[str, Any] | None) -> dict[str, Any]:
    """Train with the options of hpcdl train, or without any only evaluate the pretrained model."""
    trained, held_out = split(size, (options or {}).get("seed", 0))
    meter = Meter()
    if options is None:
        model = finetune.model(size["model"])
    else:
        options = {"epochs": 1, "batch_size": size["batch_size"], "device": "cpu", "threads": 1} | options
        loader = DataLoader(FreshEpochs(trained, options["epochs"]), size["batch_size"], collate_fn=finetune.pad)
        task = Task(
            "finetune",
            lambda: finetune.model(size["model"]),
            loader,
            None,
            loss=finetune.loss,
            optimizer=finetune.optimizer,
        )
        result = fit(task, from_options(options), callbacks=[meter], check=False)
        if result.status:
            return {"problem": result.problem}
        model = result.model
    return {
        "loss": round(loss_on(held_out, model), 5),
        "parameters": sum(each.numel() for each in model.parameters()),
        "sent": (comm.allreduce(np.array(meter.sent, np.int64)) // comm.size).tolist(),
    }


def main() -> None:
    """Run the job, and write its result."""
    torch.set_num_threads(1)
    found = measure(**json.loads(Path(sys.argv[1]).read_text()))
    found["core_seconds"] = round(comm.allreduce(time.process_time()))
    if comm.rank == 0:
        Path(sys.argv[2]).write_text(json.dumps(found))


if __name__ == "__main__":
    main()
