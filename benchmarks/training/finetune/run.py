"""Fine-tuning distilgpt2 beside Transformers' Trainer over gloo: make bench NAME=finetune ARGS="--steps 200"

Both sides take the same batches on 2 ranks of one thread, without dropout, with fused AdamW at a constant rate.
It reports the test loss and the time of each, a rank's peak memory in training, at the end and after a resume, and the
peak memory on a stream and on one that is ten times as long. It needs Linux, transformers and accelerate.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import socket
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from pydoc_data.topics import topics
from time import perf_counter
from typing import Any

from hpcdl.testing import run_ranks

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "tasks" / "finetune.py"
RANKS, LR, TEST_SAMPLES = 2, 5e-5, 32


def peak_mib() -> float:
    """Return this process's peak resident size."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM:"))


class Clock:
    """Times the steps and follows the peak memory, leaving out what comes with the last step: saving and evaluating."""

    def __init__(self) -> None:
        self.began, self.marks = perf_counter(), list[tuple[float, float]]()

    def mark(self) -> None:
        self.marks.append((perf_counter(), peak_mib()))

    def figures(self) -> dict[str, float]:
        (first, _), (last, peak) = self.marks[0], self.marks[max(0, len(self.marks) - 2)]
        step_s = (last - first) / max(1, len(self.marks) - 2)
        return {"step_s": step_s, "total_s": perf_counter() - self.began, "training_mib": peak, "end_mib": peak_mib()}


def language_task(options: argparse.Namespace) -> Any:
    """Return the example's task without dropout and without a test set."""
    from transformers import AutoModelForCausalLM

    from hpcdl.train import read

    def make() -> Any:
        return AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", attn_pdrop=0, embd_pdrop=0, resid_pdrop=0)

    task = read(EXAMPLE, {"data": str(options.data), "block_size": options.block_size})
    return replace(task, make=make, test=None), task.test(task.test.indices[:TEST_SAMPLES])


def test_loss(model: Any, batch: dict[str, Any]) -> float:
    """Return the mean loss of a batch's tokens."""
    import torch

    with torch.no_grad():
        return float(model.eval()(**batch).loss)


def fit_timed(task: Any, **options: Any) -> tuple[Any, dict[str, float]]:
    """Train, and return the model and the clock's figures."""
    from hpcdl.train import fit
    from hpcdl.train.callbacks import Callback
    from hpcdl.train.config import TrainConfig

    class Marks(Callback):
        def on_step(self, run: Any, result: Any) -> None:
            clock.mark()

    clock = Clock()
    result = fit(task, TrainConfig(device="cpu", **options), callbacks=[Marks()])
    return result.model, clock.figures()


def with_hpcdl(options: argparse.Namespace, *, resume: bool = False) -> dict[str, float]:
    """Train and save with hpcdl, or resume that run for three more steps."""
    from hpcdl.train import Recipe

    task, test = language_task(options)
    recipe = Recipe(max_steps=options.steps + 3 * resume, lr=LR)
    files = {"checkpoint": str(options.folder / "saved"), "output": str(options.folder / "hpcdl"), "resume": resume}
    model, figures = fit_timed(task, batch_size=options.batch_size, recipe=recipe, **files)
    return figures | {"loss": test_loss(model, test)}


