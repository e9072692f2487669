"""One launch of the chat study: fine-tune with hpcdl or with TRL on these ranks, and write the figures as JSON."""

from __future__ import annotations

import argparse
import json
import os
from dataclasses import replace
from pathlib import Path
from time import perf_counter
from typing import Any

import torch
from mpi4py import MPI

from hpcdl.tasks import finetune
from hpcdl.train import Recipe, TrainConfig, fit, read
from hpcdl.train.callbacks import Callback

LORA, LR, TEST_SAMPLES = 8, 5e-4, 16


def peak_mib() -> float:
    """Return this process's peak resident size, which counts the mapped pages of files."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM:"))


def seeded_model(name: str) -> Any:
    """Return the model with the same new adapter in every launch."""
    torch.manual_seed(0)
    return finetune.model(name, LORA)


def read_task(options: argparse.Namespace) -> Any:
    """Return the built-in task on the file."""
    return read(finetune.__file__, {"data": str(options.data), "model": options.model, "lora": LORA})


def with_hpcdl(options: argparse.Namespace, marks: list[float]) -> Any:
    """Train as hpcdl train finetune does, and return the model."""

    class Marks(Callback):
        def on_step(self, run: Any, result: Any) -> None:
            marks.append(perf_counter())

    task = replace(read_task(options), make=lambda: seeded_model(options.model), test=None)
    recipe = Recipe(max_steps=options.steps, lr=LR)
    result = fit(task, TrainConfig(device="cpu", batch_size=options.batch_size, recipe=recipe), callbacks=[Marks()])
    if MPI.COMM_WORLD.rank == 0:
        order = task.train.order(0, 0)[: options.steps * options.batch_size]
        options.output.with_name("order.json").write_text(json.dumps(order.tolist()))
    return result.model


def with_trl(options: argparse.Namespace, marks: list[float]) -> Any:
    """Train with SFTTrainer on the records in hpcdl's order, which it tokenizes and masks itself."""
    comm = MPI.COMM_WORLD
    place = {"RANK": comm.rank, "LOCAL_RANK": comm.rank, "WORLD_SIZE": comm.size, "LOCAL_WORLD_SIZE": comm.size}
    os.environ.update({name: str(value) for name, value in place.items()})
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Marks(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            marks.append(perf_counter())

    config = SFTConfig(
        str(options.output.with_name("trl")),
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        assistant_only_loss=True,
        per_device_train_batch_size=options.batch_size // comm.size,
        train_sampling_strategy="sequential",
        max_steps=options.steps,
        optim="adamw_torch_fused",
        learning_rate=LR,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
        report_to=[],
    )
    if config.world_size != comm.size:
        raise RuntimeError(f"SFTTrainer runs on {config.world_size} ranks instead of {comm.size}")
    order = json.loads(options.output.with_name("order.json").read_text())
    records = Dataset.from_json(str(options.data))
    # The other records follow, so that it tokenizes the whole file too.
    records = records.select([*order, *sorted({*range(len(records))} - {*order})])
    tokenizer = finetune.tokenizer(options.model)
    trainer = SFTTrainer(
        seeded_model(options.model), config, train_dataset=records, processing_class=tokenizer, callbacks=[Marks()]
    )
    trainer.train()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    return trainer.model


def test_losses(model: Any, options: argparse.Namespace) -> dict[str, float]:
    """Return the model's own loss on the answers of test samples, with and without the adapter."""
    test = read_task(options).test
    batch = test(test.indices[:TEST_SAMPLES])
    with torch.no_grad():
        loss = float(model.eval()(**batch).loss)
        with model.disable_adapter():
            return {"loss": loss, "pretrained_loss": float(model(**batch).loss)}


def main() -> None:
    """Run one trainer, and write the largest of each figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trainer", choices=("hpcdl", "trl"))
    parser.add_argument("model")
    parser.add_argument("data", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("steps", type=int)
    parser.add_argument("batch_size", type=int)
    options = parser.parse_args()
    began, marks = perf_counter(), list[float]()
    model = (with_hpcdl if options.trainer == "hpcdl" else with_trl)(options, marks)
    step_s = (marks[-1] - marks[0]) / (len(marks) - 1)
    if every := MPI.COMM_WORLD.gather({"step_s": step_s, "total_s": marks[-1] - began, "peak_mib": peak_mib()}):
        largest = {name: max(each[name] for each in every) for name in every[0]}
        options.output.write_text(json.dumps(largest | test_losses(model, options)))


if __name__ == "__main__":
    main()
