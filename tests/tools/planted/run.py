"""Plant each fault of this folder in a copy of the repository, and tell which test notices: as a table of Markdown.

A fault's test files run one after the other as `make test` runs them; if all pass, as CI does, and then with their
exhaustive cases. The exit status is 1 if CI misses a fault that is not known for that, or if one no longer applies.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from planted import writers
from planted.backend_faults import BACKEND
from planted.faults import FAULTS, Fault
from planted.job_faults import JOBS
from planted.plugin_faults import PLUGIN
from planted.waits import WAITS
from startup import one_session
from startup.fork_server import serving

MUTANTS = FAULTS + BACKEND + PLUGIN + JOBS
WAYS = {"make test": "quick", "CI": "thorough", "make test-all": "exhaustive"}
PYTEST = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=line"]
STARTUP = Path(__file__).resolve().parents[1] / "startup"
FORKED: dict[str, str] = {}
"""The variables of a fork server. All runs share it, as importing torch would take most of their time."""
LIMIT_S = 1800  # of one file, whose tests have limits of their own


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="*", help="their numbers, or words of their names or files; all if none")
    parser.add_argument("--tree", type=Path, default=Path(__file__).parents[3], help="another checkout to be tested")
    parser.add_argument("--sound", action="store_true", help="first run the files without a fault: they must pass")
    parser.add_argument("--waits", action="store_true", help="plant those of waits.py, on the emulated GPUs")
    given = parser.parse_args()
    stale = [fault.name for fault in MUTANTS + WAITS if not applies(fault, given.tree)]
    stale += [name for name, row in writers.PLANTED.items() if not writers.applies(*row[:4])]
    complaints = "".join(f"no longer applies: {name}\n" for name in stale)
    print(complaints, end="", flush=True)
    faults = enumerate(WAITS if given.waits else MUTANTS, 1)
    chosen = {n: fault for n, fault in faults if is_wanted(n, fault, given.faults) and fault.name not in stale}
    with tempfile.TemporaryDirectory(prefix="planted-") as name, ExitStack() as stack:
        folder = Path(name)
        copy(given.tree.resolve(), folder)
        os.environ["PYTHONPATH"] = f"{folder}/src{os.pathsep}{STARTUP}"
        one_session.preload()
        FORKED.update(stack.enter_context(serving(sys.executable)), OMP_NUM_THREADS="1")
        if given.sound and (failed := caught(folder, " ".join(fault.tests for fault in chosen.values()))):
            print(f"without a fault this fails already, by {' '.join(failed)}")
            return 1
        print("| | fault | in | noticed by | | s |\n|---|---|---|---|---|---|", flush=True)
        found = {number: plant(folder, number, fault) for number, fault in chosen.items()}
    print()
    for number, way in enumerate(WAYS, 1):
        count = sum(each in [*WAYS][:number] for each in found.values())
        print(f"{way} catches {count} of {len(found)}, {count / max(1, len(found)):.0%}")
    missed = [chosen[number] for number, way in found.items() if way not in ("make test", "CI")]
    print(*(f"not caught by CI: {fault.name} {fault.known}\n" for fault in missed), complaints, sep="", end="")
    return int(bool(stale) or any(not fault.known for fault in missed))


def applies(fault: Fault, tree: Path) -> bool:
    """Return whether the fault has exactly one place in the tree, and its test files exist."""
    file = tree / "src/hpcdl" / fault.file
    has_tests = all((tree / "tests" / f"{name}.py").exists() for name in fault.tests.split() if "=" not in name)
    return has_tests and file.exists() and file.read_text().count(fault.old) == 1 and fault.new != fault.old


def is_wanted(number: int, fault: Fault, words: list[str]) -> bool:
    text = f"{fault.name} {fault.file}"
    return not words or any(word == str(number) if word.isdecimal() else word in text for word in words)


def copy(tree: Path, folder: Path) -> None:
    """The files that git would commit, and what was made beside them, as another MPI and an emulated GPU."""
    names = "git ls-files -z --cached --others --exclude-standard"
    pack = f"{names} | tar -c --null -T - --ignore-failed-read 2>/dev/null | tar -x -C {folder}"  # some may be deleted
    subprocess.run(pack, shell=True, cwd=tree, check=True)
    (folder / "build").mkdir()
    emulators = *tree.glob("build/fake*"), *tree.glob("build/torchdevice")
    for made in (*tree.glob(".venv*"), *emulators, *tree.glob("src/hpcdl/kernel/*.so")):
        (folder / made.relative_to(tree)).symlink_to(made)


def plant(folder: Path, number: int, fault: Fault) -> str:
    """Have the fault in the file for as long as its tests run; which way it was caught, "" if it was not."""
    file, began = folder / "src/hpcdl" / fault.file, time.monotonic()
    file.write_text((right := file.read_text()).replace(fault.old, fault.new))
    way, test = caught(folder, fault.tests) or ("", "nobody")
    file.write_text(right)
    print(f"| {number} | {fault.name} | {fault.file} | {test} | {way} | {time.monotonic() - began:.0f} |", flush=True)
    return way


def caught(folder: Path, tests: str) -> tuple[str, str] | None:
    """The first test of these files that fails, behind the way in which it was run."""
    variables = dict(word.split("=") for word in tests.split() if "=" in word)
    for way, tier in WAYS.items():
        for name in dict.fromkeys(word for word in tests.split() if "=" not in word):
            if failed := first_failure(folder, [f"tests/{name}.py", f"--tiers={tier}"], variables):
                return way, failed
    return None


def first_failure(folder: Path, arguments: list[str], variables: dict[str, str]) -> str | None:
    """The first test that fails; nothing that was started outlives it."""
    mark = str(time.time_ns())
    # Many faults hang, so the limit is short. The copy comes ahead of the installed package.
    env = {"TEST_HANG_SECONDS": "60"} | os.environ | variables | {"PYTHONPATH": str(folder / "src"), "PLANTED": mark}
    if not arguments[0].startswith("tests/gpu/"):  # the emulators need a server of their own
        env |= FORKED | {"PYTHONPATH": f"{folder}/src{os.pathsep}{folder}/tests/tools/startup"}
    gpu = (
        ["env", "FAKECUDA_ORDER=late", f"PYTHON={sys.executable}", "tests/gpu/run.sh"]
        if arguments[0].startswith("tests/gpu/")
        else []
    )
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen([*gpu, *PYTEST, *arguments], cwd=folder, env=env, stdout=output, stderr=output)
        try:
            status = process.wait(LIMIT_S)
        except subprocess.TimeoutExpired:
            return "its time limit"
        finally:
            end(process, f"PLANTED={mark}".encode())
        output.seek(0)
        said = output.read()
    failed = re.search(r"^(?:FAILED|ERROR) (.+?)(?: - |$)", said, re.MULTILINE)
    if failed and (status == 1 or "::" in failed[1]):  # a KeyboardInterrupt that escapes from a test gives status 2
        return failed[1].removeprefix("tests/")
    if status not in (0, 5):  # else all have passed, or there was none; a file that cannot be read tells nothing
        print(f"pytest {' '.join(arguments)} ended with status {status}:\n{said[-3000:]}", file=sys.stderr)
    return None


def end(process: subprocess.Popen[bytes], mark: bytes) -> None:
    """End what is left of a run, first as Ctrl-C does: ranks have sessions of their own, but keep the variables."""
    if process.poll() is None:
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # it has just ended, or is somebody else's
            if mark in file.read_bytes().split(b"\0"):
                os.kill(int(file.parent.name), signal.SIGKILL)
    process.wait()


if __name__ == "__main__":
    sys.exit(main())
