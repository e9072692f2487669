"""Do what the README and the manual tell a newcomer, on a newcomer's machine: make test-all PARTS=newcomer.

That is an ordinary user, with a fresh clone whose path has a space, and PyPI's own torch, which brings NVIDIA's wheels.
A command must succeed, print what the README shows, and not warn. It takes about 12 GB of disk.
After the clone it tries the INSTALLATIONS that the arguments name, or all of them.
"""

import os
import platform
import pwd
import re
import shutil
import stat
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "support"))

import pages
from pages import ROOT

USER = pwd.getpwnam("nobody") if os.getuid() == 0 else pwd.getpwuid(os.getuid())
NETWORK = re.compile(r"PIP_|\w+_PROXY$|SSL_CERT_|\w+_CA_BUNDLE$", re.IGNORECASE)
"""The variables that the newcomer inherits, besides PATH."""
WARNING = re.compile(r"(?m)^(?!WARNING: ).*(?:[Ww]arning\b|\d warnings|\bWARN).*")
"""A line that warns. Those that begin with "WARNING: " are pip's, about its own configuration."""
LIMIT_S = 3600
OVER_UCX = "OMPI_MCA_pml=ucx OMPI_MCA_pml_ucx_tls=any OMPI_MCA_pml_ucx_devices=any"


class Newcomer:
    """A user with an empty home folder and a clone in it, who types commands into a shell."""

    def __init__(self, home):
        self.home = home
        self.clone = home / "my projects" / "hpcdl"
        self.failures = []
        self.variables = {name: value for name, value in os.environ.items() if NETWORK.match(name)}
        self.variables |= {"HOME": str(home), "USER": USER.pw_name, "PATH": os.environ["PATH"], "LANG": "C.UTF-8"}
        self.variables["CLONE"] = str(self.clone)
        clone_with_changes(self.clone)
        subprocess.run(["chown", "-hR", f"{USER.pw_uid}:{USER.pw_gid}", home], check=True)

    def type(self, line, *shown, folder=None):
        """Run a line of shell, by default in the clone, and note a failure. `shown` are blocks or patterns."""
        print(f"$ {line}", flush=True)
        began = time.monotonic()
        identity = {"user": USER.pw_uid, "group": USER.pw_gid, "extra_groups": []} if os.getuid() == 0 else {}
        done = subprocess.run(
            ["timeout", "--kill-after=10", str(LIMIT_S), "bash", "-ec", line],
            cwd=folder or self.clone, env=self.variables, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **identity,
        )  # fmt: skip
        problems = [f"status {done.returncode}"] * bool(done.returncode) + WARNING.findall(done.stdout)[:3]
        for expected in shown:
            patterns = [expected] if isinstance(expected, str) else pages.patterns_of(expected)
            problems += [f"it did not print {each}" for each in patterns if not re.search(each, done.stdout)]
        print(f"{done.stdout}({time.monotonic() - began:.0f} s)\n", flush=True)
        self.failures += [f"{line}: {problem}" for problem in problems]

    def save(self, folder, word):
        """Save the README's program with this word. Return the command that runs it, and the block with its output."""
        program, shown = pages.readme_use(word)
        command = program.partition("\n")[0].removeprefix("# ")
        (folder / command.split()[-1]).write_text(program)
        return command, shown


def clone_with_changes(folder):
    """Clone the repository, with its uncommitted changes and new files."""
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", "--no-checkout", ROOT, folder], check=True)
    subprocess.run(["git", "reset", "--quiet"], cwd=folder, check=True)
    pages.copy_of_the_repository(folder)


def provide_python(user):
    """Give the user the project's version of Python, where the machine's lies in a folder that only root can read."""
    if os.getuid() == 0 and not all(each.stat().st_mode & stat.S_IXOTH for each in Path(sys.base_prefix).parents):
        version = (ROOT / ".python-version").read_text().strip()
        user.type(f"micromamba create -qy --prefix ~/python --override-channels -c conda-forge python={version}")
        user.variables["PATH"] = f"{user.home}/python/bin{os.pathsep}{user.variables['PATH']}"


