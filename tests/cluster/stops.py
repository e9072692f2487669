"""The table's other dimension: how the program stops. Each way meets each ending and each launcher, in pairs.

test_endings.py runs the rows on SLURM, and tests/jobs/test_stops.py some of the programs without it.
"""

import re

from pages import ROOT

from cluster.endings import CANCELLED, COMPLETED, FAILED, LAUNCHERS, REQUEUED

LIGHTNING = ROOT / "build" / "lightning"
"""Where tests/tools/ci/all.sh installs it."""

# A rank writes its process ID to at-RANK when the request may come. One rank saves for all.
PRELUDE = """
import os, pathlib, signal, sys, time, hpcdl, numpy
from mpi4py import MPI

rank, asked, values = MPI.COMM_WORLD.rank, [], numpy.ones(4)

def ready():
    pathlib.Path(f"new-{rank}").write_text(str(os.getpid()))
    os.rename(f"new-{rank}", f"at-{rank}")

def handle(handler=lambda *_: asked.append(1)):
    for number in signal.SIGUSR1, signal.SIGTERM:
        signal.signal(number, handler)
    ready()

def save(seconds=0):
    time.sleep(seconds)
    for each in range(MPI.COMM_WORLD.size):
        pathlib.Path(f"saved-{each}").touch()

def until(is_true):
    while not is_true():
        time.sleep(0.2)
"""
# Rank 0 evaluates when the request comes, and the others are in the next step.
NOT_AGREED = """
handle()
if rank:
    {step}
until(lambda: asked)
save()
sys.exit(75)
"""
MODEL = """
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch, index):
        if self.global_step == 2:
            ready()
        if self.global_step > 2 and rank == 0:
            print("step", self.global_step, flush=True)
        time.sleep(0.3)
        self.trainer.should_stop = os.path.exists("finish")
        return self.layer(batch).sum()

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(100000, 2))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_save_checkpoint(self, checkpoint):
        save()

model = Model()
ranks = {"devices": int(os.environ["LOCAL_WORLD_SIZE"]), "num_nodes": int(os.environ["GROUP_WORLD_SIZE"])}
options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "max_epochs": 1, **ranks}
"""
PROGRAMS = {
    "preemption": """
with hpcdl.preemption() as stop:
    ready()
    until(stop)
save()
sys.exit(75)
""",
    "agreed_flag": """
handle()
until(lambda: hpcdl.allreduce(numpy.array([len(asked)]))[0])
save()
sys.exit(75)
""",
    "own_flag": NOT_AGREED.format(step="hpcdl.allreduce(values)"),
    "own_flag_mpi4py": NOT_AGREED.format(step="until(MPI.COMM_WORLD.Iallreduce(MPI.IN_PLACE, values).Test)"),
    # Rank 0's handler runs inside a collective, for which the other rank has left.
    "exiting_handler": """
def save_and_exit(*_):
    if rank == 0:
        save(4)
    sys.exit(75)

handle(save_and_exit)
until(lambda: rank == 0)
hpcdl.allreduce(values)
""",
    "asyncio": """
import asyncio

async def main():
    event = asyncio.Event()
    for number in signal.SIGUSR1, signal.SIGTERM:
        asyncio.get_running_loop().add_signal_handler(number, event.set)
    ready()
    await event.wait()
    save(2 * (rank == 0))

asyncio.run(main())
sys.exit(75)
""",
    "subprocess": """
import subprocess
with hpcdl.preemption() as stop:
    copy = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    ready()
    until(stop)
copy.stdin.close()
assert copy.wait() == 0
save()
sys.exit(75)
""",
    "no_handler": """
ready()
until(pathlib.Path("finish").exists)
save()
""",
    "lightning": f"{MODEL}lightning.Trainer(**options).fit(model)\nsave() if os.path.exists('finish') else None",
    "lightning_as_in_the_manual": MODEL,
}
PAIRED = [way for way in PROGRAMS if way != "own_flag_mpi4py"]
WRONG_SAVE = """
with hpcdl.preemption() as stop:
    ready()
    until(stop)
if rank == 0:
    {collective}
    save()
sys.exit(75)
"""
ONE_CALL_TOO_MANY = "if rank:\n    hpcdl.allreduce(values)\n"
PROGRAMS |= {
    "wrong_save": WRONG_SAVE.format(collective="hpcdl.allreduce(values)"),
    "wrong_mpi4py_save": WRONG_SAVE.format(collective="until(MPI.COMM_WORLD.Ibarrier().Test)"),
    "mistake_after_save": PROGRAMS["preemption"].replace("sys.exit(75)\n", ONE_CALL_TOO_MANY),
    "mistake_without_handler": f"ready()\nuntil(sys.modules['hpcdl.preemption'].stop_request)\n{ONE_CALL_TOO_MANY}",
    "saver_stopped_first": NOT_AGREED.format(step="until(lambda: asked); sys.exit(75)").replace(
        "save()", "hpcdl.allreduce(values); save()"
    ),
    # Each rank awaits its own signal, which would kill it if it came while Python exits.
    "finishes_on_request": "handle()\nuntil(lambda: asked)\nhpcdl.barrier()\nsave()",
}
# The cause "warning" is the SIGTERM of #SBATCH --signal=TERM@120, and "step-TERM" that of scancel --signal=TERM.
ROWS = {
    "job-file-wrong_save": (FAILED, False, LAUNCHERS),
    "step-TERM-wrong_save": (FAILED, False, ["srun"]),
    "job-shortened-wrong_save": (FAILED, False, ["mpich"]),
    "job-shortened-wrong_mpi4py_save": (REQUEUED, False, LAUNCHERS),
    "step-USR1-mistake_after_save": (FAILED, True, ["mpich", "srun"]),
    "job-file-mistake_without_handler": (FAILED, False, LAUNCHERS),
    "job-file-saver_stopped_first": (REQUEUED, False, ["mpich"]),
    "job-warning-finishes_on_request": (COMPLETED, True, LAUNCHERS),
    "step-TERM-finishes_on_request": (COMPLETED, True, LAUNCHERS),
    "job-preempt-finishes_on_request": (REQUEUED, True, ["openmpi", "srun"]),
    "job-warning-no_handler": (FAILED, False, ["srun"]),
    "step-TERM-no_handler": (FAILED, False, ["srun"]),
    "job-warning-preemption": (REQUEUED, True, ["mpich", "srun"]),
}
"""Wrong saves, and SIGTERM that is no preemption: the state, whether the program saves, and the launchers to try."""
ENDINGS = ["job-file", "step-USR1", "job-preempt", "job-cancel", "job-shortened"]
IGNORE_SIGUSR1 = ("no_handler", "lightning")


