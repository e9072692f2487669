"""Run job scripts as SLURM would, with stand-ins for its commands and for the launcher."""

import io
import os
import re
import subprocess
import sys
import tarfile
import time
from contextlib import suppress
from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing.launch import environment, marked_pids, mpiexec

JOBS = ROOT / "jobs"
JOB = {"SLURM_JOB_NAME": "mine", "SLURM_JOB_ID": "7", "SLURM_TASKS_PER_NODE": "2", "SLURM_JOB_NODELIST": "h1"}
ARRAY = {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}
NOTE = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \S+, job [\d_]+, run \d+: ")
"""How hpcdl's lines in a job's log begin."""
COMMAND = r'(?:exec|"\$\{launch\[@\]\}") '
"""How the one command of a template begins."""
UNESCAPES = 'if [ "${2-}" = -Sc ]; then set -- "$1" "${@:4}"; set -- "${@#+}"; fi\n'
"""Begins a stand-in for the launcher: it does what the ranks' Python does with the words for Open MPI's mpiexec."""

STAND_INS = {
    # Real ranks, two of them, which are to find nothing of a SLURM.
    "srun": f"""[ "$1" = --mpi=list ] && exec echo pmi2
        while [[ $1 = [-0-9]* ]]; do shift; done
        unset ${{!SLURM_*}}
        exec {" ".join(mpiexec())} -n 2 "$@" """,
    "scontrol": '[ "$1" = show ] || echo "$@" >> "$HPCDL_TEST_JOB/scontrol.log"; exit ${REFUSES:-0}',
    "squeue": '[ "${@: -1}" = %L ] || printf "7 ${STATE:-RUNNING} 1:00:00 "; echo "${LEFT:-1:00:00}"',
    # One line of a rank's report, as in: report RANK ended 0
    "report": """[ "${HPCDL_REPORT-}" ] || exit 0
        exec 3<> "/dev/tcp/127.0.0.1/${HPCDL_REPORT##*:}"
        echo "${HPCDL_REPORT%@*} $1 $2 ${3-0}" >&3; cat <&3 > /dev/null""",
    # No ranks. The last word says what they do: exit with it, print their words, or wait for a signal or a file.
    "launch": UNESCAPES
    + """case ${@: -1} in
        wait) trap 'echo saved; exit 75' USR1; trap 'echo terminated; exit 75' TERM
              report 0 listening; : > ready
              until [ -e finish ]; do sleep 0.02; done ;;
        once) [ -e tried ] || { : > tried; exit 3; } ;;
        [0-9] | [0-9][0-9]) echo "exits with ${@: -1}"; exit "${@: -1}" ;;
        *) shift; echo "started: $*" ;;
    esac""",
}


def closing_line(log):
    """Return hpcdl's last line in a job's log, without its beginning and the run's duration."""
    return re.sub(r" after \d+:\d\d:\d\d", "", re.findall(f"(?m){NOTE.pattern}(.*)", log)[-1])


def install(folder, **programs):
    """Put programs into a folder, each a few lines of shell."""
    for name, script in programs.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"#!/bin/bash\n{script}\n")
        (folder / name).chmod(0o755)


def python_with(vendor):
    """Return a wrapper of this Python, whose mpi4py seems to load that vendor's MPI."""
    answer = f"""echo 'MPI: ["{vendor}", "", "/usr"]'"""
    return f'[[ $1 != -c || $2 != *get_vendor* ]] || exec {answer}\nexec "{sys.executable}" "$@"'


def template(name, before="", after=None):
    """Return a template with lines before its command. With `after`, the command loses its exec and gets that text."""
    head, command = re.fullmatch(rf"(?s)(.*\n)({COMMAND}.*)\n", (JOBS / f"{name}.sbatch").read_text()).groups()
    if after is not None:  # as the template's comment says
        head = head.replace("--signal=B:", "--signal=")
        command = command.removeprefix("exec ") if command.startswith("exec ") else f"({command})"
    return f"{head}{before}\n{command}{after or ''}\n"


def files_of(release, folder, *paths):
    """Unpack files of a release into a folder, and return that."""
    archive = subprocess.run(["git", "archive", release, *paths], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("the git history lacks the release")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(folder, **({"filter": "tar"} if hasattr(tarfile, "tar_filter") else {}))
    return folder


class Run:
    """One run of a script's text in a folder of its own. Nothing of it outlives the `with` block."""

    def __init__(self, folder, text, *words, programs=None, shell=("bash",), **env):
        self.folder = folder
        install(folder / "bin", **STAND_INS | (programs or {}))
        (folder / "slurm_script").write_text(text)
        ours = {"PATH": f"{folder}/bin:{os.environ['PATH']}", "HPCDL_TEST_JOB": str(folder), "LAUNCH": "launch"}
        ours["PYTHON"] = f"{folder}/bin/python" if "python" in (programs or {}) else sys.executable
        with (folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*shell, "slurm_script", *words],
                env=environment(JOB | ours | env),
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for pid in marked_pids(f"HPCDL_TEST_JOB={self.folder}"):
            with suppress(ProcessLookupError):
                os.kill(pid, 9)
        self.process.wait()

    def until(self, is_true):
        """Wait until the function is true, while the script runs."""
        deadline = time.monotonic() + HANG_S
        while not is_true():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log
            time.sleep(0.02)

    def until_ready(self):
        """Wait until the program listens, and until the shell, which may be slower, sleeps after launching it."""
        self.until((self.folder / "ready").exists)
        self.until(lambda: "State:\tS" in Path(f"/proc/{self.process.pid}/status").read_text())

    @property
    def status(self):
        return self.process.wait(HANG_S)

    @property
    def log(self):
        return (self.folder / "log").read_text()

    @property
    def lines(self):
        """The log without the lines that hpcdl adds."""
        return [line for line in self.log.splitlines() if not NOTE.match(line)]

    @property
    def closing(self):
        """The log's closing line, without its time, its job and its duration."""
        return closing_line(self.log)

    @property
    def requeued(self):
        file = self.folder / "scontrol.log"
        return file.read_text().splitlines() if file.exists() else []

    @property
    def leftovers(self):
        return [path.name for path in self.folder.glob(".*")]


def finished(folder, text, *words, **options):
    """Run a script to its end."""
    with Run(Path(folder), text, *words, **options) as run:
        run.process.wait(HANG_S)
    return run
