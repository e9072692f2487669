"""Every template on a real SLURM under both MPIs: `tests/tools/ci/suite.sh cluster`.

Each is a task of an array, with a pipe to tee and a line that cleans up. It is requeued once, and it crashes once.
"""

import re
import sys
from collections import Counter

import pytest
from idx import write_images
from job_scripts import JOBS, template
from ulfm import IS_OURS, PYTHON, needs_ulfm

from cluster.slurm import PMIX, Slurm, missing
from cluster.test_jobs import OFI, ONE_A_NODE, WANTED, variables

pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs these"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    pytest.mark.thorough,
]
both_mpis = pytest.mark.parametrize(
    "python",
    [
        pytest.param(sys.executable, id="mpich", marks=pytest.mark.skipif(IS_OURS, reason="this is Open MPI")),
        pytest.param(str(PYTHON), id="openmpi", marks=needs_ulfm),
    ],
)

PROGRAM = """
import os, sys, time, hpcdl
if "--crash" in sys.argv:
    hpcdl.barrier()
    1 / 0
if not os.environ.get("SLURM_RESTART_COUNT"):
    with hpcdl.preemption() as stop:
        print("running on", hpcdl.size(), flush=True)
        while not stop():
            time.sleep(0.05)
    sys.exit(75)
hpcdl.barrier()
if "STATUS" in os.environ and hpcdl.rank() == 0:
    print(0, file=open(os.environ["STATUS"], "w"))
"""
CLEAN_UP = "trap 'echo cleaned' EXIT"
TRAINS = 'set -- "$@" --data . --epochs $((SLURM_RESTART_COUNT ? 1 : 100000))'
BENCHES = 'set -- "$@" --max 16 --algorithms ring --iterations $((SLURM_RESTART_COUNT ? 1 : 1000000))'
PYXIS = 'srun() { for word; do shift; [[ $word = --container-* ]] || set -- "$@" "$word"; done; command srun "$@"; }'


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    with Slurm(2, tmp_path_factory.mktemp("slurm")) as slurm:
        yield slurm


def requeue_then_crash(slurm, folder, text, words, env, stop):
    """Submit the script twice. The first job is stopped by the command `stop`, and the second gets a wrong argument."""
    (folder / "my.py").write_text(PROGRAM)
    (folder / "mine.sbatch").write_text(text)
    write_images(folder)
    options = "--nodes=2", ONE_A_NODE, "--array=1", "--output=job-%A_%a.log", "--open-mode=append", "mine.sbatch"
    job = slurm.submit(*options, *words, cwd=folder, env=env)
    job.wait_for(r"running on 2| +1/100000 |hpcdl-allreduce, job")
    slurm.on(1, "sh", "-c", stop.format(f"{job.number}_1"), cwd=folder)
    job.wait("PENDING")
    slurm.on(1, "scontrol", "update", f"JobId={job.number}", "TimeLimit=30")
    job.begin_now()
    job.wait("COMPLETED")
    assert job.log().count(": 2 ranks on ") == 2 * ("--container" not in text), job.log()
    assert job.log().endswith("cleaned\n") and (folder / "tee.log").exists(), job.log()

    job = slurm.submit(*options, *words, "--crash", cwd=folder, env=env)
    job.wait("FAILED")
    after_first_line = job.log().partition("\n")[2]
    assert re.search("ZeroDivisionError|--crash", after_first_line) and "cleaned\n" in job.log(), job.log()


BY_FILE, BY_SLURM = "touch hpcdl-{}.stop", "scontrol requeue {}"
BY_STEPS = "scancel --signal=USR1 {}"
TEMPLATES = {
    "run": ("", ["my.py"], BY_FILE),
    "train": (TRAINS, [], BY_STEPS),
    "array": (TRAINS, ["--checkpoint=saved", "--resume"], BY_FILE),
    "allreduce": (BENCHES, [], BY_SLURM),
    "gpu": ("", [], BY_FILE),
    "fault_tolerant": ("", [], BY_SLURM),
    "container": (PYXIS, ["my.py"], BY_STEPS),
}


@pytest.mark.exhaustive(but="run-mpich")
@both_mpis
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_template_is_requeued_and_fails_at_a_crash(slurm, tmp_path, name, python):
    assert {path.stem for path in JOBS.glob("*.sbatch")} == TEMPLATES.keys()
    before, words, stop = TEMPLATES[name]
    env = variables(PYTHON=python, PROGRAM="my.py", SILENT="10", INTERFACE="eth0", IMAGE="none")
    if name == "fault_tolerant" and python != str(PYTHON):
        pytest.skip("only Open MPI can continue without a rank")
    if name == "container" and python != str(PYTHON):
        env |= OFI | {"SLURM_MPI_TYPE": "pmi2"}
    elif name == "container" and not PMIX:
        pytest.skip("Open MPI needs PMIx under srun: apt-get install libpmix2")
    text = template(name, f"{CLEAN_UP}\n{before}", " 2>&1 | tee -a tee.log")
    requeue_then_crash(slurm, tmp_path, text, words, env, stop)


@pytest.mark.exhaustive
def test_the_epilog_outlasts_kill_wait_and_the_job_runs_in_a_read_only_folder(slurm, tmp_path):
    """Each node has another, empty file system there."""
    (tmp_path / "my.py").write_text(PROGRAM)
    (folder := tmp_path / "work").mkdir()
    epilog = f"--epilog '((SLURM_RESTART_COUNT)) || sleep 17; echo copied' {tmp_path}/my.py"
    (tmp_path / "mine.sbatch").write_text(template("run").replace('start "$@"', f"start {epilog}"))
    hide = f"srun sh -c 'nsenter -m -t $(cat {slurm.folder}/slurmd.$(uname -n).pid) mount -t tmpfs -r tmpfs {folder}'"
    options = "--nodes=2", ONE_A_NODE, f"--output={tmp_path}/job-%j.log"
    slurm.submit(*options, f"--wrap={hide}", cwd=tmp_path, env=variables()).wait("COMPLETED")
    job = slurm.submit(*options, f"--chdir={folder}", "mine.sbatch", cwd=tmp_path, env=variables(PYTHON=sys.executable))
    job.wait_for("running on 2")
    slurm.on(1, "sh", "-c", BY_STEPS.format(job.number))
    job.wait("PENDING")
    job.begin_now()
    job.wait("COMPLETED")
    log = job.log().replace("warning: the ranks were asked to stop", "")
    assert log.count("copied") == 2 and "warning" not in log, job.log()


SIZES = {"2": "--ntasks=2", "3": "--ntasks=3", "1": "--ntasks=1", "5": "--ntasks=5 --ntasks-per-node=3"}
SIZES |= {"range": "--nodes=1-2"}


@pytest.mark.exhaustive(but="2-mpich")
@both_mpis
@pytest.mark.parametrize("size", SIZES)
def test_the_ranks_are_as_many_as_plain_srun_starts_and_on_its_nodes(slurm, tmp_path, size, python):
    (tmp_path / "mine.sbatch").write_text(template("run", "srun sh -c 'echo task on $(uname -n)'"))
    program = "import os; print('rank on', os.uname().nodename)"
    job = slurm.submit(*SIZES[size].split(), "mine.sbatch", "-c", program, cwd=tmp_path, env=variables(PYTHON=python))
    job.wait("COMPLETED")
    tasks, ranks = (Counter(re.findall(rf"{word} on (\S+)", job.log())) for word in ("task", "rank"))
    assert tasks and ranks == tasks, job.log()
