"""The ranks of the study of checkpoints: python ranks.py FOLDER ROUNDS STEPS."""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import torch
from mpi4py import MPI

from hpcdl.tasks import finetune
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit

KINDS = ("none", "blocking", "background")


def train(name: str, lora: int, steps: int, callbacks: list[Callback], **options: Any) -> Any:
    """Train on random tokens, a short sample for each rank and step."""
    tokens = torch.randint(1000, (2 * steps, 16), generator=torch.Generator().manual_seed(0))
    task = Task(name, partial(finetune.model, name, lora), {"input_ids": tokens, "labels": tokens}, None)
    config = TrainConfig(device="cpu", batch_size=2, recipe=Recipe(max_steps=steps, lr=1e-5), **options)
    result = fit(task, config, callbacks=callbacks)
    return result.model


def bytes_written(folder: Path) -> dict[str, int]:
    """Return the bytes of a LoRA run's first checkpoint, of a further one, and of the adapter with AdamW's moments."""
    model = train("HuggingFaceTB/SmolLM2-135M-Instruct", 8, 2, [], checkpoint=folder, checkpoint_every=1)
    first, second = (
        {each.stat().st_ino: each.stat().st_size for each in path.iterdir()} for path in sorted(folder.iterdir())
    )
    return {
        "first": sum(first.values()),
        "further": sum(size for inode, size in second.items() if inode not in first),
        "trained": 3 * sum(each.nbytes for each in model.parameters() if each.requires_grad),
    }


class Timer(Callback):
    """Saves in each way in turn, as `Checkpointer` does, and times the waits and the steps up to the next save."""

    def __init__(self, folder: Path, steps: int) -> None:
        self.folder, self.steps = folder, steps
        self.times: dict[str, list[tuple[float, float]]] = {kind: [] for kind in KINDS}
        self._began = self._waited = 0.0

    def on_step(self, run: Any, result: Any) -> None:
        window, later = divmod(run.progress.step - 1, self.steps)
        run.comm.Barrier()
        now = perf_counter()
        run.finish_saving(waits=not later)
        self._waited += perf_counter() - now
        if later:
            return
        if window:
            mine = self._waited, perf_counter() - self._began
            self.times[KINDS[(window - 1) % 3]].append(max(run.comm.allgather(mine)))
        self._began = perf_counter()
        if (kind := KINDS[window % 3]) != "none":
            # A folder each, as a save reads the one before it back unless a thread has done so.
            (run.save if kind == "blocking" else run.start_saving)(self.folder / kind)
        self._waited = perf_counter() - self._began


def main() -> None:
    """Measure both, and write the figures."""
    folder, rounds, steps = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    sizes, timer = bytes_written(folder / "lora"), Timer(folder / "whole", steps)
    train("distilbert/distilgpt2", 0, 3 * rounds * steps + 1, [timer])
    if MPI.COMM_WORLD.rank == 0:
        (folder / "figures.json").write_text(json.dumps({"bytes": sizes, "times": timer.times}))


if __name__ == "__main__":
    main()
