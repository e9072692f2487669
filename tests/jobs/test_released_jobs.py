"""Job files of every release keep working. released/ has those of 0.4.0 and 0.5.0; the others come from git."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from job_scripts import ARRAY, JOBS, RELEASES, Run, files_of, finished, install, template
from limits import HANG_S

pytestmark = pytest.mark.real_start


RELEASED = Path(__file__).with_name("released")
HEAD = (RELEASED / "run.sbatch").read_text().rpartition("\nrun_program")[0]
PLAIN = 'run_program() { launch "$@" || return; }; run_ranks() { launch "$@" || return; }'
STRICT, POSIX = "set -euo pipefail; IFS=$'\\n\\t'", ("bash", "--posix")
CLEANS = "trap 'echo \"cleaned $1 $2\"' EXIT"


def script(top, body, head=HEAD):
    return f"{top}\n{head}\n{body}\n"


HANDLED = [
    "run_program 0; echo then",
    "for batch in 64 32; do run_program once; if [ $? = 0 ]; then break; fi; done",
    "run_program 3; if [ $? = 3 ]; then exit 0; fi",
    "run_program once | tee out; run_program once | tee out",
    "run_program 3 & wait $! || echo handled",
    "run_program 3 || echo handled",
    "if ! run_ranks 3; then echo handled; fi",
    "run_program 3; run_program 0; echo then",
    "run_program 3; echo then; exit 5",
    "finish() { exit 0; }; run_program 3 | cat; finish",
    "(set +e; run_program 3; run_program 0) | cat",
    "run_program 3",
    "run_program 3 & wait $!",
]
TOPS = ["", "set -e", STRICT, "set -f; IFS=,", CLEANS, f"{CLEANS}; {STRICT}", "set -e; trap '[ -d x ] && rm -r x' EXIT"]
CASES = len(HANDLED) * len(TOPS)


@pytest.mark.exhaustive(but=["1", "3"])
@pytest.mark.thorough
@pytest.mark.parametrize("case", range(CASES))
def test_a_script_that_handles_its_status_ends_as_in_plain_bash(tmp_path, case):
    top, body = TOPS[case % len(TOPS)], HANDLED[case % len(HANDLED)]
    shell = Random(case).choice([("bash",), POSIX])
    ours = finished(tmp_path / "ours", script(top, body), "a", "b", shell=shell)
    plain = finished(tmp_path / "plain", script(top, body, PLAIN), "a", "b", shell=shell)
    assert (ours.status, ours.lines, ours.leftovers) == (plain.status, plain.lines, []), (top, body, shell)


UNHANDLED = [
    f"{CLEANS}; run_program 3 2>&1 | tee out",
    f"run_ranks 3; {CLEANS}; true",
    f"{CLEANS}; run_program 3 & wait",
    f"run_program 3 | cat; trap - EXIT; {CLEANS}",
    f"{CLEANS}; run_program 3; run_program 4 || true",
    f"{CLEANS}; (until [ -e ready ]; do sleep 0.02; done; run_program 3; : > finish) & run_program wait; wait",
    f"{CLEANS}; cd /; x=$(run_program 3); true",
    "trap 'echo cleaned $1 $2; exit' EXIT; run_program 3; true",
    "trap 'status=$?; echo cleaned $1 $2; exit $status' EXIT; run_program 3; true",
    "set -e; trap 'echo cleaned $1 $2; [ -d x ] && rm -r x' EXIT; run_program 3 | cat",
]


@pytest.mark.exhaustive(but=["0-bash", "2-posix"])
@pytest.mark.thorough(but="0-bash")
@pytest.mark.parametrize("shell", [("bash",), POSIX], ids=["bash", "posix"])
@pytest.mark.parametrize("case", range(len(UNHANDLED)))
def test_a_crash_that_nothing_handles_fails_the_job_after_its_trap(tmp_path, case, shell):
    run = finished(tmp_path, script("", UNHANDLED[case]), "a", "b", shell=shell)
    assert (run.status, run.lines[-1], run.log.count("cleaned"), run.leftovers) == (3, "cleaned a b", 1, []), run.log


@pytest.mark.thorough
def test_sh_need_not_be_bash(tmp_path):
    run = finished(tmp_path, script(f"set -e; {CLEANS}", "run_program 3"), "a", "b", shell=("sh",))
    assert (run.status, run.lines) == (3, ["exits with 3", "cleaned a b"])


LINES = {"plain": "@", "tee": "@ 2>&1 | tee out", "&": "@ & wait $!", "function": "f() { @; }; f"}


@pytest.mark.exhaustive(but=["tee", "plain"])
@pytest.mark.thorough(but="plain")
@pytest.mark.parametrize("line", LINES)
def test_the_signal_stops_the_program_and_requeues_only_this_task(tmp_path, line):
    body = LINES[line].replace("@", "run_program wait") + "\necho goes on"
    with Run(tmp_path, script(f"{CLEANS}; {STRICT}", body), "a", "b", **ARRAY) as run:
        run.until_ready()
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.lines) == (0, ["saved", "Stopped (status 75): job 7 is queued again.", "cleaned a b"])
    assert (run.requeued, run.leftovers) == (["requeue 7_1"], [])


@pytest.mark.thorough
def test_a_pipe_saves_at_the_time_that_the_file_names(tmp_path):
    squeue = "until [ -e ready ]; do sleep 0.02; done; echo 0:00"
    run = finished(tmp_path, script("", "run_program wait | tee out"), programs={"squeue": squeue})
    assert (run.status, run.requeued) == (0, ["requeue 7"])


@pytest.mark.thorough
def test_a_program_that_starts_after_the_signal_still_saves(tmp_path):
    squeue = "until [ -e ready ]; do sleep 0.02; done; echo 0:00"
    run = finished(tmp_path, script(STRICT, "kill -USR1 $$; run_program wait"), programs={"squeue": squeue})
    assert (run.status, run.lines[:1], run.requeued) == (0, ["saved"], ["requeue 7"])


@pytest.mark.exhaustive(but="&")
@pytest.mark.thorough
@pytest.mark.parametrize("noise", ["for i in 1 2 3 4; do sleep 0.$((i * 2)) & done", "trap : USR2"], ids=["&", "USR2"])
def test_nothing_else_that_wakes_the_shell_stops_a_pipe(tmp_path, noise):
    signals = "sleep 0.3; kill -USR2 $$; " * 3 if "USR2" in noise else "sleep 1; "
    body = (
        f"{noise}\n(until [ -e ready ]; do sleep 0.02; done; {signals}sleep 0.5; : > finish) &\nrun_program wait | cat"
    )
    run = finished(tmp_path, script("", body))
    assert (run.status, run.lines, run.requeued) == (0, [], [])


@pytest.mark.exhaustive(but="today")
@pytest.mark.thorough
@pytest.mark.parametrize("folder", [JOBS, RELEASED], ids=["today", "released"])
def test_train_sbatch_requeues_by_either_env_sh(tmp_path, folder):
    with Run(tmp_path, (RELEASED / "train.sbatch").read_text(), "wait", HPCDL_JOBS=str(folder), **ARRAY) as run:
        run.until_ready()
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.requeued) == (0, ["requeue 7_1"]), run.log


@pytest.mark.exhaustive(but="released-env.sh")
@pytest.mark.thorough
@pytest.mark.parametrize("released", ["env.sh", "run.sbatch"])
@pytest.mark.parametrize("train", [JOBS, RELEASED], ids=["today", "released"])
def test_a_released_file_beside_the_new_ones_works_or_names_the_remedy(tmp_path, train, released):
    copy = shutil.copytree(JOBS, tmp_path / "jobs")
    shutil.copy(files_of("73688df", tmp_path / "old", "jobs") / "jobs" / released, copy)
    run = finished(tmp_path, (train / "train.sbatch").read_text(), "0", HPCDL_JOBS=str(copy))
    if (train, released) == (RELEASED, "env.sh"):  # it evaluates today's run.sbatch
        assert run.status == 1 and run.log.count("\n") == 1 and "replace that by today's jobs/env.sh" in run.log
    else:
        assert (run.status, run.lines) == (0, ["exits with 0"]), run.log


@pytest.mark.exhaustive(but="merged-export MINE=1")
@pytest.mark.thorough
@pytest.mark.parametrize(("edit", "is_copied"), [("", False), ("export MINE=1", False), ("export MINE=1", True)])
@pytest.mark.parametrize("folder", [JOBS, RELEASED], ids=["merged", "released"])
def test_a_template_names_the_edits_of_env_sh_that_it_lacks(tmp_path, folder, edit, is_copied):
    (tmp_path / "env.sh").write_text((folder / "env.sh").read_text().replace("\nPYTHON=", f"\n{edit}\nPYTHON="))
    text = template("train", edit * is_copied)
    (tmp_path / "train.sbatch").write_text(text)
    run = finished(tmp_path, text, "0", programs={"scontrol": f"echo JobId=7; echo ' Command={tmp_path}/train.sbatch'"})
    warnings = [line.partition("env.sh: ")[2] for line in run.log.splitlines() if "env.sh: " in line]
    assert (run.status, warnings) == (0, [f"copy these lines into it: {edit}"] if edit and not is_copied else [])


@pytest.mark.thorough
def test_env_sh_leaves_a_job_its_variables_and_withholds_them_from_the_launcher(tmp_path):
    python = f"""[ "$1" = -c ] && exec echo 'MPI: ["Intel MPI", "", "/none"]'; exec {sys.executable} "$@" """
    programs = {"python": python, "mpiexec": 'echo "launcher: ${SLURM_NTASKS-}${SLURM_CPUS_PER_TASK-}"'}
    text = f'set -eu; source {JOBS}/env.sh; "${{launch[@]}}"; printenv SLURM_NTASKS OMP_NUM_THREADS'
    text += "; echo $here $ranks $mpi"
    variables = {"SLURM_NTASKS": "2", "SLURM_CPUS_PER_TASK": "3", "OMP_NUM_THREADS": "", "LAUNCH": ""}
    run = finished(tmp_path, text, programs=programs, **variables)
    assert run.lines == ["launcher: ", "2", "3", f"{JOBS} 2 Intel MPI"]


@pytest.mark.thorough
def test_a_loaded_module_is_not_loaded_again(tmp_path):
    top = 'module() { [ "$BASHPID" != $$ ] || echo "loads $2"; }'
    run = finished(tmp_path, script(top, ":"), MODULES="gcc mpi/4 cuda", LOADEDMODULES="gcc/13:mpi/4")
    assert (run.status, run.lines) == (0, ["loads cuda"])


@pytest.mark.thorough
def test_python_may_be_a_wrapper_that_enters_a_container(tmp_path):
    """Inside there is no SLURM, and the wrapper does not pass signals on."""
    python = f"""[ "$1" = -c ] && exec echo 'MPI: ["MPICH", "", "/none"]'; PATH=/none {sys.executable} "$@"; exit"""
    srun = '[ "$1" = --mpi=list ] && exec echo pmi2; echo "srun $1 $2 $3"; exec launch "$@"'
    with Run(tmp_path, script(STRICT, "run_program wait"), programs={"python": python, "srun": srun}, LAUNCH="") as run:
        run.until_ready()
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.lines[:2], run.requeued) == (0, ["srun -n 2 --mpi=pmi2", "saved"], ["requeue 7"])


@pytest.mark.exhaustive(but="8368694")
@pytest.mark.thorough
@pytest.mark.parametrize("release", RELEASES)
def test_every_stored_file_starts_its_program_also_by_todays_env_sh(tmp_path, release):
    old = files_of(release, tmp_path, "jobs") / "jobs"
    variables = ARRAY | {"SLURM_NTASKS": "2"}
    for file in sorted(set(old.glob("*.sbatch")) - {old / "fault_tolerant.sbatch"}):
        for folder in [old, JOBS][: 1 + ("env.sh" in file.read_text())]:
            run = finished(tmp_path / file.stem, file.read_text(), "3", HPCDL_JOBS=str(folder), **variables)
            assert (run.status, run.lines) == (3, ["exits with 3"]), (file, folder, run.log)


@pytest.mark.exhaustive(but="45e7756")
@pytest.mark.thorough
@pytest.mark.parametrize("release", RELEASES[1:])
def test_what_a_release_has_printed_saves_and_requeues(tmp_path, release):
    source = files_of(release, tmp_path, "src", "collectives", "jobs") / "src"
    install(tmp_path / "bin", sinfo="exit 1")
    env = os.environ | {"PYTHONPATH": str(source), "PATH": f"{tmp_path}/bin", "LOADEDMODULES": ""}
    done = subprocess.run([sys.executable, "-m", "hpcdl", "job"], env=env, capture_output=True, timeout=HANG_S)
    shutil.rmtree(source)
    with Run(tmp_path, done.stdout.decode(), "wait") as run:
        run.until_ready()
        run.process.send_signal(signal.SIGUSR1)
        status = 75 if "-m hpcdl start" in done.stdout.decode() else 0
        assert (run.status, run.requeued) == (status, ["requeue 7"]), run.log
