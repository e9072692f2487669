"""The scripts of jobs/ without SLURM: which launch line they take, and each job once, on two ranks."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from beside import side_by_side
from idx import write_images
from limits import HANG_S
from pages import ROOT

from hpcdl.cli.main import main
from hpcdl.testing.launch import environment, marked, mpiexec

JOBS = ROOT / "jobs"
START = re.findall(r"(?s)\[ -z .*# ---- the program\n", (JOBS / "run.sbatch").read_text())[0]
START = "PYTHON=${PYTHON:-python3}\n" + START
FUNCTIONS = ROOT / "src" / "hpcdl" / "cli" / "sbatch.sh"
PRINTS_FUNCTIONS = f"""[ "$2" != hpcdl.cli.sbatch ] || {{ echo "$(<'{FUNCTIONS}')"; exit; }}"""
"""The first line of a mock of python."""
pytestmark = [pytest.mark.skipif(not shutil.which("bash"), reason="there is no bash")]
needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
TRAIN = ("-m", "hpcdl", "train")
SLURM = {
    "SLURM_JOB_NAME": "hpcdl-test",
    "SLURM_JOB_ID": "7",
    "SLURM_TASKS_PER_NODE": "3(x2),2",
    "SLURM_JOB_NODELIST": "h[1-4]",
}


def install(folder: Path, **programs: str) -> None:
    """Put programs into a folder, each a few lines of shell."""
    for name, script in programs.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(f"#!/bin/bash\n{script}\n")
        (folder / name).chmod(0o755)


OPEN_MPI, HYDRA = "echo 'mpiexec (Open MPI) 5.0.11'", "echo 'HYDRA build details:'"
PMI2, NO_PMI2 = "echo 'MPI plugin types are... pmi2'", "echo 'MPI plugin types are... none'"
SRUN, BY_HYDRA = "srun -n 8 --mpi=pmi2 --kill-on-bad-exit=1", "{}/mpiexec -n 8"


def source(folder: Path, mpi: str, env: dict[str, str], programs: dict[str, str], start: str = START) -> Any:
    """Run the first part of a job where there are a python whose mpi4py loads that MPI, and these programs."""
    lacks = "echo 'No module named mpi4py' >&2; exit 1"
    for tool in ("bash", "dirname", "grep", "id", "env"):
        (folder / tool).symlink_to(str(shutil.which(tool)))
    nccl = "[[ $2 != *nccl.load* || $HAS_NCCL ]] || exit 1"
    install(
        folder,
        **programs,
        python3=f"{PRINTS_FUNCTIONS}; " + (f"{nccl}; printf '{mpi}\\n{folder}\\n'" if mpi else lacks),
    )
    script = start + 'echo "${launch[*]} / $OMP_NUM_THREADS"'
    variables = {"PATH": str(folder)} | SLURM | {name: value.format(folder) for name, value in env.items()}
    return subprocess.run(
        [folder / "bash", "-c", script], capture_output=True, text=True, timeout=HANG_S, env=variables
    )


# The MPI, the environment, the programs there are: and the launch line, or why there is none.
LINES = [
    ("MPICH", {}, {"srun": PMI2}, SRUN),
    ("MPICH", {}, {"srun": PMI2, "bin/mpiexec.hydra": HYDRA}, "{}/bin/mpiexec -n 8"),
    ("Cray MPICH", {}, {"srun": PMI2}, "srun -n 8 --kill-on-bad-exit=1"),
    ("MPICH", {}, {"srun": NO_PMI2, "mpiexec": HYDRA}, BY_HYDRA),
    ("Open MPI", {}, {"srun": PMI2, "mpiexec": OPEN_MPI}, "{}/mpiexec -n 8 --bind-to none"),
    ("Intel MPI", {}, {"srun": PMI2, "mpiexec": HYDRA}, BY_HYDRA),
    ("Intel MPI", {"I_MPI_PMI_LIBRARY": "{}/srun"}, {"srun": PMI2}, SRUN),
    ("LAM", {"LAUNCH": "srun --mpi=pmix -c 3"}, {"srun": PMI2}, "srun --mpi=pmix -c 3"),
]
COMPLAINTS = [
    ("", {}, {}, "cannot use hpcdl or mpi4py's MPI"),
    ("MPICH", {"PYTHON": "python9"}, {}, "python9 cannot use hpcdl on this node"),
    ("MPICH", {"MODULES": "mpi"}, {"module": "exit 1"}, "module load mpi has failed"),
    ("Open MPI", {}, {"srun": PMI2}, "there is no mpiexec"),
    ("Open MPI", {}, {"mpiexec": HYDRA}, "mpiexec belongs to another MPI"),
    ("MPICH", {}, {"srun": NO_PMI2, "mpiexec": OPEN_MPI}, "belongs to another MPI"),
    ("LAM", {}, {"srun": PMI2}, "how LAM is started here is not known"),
    ("MPICH", {"LAUNCH": "prun -x"}, {}, "there is no prun"),
]


@pytest.mark.parametrize("case", LINES, ids=lambda case: case[-1])
def test_the_launch_line_suits_the_mpi_unless_the_user_knows_better(tmp_path: Path, case: tuple[Any, ...]) -> None:
    mpi, env, programs, line = case
    done = source(tmp_path, mpi, env | {"SLURM_CPUS_PER_TASK": "3"}, programs)
    assert done.returncode == 0, done.stderr
    said, launch = done.stdout.splitlines()
    assert launch == f"{line.format(tmp_path)} / 3"
    assert said == f"hpcdl-test, job 7: 8 ranks on h[1-4], {mpi}, {line.format(tmp_path)}"


def test_a_job_raises_its_limit_on_locked_memory(tmp_path: Path) -> None:
    done = source(tmp_path, "MPICH", {}, {"srun": PMI2}, f"ulimit -S -l 0\n{START}ulimit -S -l; ulimit -H -l\n")
    _, soft, hard, _ = done.stdout.splitlines()
    assert soft == hard


@pytest.mark.parametrize("case", COMPLAINTS, ids=lambda case: case[-1])
def test_what_is_missing_ends_the_job_with_a_line(tmp_path: Path, case: tuple[Any, ...]) -> None:
    *given, complaint = case
    done = source(tmp_path, *given)
    assert (done.returncode, done.stdout) == (1, "")
    assert re.match(f"job 7: .*{re.escape(complaint)}", done.stderr.splitlines()[-1]), done.stderr


GPUS = {"SLURM_JOB_GPUS": "2,3", "CUDA_VISIBLE_DEVICES": "2,3"}
CRAY = "MPICH\\n/usr\\nMPI VERSION    : CRAY MPICH version 8.1."
MVAPICH2 = "MVAPICH\\n/usr\\nMVAPICH2 Version      : 2.3.7"  # mpi4py calls both vendors MVAPICH


@pytest.mark.parametrize(
    ("mpi", "env", "named"),
    [
        (CRAY, GPUS, ["MPICH_GPU_SUPPORT_ENABLED"]),
        (CRAY, GPUS | {"MPICH_GPU_SUPPORT_ENABLED": "0"}, []),
        (CRAY, GPUS | {"HAS_NCCL": "1"}, []),
        (CRAY, GPUS | {"HAS_NCCL": "1", "MPICH_GPU_SUPPORT_ENABLED": "1"}, ["MPICH_GPU_SUPPORT_ENABLED"]),
        (CRAY, GPUS | {"MPICH_GPU_SUPPORT_ENABLED": "1"}, []),
        (CRAY, {}, []),
        (MVAPICH2, GPUS, ["MV2_USE_CUDA"]),
        (MVAPICH2, GPUS | {"MV2_USE_ROCM": "1"}, []),
        ("MVAPICH\\n/usr\\nMVAPICH Version: 3.0", GPUS, ["MVP_ENABLE_GPU"]),
        ("MPICH", GPUS, []),
        ("MPICH\\n/usr\\nMVAPICH Version: 4.1", GPUS, ["MVP_ENABLE_GPU"]),
    ],
)
def test_a_job_with_gpus_names_its_mpis_switch(tmp_path: Path, mpi: str, env: dict[str, str], named: list[str]) -> None:
    done = source(tmp_path, mpi, env, {"srun": PMI2}, ENV)
    assert done.returncode == 0 and re.findall(r"warning: (\w+)", done.stderr) == named, done.stderr
    assert done.stderr.count("set it to 0" if "HAS_NCCL" in env else "set it to 1") == len(named)


@pytest.mark.parametrize(
    ("env", "warns"),
    [
        ({"SLURM_GPUS_PER_TASK": "1"}, True),
        ({"SLURM_GPU_BIND": "closest"}, True),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "none"}, False),
        ({"SLURM_GPUS_PER_TASK": "1", "SLURM_TRES_BIND": "gres/gpu:none"}, False),
        ({}, False),
    ],
)
def test_a_job_that_hides_gpus_from_nccl_names_the_remedy(tmp_path: Path, env: dict[str, str], warns: bool) -> None:
    done = source(tmp_path, CRAY, GPUS | env, {"srun": PMI2})
    assert done.returncode == 0 and ("add --gpu-bind=none" in done.stderr) == warns, done.stderr


@pytest.mark.parametrize(("other", "seen"), [("2,3", "2,3"), ("0,1", "")])
def test_hydra_does_not_give_this_nodes_gpus_to_a_node_that_has_others(tmp_path: Path, other: str, seen: str) -> None:
    programs = {"srun": f"echo 2,3; echo {other}", "mpiexec": 'echo "passes on: ${CUDA_VISIBLE_DEVICES-}"'}
    done = source(tmp_path, "MPICH", GPUS | {"SLURM_JOB_NUM_NODES": "2"}, programs, ENV + '"${launch[@]}"\n')
    assert done.stdout.splitlines()[1] == f"passes on: {seen}", done.stderr


@pytest.mark.parametrize("finds", [True, False])
def test_a_job_warns_if_torch_does_not_find_its_gpus(tmp_path: Path, finds: bool) -> None:
    (tmp_path / "torch.py").write_text(f"class cuda:\n    is_available = lambda: {finds}\n")
    env = GPUS | {"LAUNCH": "true", "HPCDL_JOBS": str(JOBS)}
    with Run(tmp_path / "run", "train", **env, PYTHONPATH=f"{tmp_path}:{ROOT}/src") as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert ("finds none and will compute on the CPU" in run.log) != finds


def test_both_jobs_find_their_launch_line_alike() -> None:
    """Each has a copy of these lines, so that it needs no other file."""
    assert START.partition("\n")[2] in (JOBS / "fault_tolerant.sbatch").read_text()


def test_a_module_may_bring_python_and_what_it_sets_holds_in_a_job_from_a_session(tmp_path: Path) -> None:
    """As Tcl's modules do, this one sets its variables only when it is first loaded."""
    (tmp_path / "init").mkdir()
    loads = f"export LOADEDMODULES=$2 SLURM_MPI_TYPE=pspmix PATH={tmp_path}:$PATH"
    (tmp_path / "init" / "bash").write_text(f'module() {{ [ "$LOADEDMODULES" ] || {loads}; }}')
    session = {"SLURM_STEP_ID": "0", "SLURM_MPI_TYPE": "pspmix"}
    env = session | {"MODULES": "mpi", "MODULESHOME": "{}", "PATH": "{}/init"}
    done = source(tmp_path, "MPICH", env, {"srun": PMI2})
    assert done.stdout.endswith("srun -n 8 --mpi=pspmix --kill-on-bad-exit=1 / 1\n"), done.stderr


