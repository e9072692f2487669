"""One mpiexec that runs pytest for a starter. Its request and the ranks' events pass through files in a folder."""

from __future__ import annotations

import json
import os
import pickle
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from hpcdl.testing import rank_main
from hpcdl.testing.launch import Job
from hpcdl.testing.merge import Event, name_ranks
from hpcdl.testing.options import command_line, python_arguments, write_options
from hpcdl.testing.requirements import all_stacks
from hpcdl.testing.selection import Listing, ListRequest, RunRequest
from hpcdl_plugins.pytest_clean_up import NO_CLEAN_UP
from hpcdl_plugins.pytest_marks import FOLDER

START_LIMIT_S = 180  # longer than the ranks' limit, so that they can dump their stacks first
OUTPUT_TAIL = 6000  # characters of a dead job's output to show


class Death(NamedTuple):
    """Why a job has ended before its first test. A new one would, too."""

    reason: str
    output: str


class RankJob:
    """The ranks go through steps: the collection, each test, and a last teardown if they stop early."""

    def __init__(
        self,
        config: pytest.Config,
        size: int,
        files: Iterable[str],
        request: ListRequest | RunRequest,
        *,
        cleans_up: bool = True,
        **options: int,
    ) -> None:
        """Start the ranks on these files. `cleans_up` runs the project's clean-up; `options` override pytest's."""
        self.size = size
        self.is_uncaptured = config.option.capture == "no" and isinstance(request, RunRequest)
        # In pytest's cache folder, since ranks on other hosts see the project but not this host's /tmp.
        parent = config.cache.mkdir("ranks") if hasattr(config, "cache") else None
        self.folder = Path(tempfile.mkdtemp(dir=parent, prefix="start-"))
        (self.folder / "request").write_bytes(pickle.dumps(request))
        write_options(config, self.folder, size, **options)
        if not cleans_up:
            (self.folder / NO_CLEAN_UP).touch()
        self.unread: list[deque[Event]] = [deque() for _ in range(size)]
        self.offsets, self.status = [0] * size, ""
        self.has_begun_a_test = self.has_failure = False
        # Users may set MPI4PY_RC_INITIALIZE=0 to keep a login node from starting MPI. The ranks must start it.
        env = {name: "1" for name in ["MPI4PY_RC_INITIALIZE"] if name in os.environ}
        # One seed gives a set of strings the same order on all ranks, in all jobs, and in all shards.
        if not os.environ.get("PYTHONHASHSEED", "").isdecimal():
            env["PYTHONHASHSEED"] = "1"
        with open(self.folder / "output", "wb") as file:
            output = None if self.is_uncaptured else file
            self.job = Job(
                size,
                *(*python_arguments(), rank_main.__file__, str(self.folder / "path")),
                *(*command_line(config), *dict.fromkeys(files)),
                env=env | {FOLDER: str(self.folder), "PYTEST_ADDOPTS": ""},
                cwd=config.invocation_params.dir,
                stdout=output,
                stderr=output,
            )

    def read(self) -> None:
        """Read the ranks' new complete lines. The files are opened anew each time, for network file systems."""
        for rank, unread in enumerate(self.unread):
            with suppress(FileNotFoundError), open(self.folder / f"events-{rank}", "rb") as file:
                file.seek(self.offsets[rank])
                while (line := file.readline()).endswith(b"\n"):  # otherwise the rank is still writing it
                    self.offsets[rank] += len(line)
                    unread.append(event := json.loads(line))
                    self.has_begun_a_test |= event[0] == "begin"
                    self.has_failure |= event[0] == "report" and event[1]["outcome"] == "failed"

    def next_step(self, show: Callable[[list[Event]], object]) -> tuple[list[list[Event]], bool]:
        """Wait for the ranks' next step. Return each rank's events, and whether all have finished it.

        Logs and terminal output go to `show` as they arrive. A job that exceeds its limits by far is killed.
        """
        ranks: list[list[Event]] = [[] for _ in range(self.size)]
        waiting = {*range(self.size)}
        start_time = time.monotonic()
        limit_s = 0.0
        has_ended = has_read = is_lost = False
        while True:
            for rank, unread in enumerate(self.unread):
                while unread and (rank in waiting or unread[0][0] == "lost"):  # it may give up while it waits
                    kind, data = event = unread.popleft()
                    is_lost |= kind == "lost"
                    if kind == "end":
                        waiting.remove(rank)
                    elif kind in ("log", "text"):
                        show([event])
                    else:
                        ranks[rank].append(event)
                        limit_s = data["s"] if kind == "begin" else limit_s
            if (is_complete := not waiting and not is_lost) or has_ended:
                return ranks, is_complete
            if time.monotonic() > start_time + 2 * limit_s + START_LIMIT_S:
                self.end_processes()
            if has_read:
                time.sleep(0.05)  # the ranks may need this core
            has_ended = self.job.process.poll() is not None  # first, so that its last events are read
            has_read = True
            self.read()

    def listings(self) -> list[Listing]:
        """Return each rank's answer to a `ListRequest`."""
        return [pickle.loads((self.folder / f"listing-{rank}").read_bytes()) for rank in range(self.size)]

    def death(self, ranks: list[list[Event]]) -> Death:
        """Describe the end of a job that has not finished its collection, given the events of that step."""
        reasons = [data for events in ranks for kind, data in events if kind in ("note", "lost")]
        files = [next((data for kind, data in reversed(events) if kind == "importing"), None) for events in ranks]
        for file in dict.fromkeys(filter(None, files)):
            numbers = [rank for rank, each in enumerate(files) if each == file]
            reasons.insert(0, f"{name_ranks(numbers)} did not finish collecting {file}.")
        output = "\n".join([*reasons, self.output()])
        return Death("\n".join([*reasons, self.describe_end("before this test began")]), output)

    def ask_to_stop(self, *, at_once: bool) -> None:
        """Let the ranks tear down and exit: after their test, or in it as by Ctrl-C."""
        for name in ("stop", "interrupt")[: 1 + at_once]:
            (self.folder / name).touch()
        self.read()

    def wait(self) -> int | str:
        """Wait for the job to exit, and return its status."""
        with suppress(subprocess.TimeoutExpired):
            return self.status or self.job.process.wait(START_LIMIT_S)
        self.end_processes()
        self.status = "none, and had to be killed"
        return self.status

    def describe_end(self, when: str) -> str:
        """Say how the job has ended, with the stacks and the output of its ranks."""
        text = f"The {self.size} ranks ended {when}, with status {self.wait()}.\n\n{all_stacks(self.folder)}"
        return f"{text}Output of the ranks:\n{self.output()}"

    def output(self) -> str:
        """Return the end of what the ranks have printed. If they have begun no test, what all repeat is there once."""
        if self.is_uncaptured:
            return "It is printed above, since -s is given."
        text = (self.folder / "output").read_text(errors="replace")
        return (text if self.has_begun_a_test else one_copy(text, self.size))[-OUTPUT_TAIL:]

    def end_processes(self) -> None:
        """Kill the ranks that are still running, and remove the shared memory that they have mapped."""
        maps = "".join(file.read_text(errors="replace") for file in self.folder.glob("maps-*"))
        self.job.shared_memory = {*re.findall(r"/dev/shm/(\S+)", maps)}
        self.job.end()

    def end(self) -> None:
        """Kill the ranks that are still running, and remove the job's folder."""
        self.end_processes()
        shutil.rmtree(self.folder, ignore_errors=True)


def one_copy(output: str, size: int) -> str:
    """Return the output of `size` ranks without the lines by which they repeat each other."""
    lines = output.splitlines(keepends=True)
    remaining = Counter(lines)
    unique_lines = []
    for line in lines:
        if remaining[line] > 0:
            unique_lines.append(line)
            remaining[line] -= size
    return "".join(unique_lines)
