"""Fine-tune SmolLM2 with LoRA on 2 ranks beside TRL's SFTTrainer over gloo, and write benchmarks/results/chat.md."""

from __future__ import annotations

import argparse
import json
import os
import platform
import random
import socket
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from benchmarks.reporting import commit, table  # noqa: E402
from hpcdl.testing import run_ranks  # noqa: E402

MODEL, RANKS, BATCH_SIZE = "HuggingFaceTB/SmolLM2-135M-Instruct", 2, 4
LOSS_TOLERANCE, MEMORY_TOLERANCE = 0.005, 0.1
Figures = dict[str, float]


def write_chats(file: Path, count: int) -> None:
    """Write conversations of one or two answers, which continue sentences of Python's help texts."""
    sentences = [each.split() for text in topics.values() for each in text.split(". ")]
    sentences, chance = [each for each in sentences if 12 <= len(each) <= 30], random.Random(0)
    with file.open("w", encoding="utf-8") as lines:
        for _ in range(count):
            messages = []
            for words in chance.sample(sentences, chance.randint(1, 2)):
                messages.append({"role": "user", "content": f"Go on: {' '.join(words[:5])}"})
                messages.append({"role": "assistant", "content": f"{' '.join(words[5:])}."})
            print(json.dumps({"messages": messages}), file=lines)


def launch(trainer: str, data: Path, options: argparse.Namespace) -> Figures:
    """Run a trainer on ranks of its own, with an empty cache of tokens, and return its figures."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    output = data.with_name("figures.json")
    env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "HF_DATASETS_CACHE": tempfile.mkdtemp(dir=data.parent)}
    env |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_DISABLE_TELEMETRY": "1"}
    words = map(str, (trainer, options.model, data, output, options.steps, BATCH_SIZE))
    done = run_ranks(RANKS, HERE / "ranks.py", *words, timeout_s=900 + 30 * options.steps, env=env)
    if done.returncode:
        raise SystemExit(f"{trainer} failed:\n{done.stdout}{done.stderr}")
    figures: Figures = json.loads(output.read_text())
    print(f"{trainer} on {data.name}: {figures}", flush=True)
    return figures


def page(ours: Figures, theirs: Figures, longer: Figures, options: argparse.Namespace, megabytes: float) -> str:
    """Fill the template."""
    rows = [
        [label, f"{ours[name]:.{digits}f}", f"{theirs[name]:.{digits}f}", f"{ours[name] / theirs[name]:.4f}"]
        for name, label, digits in (
            ("pretrained_loss", "test loss before", 5),
            ("loss", "test loss after", 5),
            ("step_s", "mean step, s", 2),
            ("total_s", "tokenizing, loading and training, s", 1),
            ("peak_mib", "peak memory of a rank, MiB", 0),
        )
    ]
    return (
        (HERE / "template.md")
        .read_text()
        .format(
            **vars(options),
            table=table(["", "hpcdl", "SFTTrainer", "ratio"], rows),
            longer_mib=longer["peak_mib"],
            longer_ratio=longer["peak_mib"] / ours["peak_mib"],
            megabytes=megabytes,
            batch_size=BATCH_SIZE,
            commit=commit(),
            machine=f"{os.cpu_count()} cores of {platform.machine()}",
            packages=", ".join(f"{name} {version(name)}" for name in ("torch", "transformers", "peft", "trl")),
        )
    )


def main() -> int:
    """Measure, and write the page. Return 1 if the losses or the peaks of memory differ."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=30, help="at least 2")
    parser.add_argument("--records", type=int, default=4000, help="conversations in the shorter file")
    parser.add_argument("--rounds", type=int, default=1, help="launches of each trainer, in turns")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where the page is written")
    options = parser.parse_args()
    if options.steps < 2 or options.rounds < 1 or options.records < 2 * BATCH_SIZE * max(options.steps, 3):
        parser.error(f"--steps must be at least 2, --rounds 1, and --records {2 * BATCH_SIZE} a step and 24")
    with tempfile.TemporaryDirectory() as scratch:
        short, long = Path(scratch, "short.jsonl"), Path(scratch, "long.jsonl")
        write_chats(short, options.records)
        write_chats(long, 10 * options.records)
        rounds = [[launch(name, short, options) for name in ("hpcdl", "trl")] for _ in range(options.rounds)]
        longer, megabytes = launch("hpcdl", long, options), long.stat().st_size / 1e6
    ours, theirs = ({name: median(each[at][name] for each in rounds) for name in longer} for at in (0, 1))
    (options.folder / "chat.md").write_text(page(ours, theirs, longer, options, megabytes), encoding="utf-8")
    if not abs(ours["loss"] / theirs["loss"] - 1) <= LOSS_TOLERANCE:
        print(f"the test losses differ by more than {LOSS_TOLERANCE:.1%}", file=sys.stderr)
        return 1
    if longer["peak_mib"] / ours["peak_mib"] > 1 + MEMORY_TOLERANCE:
        print(f"the longer file takes over {MEMORY_TOLERANCE:.0%} more memory", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
