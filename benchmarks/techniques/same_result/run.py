"""One model, whatever happens to the ranks: python benchmarks/techniques/same_result/run.py [PART ...]

ranks     each network by each optimiser on 1 to 8 ranks, under MPICH and Open MPI
fates     ranks that are killed at random messages, replaced, stopped and resumed
slow      what one slow rank of four costs
accuracy  against sums of floats, by seeds
audit     10,000 steps without a false alarm
figure    benchmarks/results/one-result.svg: loss curves beside those of torch's DDP over gloo

All take twenty minutes on two cores, and end with status 1 where a hash differs. They need both environments: make
venv, make venv MPI=openmpi.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from itertools import product
from pathlib import Path
from random import Random
from statistics import mean, median, stdev
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks import launching
from benchmarks.techniques.survive_soak.run import ulfm

RANKS = (1, 2, 3, 4, 5, 7, 8)
NETWORKS = {
    "MLP": "digits",
    "CNN with batch norm": "examples/tasks/cnn.py --allow batch-norm",
    "transformer with dropout": "examples/tasks/gpt.py",
}
KILLS, SEEDS, LIMIT_S = 20, 5, 1200
MESSAGES = 1400
"""Each of four ranks has more in three epochs."""
ONE_BY_ONE = """
import sys
from hpcdl.cli.main import main
sys.exit(any([main(["train", "--epochs", "3", *words.split()]) for words in sys.argv[1:]]))
"""


def run(ranks: int, *words: str, mpi: str = "mpich") -> str:
    """What Python prints on so many ranks."""
    programs = launching.ROOT / launching.FOLDERS[mpi] / "bin"
    options = [*ulfm(), "--prtemca", "state_base_recoverable", "1"] if "--survive" in words else []
    line = [str(programs / "mpiexec"), *options, "-n", str(ranks), str(programs / "python"), *words]
    variables = os.environ | launching.variables(mpi) | {"OMPI_MCA_mpi_yield_when_idle": "1"}
    done = subprocess.run(line, env=variables, cwd=launching.ROOT, capture_output=True, text=True, timeout=LIMIT_S)
    if done.returncode:
        sys.exit(f"run.py: {line}: {done.stdout}{done.stderr}")
    return done.stdout


def trained(ranks: int, *trainings: str, mpi: str = "mpich") -> list[str]:
    """What each of these trainings prints; the ranks are started once."""
    return run(ranks, "-c", ONE_BY_ONE, *trainings, mpi=mpi).split("hpcdl train: ")[1:]


def column(printed: str, name: str) -> float:
    """A number of the last epoch."""
    names, *_, last = (re.split(r" {2,}", line.strip()) for line in printed.splitlines() if line.startswith(" "))
    return float(last[names.index(name)].rstrip("%"))


def one_hash(what: str, *printed: str) -> None:
    """Tell the hash that all these trainings end with, or end here."""
    hashes = {re.findall(r"sha256 of the model: (\w+)", each)[0] for each in printed}
    print(f"{what}: {', '.join(each[:16] for each in hashes)} in {len(printed)} trainings", flush=True)
    if len(hashes) > 1:
        sys.exit(1)


def ranks() -> None:
    """Any number of them, under any MPI."""
    cases = [*product(NETWORKS, ("sgd", "adam", "lars"))]
    words = [f"{NETWORKS[network]} --optimizer {optimizer} --same-result" for network, optimizer in cases]
    every = [trained(size, *words, mpi=mpi) for size in RANKS for mpi in ("mpich", "openmpi")]
    for case, *printed in zip(cases, *every, strict=True):
        one_hash(", ".join(case), *printed)


def fates() -> None:
    """Each network in turn loses a rank."""
    chance = Random(0)

    def survived(words: str, messages: int) -> str:
        fault = f"{chance.randrange(4)}:{chance.randrange(messages)}:{chance.choice(['before', 'after'])}"
        printed = run(4, *f"-m hpcdl train {words} --epochs 3 --survive --fault {fault}".split(), mpi="openmpi")
        if f"lost ranks 1, left {4 if '--replace' in words else 3}" not in printed:
            sys.exit(f"run.py: {words} --fault {fault} did not lose or replace a rank: {printed}")
        return printed

    for number, (network, task) in enumerate(NETWORKS.items()):
        (calm,) = trained(2, f"{task} --same-result")
        messages = MESSAGES // 3 if "gpt" in task else MESSAGES  # which takes a third of the steps
        kills = [survived(task, messages) for _ in range(number, KILLS, len(NETWORKS))]
        one_hash(f"{network}, one of 4 ranks killed, {len(kills)} times", calm, *kills)
        one_hash(f"{network}, killed and replaced", calm, survived(f"{task} --replace", messages))
        with TemporaryDirectory() as folder:
            words = f"{task} --same-result --checkpoint {folder} --resume"
            trained(4, f"{words} --epochs 1")
            one_hash(f"{network}, stopped on 4 ranks and resumed on 7", calm, *trained(7, words))


def slow() -> None:
    """A rank takes 20 ms for 128 samples, the slow one 100."""
    for batch, micro in ((512, 32), (2000, 125)):
        even = f"--same-result --epochs 10 --batch-size {batch} --micro-batch {micro} --step-time {batch / 25.6}ms"
        printed = trained(4, *[even, f"{even} --slow-rank 1"] * 3)
        fast, slowed = (median(column(each, "samples/s") for each in printed[turn::2]) for turn in (0, 1))
        one_hash(f"batch {batch}: {slowed:.0f} of {fast:.0f} samples/s, {slowed / fast:.0%}", *printed)


def accuracy() -> None:
    """On the same micro-batches."""
    for (network, task), optimizer in product(NETWORKS.items(), ("sgd", "adam")):
        name, how = "test loss" if "gpt" in task else "accuracy", f"{task} --optimizer {optimizer} --micro-batch 16"
        for sums in ("", "--same-result"):
            found = [column(each, name) for each in trained(2, *(f"{how} --seed {n} {sums}" for n in range(SEEDS)))]
            print(f"{network}, {optimizer}, {sums or 'floats'}: {name} {mean(found):.4f} +- {stdev(found):.4f}")


def audit() -> None:
    """An alarm would end the training."""
    print("audit of 5 %:", trained(2, "--same-result --audit 0.05 --hidden 32 --epochs 313")[0].splitlines()[-2])


def figure() -> None:
    """The loss of each step, and how far it is from that of one rank."""
    from matplotlib import rcParams
    from matplotlib.figure import Figure

    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "hpcdl"})
    drawn = Figure(figsize=(9, 5), layout="constrained")
    panels = drawn.subplots(2, 2, sharex=True, sharey="row")
    for (above, below), kind in zip(panels.T, ("torch's DDP over gloo", "hpcdl, same_result=True"), strict=True):
        curves = {n: json.loads(run(n, "benchmarks/techniques/same_result/loss_curve.py", kind[:5])) for n in (1, 2, 4)}
        for (size, (losses, sha)), width in zip(curves.items(), (3, 1.8, 0.7), strict=True):
            above.plot(losses, linewidth=width, label=f"{size} rank{'s' * (size > 1)}: sha256 {sha[:12]}")
            below.plot([abs(a - b) for a, b in zip(losses, curves[1][0], strict=True)], linewidth=width)
        above.set(title=kind, ylabel="loss", yscale="log")
        above.legend()
        below.set_yscale("symlog", linthresh=1e-8)
        below.set(xlabel="step", ylabel="difference from 1 rank", ylim=(-5e-9, 1), yticks=[0, 1e-6, 1e-4, 1e-2, 1])
    drawn.savefig(launching.ROOT / "benchmarks/results/one-result.svg", metadata={"Date": None, "Creator": None})


def main() -> None:
    """The parts that are named, or all."""
    parts = {each.__name__: each for each in (ranks, fates, slow, accuracy, audit, figure)}
    if not parts.keys() >= {*sys.argv[1:]}:
        print(__doc__)
        sys.exit(0 if "--help" in sys.argv else 2)
    for name in sys.argv[1:] or parts:
        parts[name]()


if __name__ == "__main__":
    main()
