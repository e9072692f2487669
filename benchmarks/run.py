"""Install what a study needs, and run it: make bench NAME=steps ARGS=...

A study is a folder with a run.py, in one of three groups. It needs no entry here unless it differs from the default:
MPICH's and Open MPI's environments, both with the folder's requirements.txt if it has one.
"""

import os
import runpy
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
GROUPS = {
    "speed": "the collectives and messages, measured or simulated",
    "training": "training steps, beside torch's own",
    "techniques": "what the survey's methods do to accuracy, traffic and failures",
}
NAMES = {"collectives": "speed"}
"""The folders whose study has another name."""

UNDER_ONE_MPI = {"calibrate", "compression", "federated", "large-batch", "recommended", "scale", "sgd-variants"}
UNDER_OPEN_MPI = {"survive-cost", "survive-soak"}
IN_ONE_SESSION = {"compression", "recommended", "sgd-variants"}
"""Their four ranks share cores. Unless MPICH's are in one session, a rank that waits does not give its core away."""
IN_THE_OVERVIEW = {"racks", "speed", "steps", "torchrun", "wide"}
"""The studies from whose results overview.py makes the README's table and overview.md."""


def studies(group: str) -> dict[str, Path]:
    """Return the folders of a group's studies, by their names."""
    folders = [program.parent for program in (ROOT / "benchmarks" / group).glob("*/run.py")]
    return {NAMES.get(folder.name, folder.name.replace("_", "-")): folder for folder in folders}


def listing() -> str:
    """Name all studies, by group."""
    return "\n".join(f"{group}/: {subject}\n  {' '.join(sorted(studies(group)))}" for group, subject in GROUPS.items())


def run(*command: str | Path) -> None:
    """Run a command in the repository's root. Raise CalledProcessError if it fails."""
    subprocess.run(command, cwd=ROOT, check=True)


def environment(mpi: str) -> str:
    """Make the environment of this MPI, and return its Python."""
    run("make", "--no-print-directory", "venv", f"MPI={mpi}")
    return ".venv/bin/python" if mpi == "mpich" else f".venv-{mpi}/bin/python"


def install(python: str, *packages: str | Path) -> None:
    """Install packages in the versions that the project pins."""
    run(python, "-m", "pip", "install", "--quiet", "--constraint", "constraints.txt", *packages)


def prepare(name: str, folder: Path) -> str:
    """Install what the study needs, and return the Python that runs it."""
    requirements = folder / "requirements.txt"
    if name in UNDER_ONE_MPI:
        return environment(os.environ.get("MPI", "mpich"))
    if name in UNDER_OPEN_MPI:
        return environment("openmpi")
    if name == "frameworks":  # its many packages stay out of the tests' environments
        python = ".venv-frameworks/bin/python"
        run(sys.executable, "-m", "venv", ".venv-frameworks")
        install(python, "--editable", ".[mpich,torch]", "-r", requirements)
        return python

    pythons = [environment("mpich"), environment("openmpi")]
    if requirements.exists():
        for python in pythons:
            install(python, "-r", requirements)
    if name == "speed":
        try:
            environment("impi")
        except subprocess.CalledProcessError:  # its wheel does not exist for every platform
            print("Intel MPI could not be installed; measuring without it", flush=True)
    return pythons[0]


def main(name: str = "", *arguments: str) -> int:
    """Run the study with these arguments, and return its exit status."""
    folders = {study: folder for group in GROUPS for study, folder in studies(group).items()}
    if name not in folders:
        print(f"There is no study {name!r}. NAME is one of these, in benchmarks/:\n{listing()}", file=sys.stderr)
        return 2
    try:
        python = os.environ.get("PYTHON") or prepare(name, folders[name])
        if name in IN_ONE_SESSION:
            runpy.run_path(str(ROOT / "tests/tools/startup/one_session.py"))["preload"]()
        run(python, folders[name] / "run.py", *arguments)
        if name in IN_THE_OVERVIEW:
            run(python, "benchmarks/overview.py")
    except subprocess.CalledProcessError as error:
        return error.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