def with_transformers(options: argparse.Namespace) -> dict[str, float]:
    """Train and save with the Trainer, on the batches that hpcdl takes."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    place = {"RANK": comm.rank, "LOCAL_RANK": comm.rank, "WORLD_SIZE": comm.size, "LOCAL_WORLD_SIZE": comm.size}
    os.environ.update({name: str(value) for name, value in place.items()})
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(options.port))
    import numpy as np
    import torch.distributed as dist
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Marks(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            clock.mark()

    task, test = language_task(options)
    order = task.train.order(0, 0)[: options.steps * options.batch_size]
    if len(order) < options.steps * options.batch_size:
        raise ValueError(f"{options.data} has {len(order)} samples, too few for {options.steps} steps in one epoch")
    clock = Clock()
    arguments = TrainingArguments(
        str(options.folder / "trainer"),
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        per_device_train_batch_size=options.batch_size // RANKS,
        train_sampling_strategy="sequential",
        max_steps=options.steps,
        optim="adamw_torch_fused",
        learning_rate=LR,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        save_steps=options.steps,
        remove_unused_columns=False,
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to=[],
    )
    if arguments.world_size != RANKS:
        raise RuntimeError(f"the Trainer runs on {arguments.world_size} ranks instead of {RANKS}")
    data = {"train_dataset": order.tolist(), "data_collator": lambda indices: task.train(np.array(indices))}
    trainer = Trainer(task.make(), arguments, callbacks=[Marks()], **data)
    trainer.train()
    trainer.save_model()
    figures = clock.figures()
    dist.barrier()
    dist.destroy_process_group()
    return figures | {"loss": test_loss(trainer.model, test)}


def on_stream(options: argparse.Namespace, times: int) -> dict[str, float]:
    """Train a small model for one pass over a stream of 16 KiB samples."""
    import torch

    from hpcdl.train import Recipe, Task
    from hpcdl.train.task.definition import Samples

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self) -> Iterator[tuple[torch.Tensor, int]]:
            return ((torch.full((4096,), number % 2.0), number % 2) for number in range(times * options.steps * 32))

    task = Task("stream", lambda: torch.nn.Linear(4096, 2), Samples(Stream()), None)
    return fit_timed(task, batch_size=32, recipe=Recipe(epochs=1))[1]


PARTS = {
    "hpcdl": with_hpcdl,
    "trainer": with_transformers,
    "resume": lambda options: with_hpcdl(options, resume=True),
    "stream": lambda options: on_stream(options, 1),
    "long stream": lambda options: on_stream(options, 10),
}


def run_part(options: argparse.Namespace) -> None:
    """Run one part on these ranks, and write the largest of each figure."""
    from mpi4py import MPI

    every = MPI.COMM_WORLD.gather(PARTS[options.part](options))
    if every:
        largest = {name: max(each[name] for each in every) for name in every[0]}
        (options.folder / "figures.json").write_text(json.dumps(largest))


def launch(part: str, options: argparse.Namespace) -> dict[str, float]:
    """Start ranks of their own for a part, and return its figures."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    given = vars(options) | {"part": part, "port": port}
    words = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
    done = run_ranks(RANKS, __file__, *words, timeout_s=300 + 10 * options.steps, env={"OMP_NUM_THREADS": "1"})
    if done.returncode:
        raise SystemExit(f"{part} failed:\n{done.stdout}{done.stderr}")
    return json.loads((options.folder / "figures.json").read_text())


def report(found: dict[str, dict[str, float]], options: argparse.Namespace) -> Iterator[str]:
    """Yield the lines of the tables."""
    ours, theirs = found["hpcdl"], found["trainer"]
    packages = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers", "accelerate"))
    yield f"{platform.system()} on {platform.machine()}, {os.cpu_count()} cores; {packages}"
    yield f"{options.steps} steps on {RANKS} ranks, batch {options.batch_size} of up to {options.block_size} tokens\n"
    yield "| | hpcdl | Trainer | ratio |\n|---|---|---|---|"
    for name, label, digits in (
        ("loss", "final test loss", 5),
        ("step_s", "mean step, s", 3),
        ("total_s", "loading, training and saving, s", 1),
        ("training_mib", "peak memory of a rank in training, MiB", 0),
        ("end_mib", "the same after saving, MiB", 0),
    ):
        yield f"| {label} | {ours[name]:.{digits}f} | {theirs[name]:.{digits}f} | {ours[name] / theirs[name]:.4f} |"
    yield "\n| peak memory of an hpcdl rank | MiB | compared with | ratio |\n|---|---|---|---|"
    for label, mib, base, base_mib in (
        ("at the end", ours["end_mib"], "training", ours["training_mib"]),
        ("with --resume", found["resume"]["end_mib"], "training", ours["training_mib"]),
        ("on a stream ten times as long", found["long stream"]["end_mib"], "the short one", found["stream"]["end_mib"]),
    ):
        yield f"| {label} | {mib:.0f} | {base}, {base_mib:.0f} | {mib / base_mib:.3f} |"


def main() -> None:
    """Run all parts, one after the other, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200, help="at least 3")
    parser.add_argument("--batch-size", type=int, default=4, help="the global batch, a multiple of 2")
    parser.add_argument("--block-size", type=int, default=32)
    parser.add_argument("--data", type=Path, help="a text file; by default, Python's own help topics")
    parser.add_argument("--folder", type=Path, help="where to put 4 GB of temporary files")
    parser.add_argument("--part", choices=PARTS, help=argparse.SUPPRESS)
    parser.add_argument("--port", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.steps < 3 or options.batch_size < RANKS or options.batch_size % RANKS:
        parser.error(f"--steps must be at least 3, and --batch-size a positive multiple of {RANKS}")
    if options.part:
        run_part(options)
        return
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        options.folder = Path(folder)
        if options.data is None:
            options.data = options.folder / "topics.txt"
            options.data.write_text("\n".join(topics.values()), "utf-8")
        found = {part: launch(part, options) for part in PARTS}
    print(*report(found, options), sep="\n")


if __name__ == "__main__":
    main()