ENV = f"set -eu; source {JOBS}/env.sh\n"


@pytest.mark.parametrize("case", LINES, ids=lambda case: case[-1])
def test_env_sh_chooses_the_same_launch_line(tmp_path: Path, case: tuple[Any, ...]) -> None:
    mpi, env, programs, line = case
    done = source(tmp_path, mpi, env, programs, ENV)
    assert done.stdout.splitlines()[1:] == [f"{line.format(tmp_path)} / 1"], done.stderr


def test_env_sh_leaves_a_job_its_variables_and_withholds_them_from_the_launcher(tmp_path: Path) -> None:
    env = {"SLURM_NTASKS": "8", "SLURM_CPUS_PER_TASK": "3", "OMP_NUM_THREADS": "2"}
    programs = {"srun": NO_PMI2, "mpiexec": 'echo "launcher: ${SLURM_NTASKS-}${SLURM_CPUS_PER_TASK-}"'}
    uses = """"${launch[@]}"; bash -c 'echo $SLURM_NTASKS $SLURM_CPUS_PER_TASK $OMP_NUM_THREADS'\n"""
    uses += "echo $here $ranks $mpi\n"
    done = source(tmp_path, "MPICH", env, programs, ENV + uses)
    assert done.stdout.splitlines()[1:4] == ["launcher: ", "8 3 2", f"{JOBS} 8 MPICH"], done.stderr