def in_the_clone(user):
    """The README's commands for make. With ===, pip takes no local build of torch, such as 2.13.0+cpu."""
    version = re.search(r"(?m)^torch==(\S+)", (ROOT / "constraints.txt").read_text())[1]
    (user.home / "pypi.txt").write_text(f"torch==={version}\n")
    user.type("PIP_CONSTRAINT=~/pypi.txt make run", r"(?m)^ +6/6 .* 9\d\.\d+ ?%")
    if platform.machine() == "x86_64":
        user.type(".venv/bin/python -c 'import torch; print(torch.__version__)'", rf"{version}\+cu")
    user.type("make test", r"\d+ passed")
    on_gpus(user)


def on_gpus(user, variables=""):
    _, shown = user.save(user.clone, "import cupy")
    user.type(f"make run-gpu PROGRAM=ring.py {variables}", shown)
    user.type(f"make run-gpu {variables}", "ring: right")
    # MPICH leaves a file when a job aborts, as in the README's mistake. The doctor rightly warns.
    user.type("find /dev/shm -maxdepth 1 -user $USER -name 'mpich_shm_*' -newer ~/pypi.txt -print -delete")
    user.type(f"make check-gpu {variables}", "Verdict: PASSED", "ring by NCCL: cupy")


def outside_the_clone(user, activate, archive, extras):
    """Install a built archive without pins into the environment that `activate` enters, and use it."""
    folder = user.home / "my work"
    user.type(f'mkdir -p "{folder}" && cp examples/unchanged_ddp.py "{folder}"')

    def type_there(line, *shown):
        user.type(f"{activate}; {line}", *shown, folder=folder)

    type_there(f'pip install --quiet "$(echo "$CLONE"/dist/*.{archive})[{extras}]" pytest')
    type_there("python -c 'import hpcdl.kernel._native, torch; print(torch.__version__)'")
    for word in "numpy.full", "DistributedDataParallel(", "pytest.mark.ranks":
        type_there(*user.save(folder, word))
    command, shown = user.save(folder, "hpcdl.barrier()")
    type_there(f"! {command}", shown)
    command, shown = pages.readme_use("HPCDL_REPLACE_GLOO")
    type_there(f"OMP_NUM_THREADS=1 {command.replace('examples/', '')}", shown)  # or torchrun warns that it sets it
    type_there('cp "$CLONE"/examples/tasks/moons.py . && mpiexec -n 2 hpcdl train moons.py')
    type_there("mpiexec -n 2 hpcdl selftest", " 0 failed")
    type_there("pip install --quiet --no-deps mlxtend && mpiexec -n 2 hpcdl train --epochs 1", r"(?m)^ +1/1 ")


def from_a_wheel(user):
    user.type("python3 -m venv ~/pip")
    outside_the_clone(user, ". ~/pip/bin/activate", "whl", "mpich,train")
    on_gpus(user, "PYTHON=$HOME/pip/bin/python MPIEXEC=$HOME/pip/bin/mpiexec")  # beside the newest torch
    user.type("rm -r ~/pip")


def from_source_under_conda(user):
    if not shutil.which("micromamba"):
        print("There is no micromamba, so conda-forge's Python and Open MPI were not tried")
        return
    user.type("micromamba create -qy --prefix ~/conda --override-channels -c conda-forge python pip openmpi")
    outside_the_clone(user, f"export PATH=~/conda/bin:$PATH {OVER_UCX}", "tar.gz", "train")


INSTALLATIONS = {"wheel": from_a_wheel, "conda": from_source_under_conda}


def main():
    installations = [INSTALLATIONS[name] for name in sys.argv[1:] or INSTALLATIONS]
    with tempfile.TemporaryDirectory(prefix="hpcdl-newcomer-") as home:
        user = Newcomer(Path(home))
        provide_python(user)
        in_the_clone(user)
        user.type(".venv/bin/pip install --quiet build && .venv/bin/python -m build >/dev/null && rm -r .venv")
        for install_and_use in installations:
            install_and_use(user)
    return "\n".join(["What a newcomer would meet:", *user.failures]) if user.failures else 0


if __name__ == "__main__":
    sys.exit(main())