def program(way):
    """Return the text of the program that stops in this way."""
    text = PRELUDE + PROGRAMS[way]
    if way == "lightning_as_in_the_manual":
        (lines,) = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs" / "cluster" / "jobs.md").read_text())
        text += lines.replace("Trainer(", "Trainer(**options, ").replace(", devices=2, num_nodes=2", "")
    return text


def expected(name, launcher):
    """Return a row's state, and whether the program saves or finishes; None if that depends on timing."""
    if name in ROWS:
        return ROWS[name][:2]
    _, cause, way = name.split("-")
    if way not in IGNORE_SIGUSR1:
        return CANCELLED if cause == "cancel" else REQUEUED, True
    if cause == "cancel":
        return CANCELLED, False
    # Under mpiexec a program without a handler for SIGTERM gets SIGUSR1 in its place.
    gets_sigterm = cause == "preempt" and (way == "lightning" or launcher == "srun")
    return (REQUEUED, False) if gets_sigterm else (COMPLETED, True)


CASES = [
    (f"{ending}-{way}", LAUNCHERS[(row + column) % len(LAUNCHERS)])
    for row, way in enumerate(PROGRAMS)
    for column, ending in enumerate(ENDINGS)
    if way in PAIRED
]
CASES += [("job-preempt-no_handler", "srun"), ("job-preempt-lightning", "mpich"), ("job-preempt-asyncio", "srun")]
# Its peers wait until the limit. There SIGTERM kills the rank that has stopped, or it is the request itself.
CASES += [
    (f"job-{cause}-own_flag_mpi4py", launcher) for cause in ("shortened", "shortened_by_TERM") for launcher in LAUNCHERS
]
CASES += [(name, launcher) for name, (_, _, launchers) in ROWS.items() for launcher in launchers]
CASES = [*dict.fromkeys(CASES)]