def test_the_program_of_gpu_sbatch_is_the_example() -> None:
    """A copy, since a link would break where the folder of jobs is copied."""
    assert (JOBS / "gpu.py").read_text() == (ROOT / "examples" / "gpu.py").read_text()


# srun starts two ranks here, which are to find nothing of a SLURM; scontrol writes down what it is told.
PLAYED_SRUN = f"""[ "$1" = --mpi=list ] && exec {PMI2}
while [[ $1 = [-0-9]* ]]; do shift; done
unset ${{!SLURM_*}}
exec {" ".join(mpiexec())} -n 2 "$@" """
PLAYED_SCONTROL = '[ "$1" = show ] || echo "$@" >> scontrol.log; exit ${REFUSES:-0}'


def pretended(folder: Path, mpi: str) -> dict[str, str]:
    """A python whose mpi4py loads that MPI, and that can do nothing else."""
    install(folder, python=f"{PRINTS_FUNCTIONS}; printf '{mpi}\\n/usr\\n'")
    return {"PYTHON": f"{folder}/python"}


class Run:
    """One run of a script, as SLURM would run it, in a folder of its own; nothing of it outlives the `with` block."""

    def __init__(self, folder: Path, script: str, *words: str, **env: str) -> None:
        folder.mkdir()
        install(folder, srun=PLAYED_SRUN, scontrol=PLAYED_SCONTROL)
        self.folder = folder
        slurm = SLURM | {"SLURM_JOB_NAME": f"hpcdl-{script}", "SLURM_TASKS_PER_NODE": "2"}
        ours = {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHON": sys.executable, "HPCDL_TEST_JOB": str(folder)}
        ours |= {"LAUNCH": "srun"}  # mpiexec would look for a real SLURM
        copy = shutil.copy(JOBS / f"{script}.sbatch", folder / "slurm_script")
        line, env = ["bash", copy, *words], environment(slurm | ours | env)
        with (folder / "log").open("wb") as log:
            self.process = subprocess.Popen(line, env=env, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        for pid in marked(f"HPCDL_TEST_JOB={self.folder}"):
            os.kill(pid, 9)
        self.process.wait()

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_images(tmp_path_factory.mktemp("data")))


@pytest.mark.thorough
def test_allreduce_leaves_its_measurements(tmp_path: Path) -> None:
    words = ["--max", "64", "--factor", "4", "--time", "0.01s", "--algorithms", "ring"]
    with Run(tmp_path / "run", "run", "-m", "hpcdl", "bench", "--format=json", "--output=times", *words) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    results = json.loads((run.folder / "times").read_text())["results"]
    assert {(each["algorithm"], each["size"], each["wrong"]) for each in results} == {("ring", 16, 0), ("ring", 64, 0)}


@needs_torch
@pytest.mark.thorough
def test_array_trains_with_the_value_of_its_number(tmp_path: Path, data: str) -> None:
    sweep = {"VALUES": "ring halving"}
    words = [*TRAIN, "--epochs", "1", "--data", data, "--algorithm", "{}", "--log-dir", "by-{}"]
    with Run(tmp_path / "run", "run", *words, **sweep, SLURM_ARRAY_TASK_ID="1") as run:
        assert run.process.wait(HANG_S) == 0, run.log
    log = run.folder / "by-halving" / "log.jsonl"
    settings = json.loads(log.read_text().splitlines()[0])["settings"]
    assert (settings["algorithm"], settings["ranks"]) == ("halving", 2)
    with Run(tmp_path / "beyond", "run", "x", **sweep, SLURM_ARRAY_TASK_ID="2", **pretended(tmp_path, "MPICH")) as run:
        assert run.process.wait(HANG_S) == 1
    assert 'there is no value number 2 in "ring halving": --array=0-1' in run.log


@needs_torch
@pytest.mark.thorough
def test_gpu_says_which_rank_takes_which(tmp_path: Path) -> None:
    with Run(tmp_path / "run", "run", f"{ROOT}/examples/gpu.py", CUDA_VISIBLE_DEVICES="") as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert re.search(r"^rank 1 on \S+: local rank 1, CUDA_VISIBLE_DEVICES .*, would take cuda:1$", run.log, re.M)
    assert "The sum of 2 tensors is right on every rank." in run.log


@pytest.mark.thorough
@needs_torch
def test_train_stops_before_its_limit_with_a_checkpoint_and_is_queued_again(tmp_path: Path, data: str) -> None:
    with Run(tmp_path / "run", "run", *TRAIN, "--epochs", "100000", "--data", data, "--checkpoint=saved") as run:
        while "1/100000 " not in run.log:
            assert run.process.poll() is None, run.log
            time.sleep(0.05)
        run.process.send_signal(10)  # SIGUSR1, as #SBATCH --signal has it
        assert run.process.wait(HANG_S) == 0, run.log
    assert "Stopped (status 75): job 7 is queued again." in run.log
    assert (run.folder / "scontrol.log").read_text() == "requeue 7\n"
    assert [*(run.folder / "saved").glob("checkpoint-*/manifest.json")]


@pytest.mark.parametrize(("status", "refuses"), [(75, "127"), (137, "0")])
def test_a_job_that_is_not_queued_again_does_not_say_so(tmp_path: Path, status: int, refuses: str) -> None:
    """Where the nodes have no scontrol, and where a program has crashed after the signal."""
    install(tmp_path, launch=f"trap '' USR1; sleep 0.2; kill -USR1 $PPID; sleep 0.2; exit {status}")
    env = {"LAUNCH": f"{tmp_path}/launch", "REFUSES": refuses} | pretended(tmp_path, "MPICH")
    with Run(tmp_path / "my.sbatch files", "run", "my.py", **env) as run:
        assert run.process.wait(HANG_S) == status
    assert "is queued" not in run.log and ("Submit it again" in run.log) == (status == 75)


SAVING = "--checkpoint checkpoints-7 --checkpoint-every 100 --resume"
SWEEP = {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}


@pytest.mark.parametrize(
    ("script", "words", "line"),
    [
        ("train", "--epochs 9", f"-m hpcdl train --batch-size 64 {SAVING} --epochs 9"),
        ("train", "--mode federated", f"-m hpcdl train {SAVING} --mode federated"),
        ("array", "", "-m hpcdl train --batch-size 64 --lr 0.05 --log-dir results/hpcdl-array-7/lr=0.05"),
        ("allreduce", "--max 1M", "-m hpcdl bench --format json --output results/hpcdl-allreduce-7.json --max 1M"),
        ("gpu", "", f"{JOBS}/gpu.py"),
        ("gpu", "--report r.md", "-m hpcdl doctor --report r.md"),
        ("gpu", "--routes --max 1M", "-m hpcdl bench --min 1MiB --max 256MiB --factor 16 --routes --max 1M"),
    ],
)
def test_a_copy_of_a_job_finds_env_sh_and_starts_its_program(
    tmp_path: Path, script: str, words: str, line: str
) -> None:
    install(tmp_path, launch='shift; echo "started: $*"')
    env = {"LAUNCH": f"{tmp_path}/launch", "HPCDL_JOBS": str(JOBS)} | SWEEP | pretended(tmp_path, "MPICH")
    with Run(tmp_path / "run", script, *words.split(), **env) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert f"started: {line}" in run.log.splitlines()


def test_a_value_of_a_sweep_stays_text(tmp_path: Path) -> None:
    install(tmp_path, launch='echo "${@: -1}"')
    env = {"LAUNCH": f"{tmp_path}/launch", "VALUES": "x a&b\\&"} | SWEEP | pretended(tmp_path, "MPICH")
    with Run(tmp_path / "run", "run", "my.py", "by-{}", **env) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert run.log.splitlines()[-1] == "by-a&b\\&"


@pytest.mark.parametrize(("status", "then"), [(0, ["then 0"]), (3, ["then 3"]), (75, [])])
def test_a_printed_job_is_a_screenful_and_takes_edits(
    tmp_path: Path, status: int, then: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A line after the launch line runs, unless the program has stopped to be continued."""
    monkeypatch.setattr("hpcdl.cli.job.partitions", list)
    monkeypatch.delenv("LOADEDMODULES", raising=False)
    assert main(["job"]) == 0
    text = capsys.readouterr().out
    assert len(text.splitlines()) <= 35
    edited = text.replace('run_program "$@"', "export MINE=yes\nrun_program my.py --lr 1") + 'echo "then $?"\n'
    (tmp_path / "mine.sbatch").write_text(edited.replace("\nMODULES=", "\nset -u\nMODULES="))
    install(tmp_path, launch=f'shift; echo "$MINE $*"; exit {status}')
    with Run(tmp_path / "run", f"{tmp_path}/mine", LAUNCH=f"{tmp_path}/launch", SLURM_JOB_NAME="mine") as run:
        assert run.process.wait(HANG_S) == status, run.log
    assert re.findall("^(?:yes|then).*", run.log, re.MULTILINE) == ["yes -m hpcdl.run my.py --lr 1", *then]


@pytest.mark.parametrize("released", ["env.sh", "run.sbatch"])
def test_a_released_file_works_beside_the_new_ones(tmp_path: Path, released: str) -> None:
    old = subprocess.run(["git", "show", f"73688df:jobs/{released}"], cwd=ROOT, capture_output=True)
    if old.returncode:
        pytest.skip("the git history lacks the release")
    copy = shutil.copytree(JOBS, tmp_path / "jobs")
    (copy / released).write_bytes(old.stdout)
    install(tmp_path, launch='shift; echo "started: $*"')
    env = {"LAUNCH": f"{tmp_path}/launch", "HPCDL_JOBS": str(copy)} | pretended(tmp_path, "MPICH")
    with Run(tmp_path / "run", "train", **env) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert f"started: -m hpcdl train --batch-size 64 {SAVING}" in run.log.splitlines()


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("train.py a --lr 3", "train.py a --lr 3"),
        ("-m hpcdl train", "my.py ARGUMENTS"),
        ("--node 2", "my.py ARGUMENTS"),
    ],
)
def test_arguments_of_the_program_are_sent_to_sbatch(
    words: str, hint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    assert main(["job", *words.split()]) == 2
    out, err = capsys.readouterr()
    assert not out and "unrecognised argument" in err and err.endswith(f"then sbatch run.sbatch {hint}\n")


SINFO = "echo 'fast 3 64+ 2-00:00:00 gpu:a100:4(S:0-1)'; echo 'short* 1 16 30:00 (null)'"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "nodes=1 ntasks-per-node=2 time=00:30:00"),
        ("cuda.py --time 36h", "partition=fast nodes=2 gpus-per-node=4 cpus-per-task=16 time=36:00:00"),
        ("cuda.py --device cpu --nodes 1x8 --account a", "ntasks-per-node=8 account=a"),
        *((words, "") for words in ("--time 1h", "--nodes 2x2", "--partition none", "--partition short --device gpu")),
    ],
)
def test_a_written_job_fits_the_cluster_and_the_program_or_is_refused(
    words: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    install(tmp_path, sinfo=SINFO)
    (tmp_path / "cuda.py").write_text("model.cuda()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["job", *words.split()]) == (0 if expected else 2)
    assert {*expected.split()} <= {*re.findall(r"^#SBATCH --(\S+)", capsys.readouterr().out, re.MULTILINE)}


# What mpiexec does at a start, of whose words it keeps a line: the ranks begin, and the last one writes its status.
LAUNCH = 'echo "$@" >> starts; starts=$(wc -l < starts); '
BEGIN, END = 'touch "$HPCDL_BEGUN"; ', 'echo 3 > "$STATUS"'
STARTS = {"late": f"[ $starts = 1 ] || {{ {BEGIN}{END}; }}", "lost": BEGIN, "misled": "exit 2"}


@pytest.mark.thorough
def test_fault_tolerant_begins_again_until_the_ranks_have_begun_and_ends_with_their_status(tmp_path: Path) -> None:
    def played(how: str) -> tuple[int, str, list[str]]:
        (tools := tmp_path / f"{how}-tools").mkdir()
        install(tools, launch=LAUNCH + STARTS[how])
        env = {"LAUNCH": f"{tools}/launch"} | pretended(tools, "Open MPI")
        with Run(tmp_path / how, "fault_tolerant", "--epochs", "9", **env) as run:
            status = run.process.wait(HANG_S)
        assert not [*run.folder.glob(".*")]
        return status, run.log, (run.folder / "starts").read_text().splitlines()

    found = side_by_side(played, STARTS)
    status, log, starts = found.pop("late")
    assert (status, len(starts)) == (3, 2) and "the ranks have not begun" in log
    assert re.match(r"--with-ft ulfm .* -m hpcdl train --survive --status \S+ --epochs 9$", starts[0])
    for status, log, starts in found.values():
        assert (status, len(starts)) == (1, 1) and "no rank has come to the end; mpiexec ended with" in log

    with Run(tmp_path / "run", "fault_tolerant", **pretended(tmp_path, "MPICH")) as run:
        assert run.process.wait(HANG_S) == 1
    assert "only Open MPI's ULFM lets ranks continue without a failed one" in run.log


ENDINGS = {
    "run_program 3; echo cleaned": 3,
    "run_ranks 3; echo cleaned; exit 0": 3,
    "run_program 3; run_program 0; echo cleaned": 3,
    "run_program 3 | tee out; echo cleaned": 3,
    "trap 'echo cleaned; exit $status' EXIT; run_program 3; status=$?": 3,
    "trap 'echo cleaned' EXIT; run_program 3; true": 3,
    "set -eu; trap 'echo cleaned' EXIT; run_program 3": 3,
    "set -eu; run_program 0; echo cleaned": 0,
    "run_program 3; echo cleaned; exit 5": 5,
    "run_program 3 || echo cleaned": 0,
    "if ! run_program 3; then echo cleaned; fi": 0,
    "for TRY in 3 0; do export TRY; run_program TRY; done; echo cleaned": 0,
}


def with_ending(folder: Path, ending: str, **env: str) -> Run:
    """Run run.sbatch with these last lines. Its program exits with the status that is its name."""
    warn = '[ -z "$WARNED" ] || { trap "" USR1; sleep 0.2; kill -USR1 $PPID; sleep 0.5; }'
    install(folder, launch=warn + "; exit $((${WARNED:-${@: -1}}))")
    (folder / "mine.sbatch").write_text((JOBS / "run.sbatch").read_text().replace('run_program "$@"', ending))
    return Run(folder / "run", f"{folder}/mine", LAUNCH=f"{folder}/launch", **pretended(folder, "MPICH"), **env)


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_failed_program_fails_the_job_after_its_clean_up_unless_the_script_handles_it(tmp_path, ending):
    with with_ending(tmp_path, ending) as run:
        assert run.process.wait(HANG_S) == ENDINGS[ending], run.log
    assert run.log.splitlines().count("cleaned") == 1 and not [*run.folder.glob(".hpcdl*")]


@pytest.mark.parametrize(
    ("ending", "status"), [("run_program my.py", "75"), ('run_ranks my.py; scontrol requeue "$SLURM_JOB_ID"', "138")]
)
def test_a_task_of_an_array_requeues_only_itself(tmp_path, ending, status):
    with with_ending(tmp_path, ending, WARNED=status, **SWEEP) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert (run.folder / "scontrol.log").read_text() == "requeue 7_1\n"
