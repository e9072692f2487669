"""Send the function and arguments of a spawn call to another rank of the node, as multiprocessing does to a child."""

from __future__ import annotations

import io
import os
import pickle
import sys
import time
from collections.abc import Mapping, Sequence
from multiprocessing import context, resource_sharer
from multiprocessing.connection import Connection
from multiprocessing.queues import Queue
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

from hpcdl.launch.spawn.definitions import script_line

FLUSH_S = 10.0
"""How long an ended worker waits for room in a full queue; the rest follows when the parent reads."""

Globals = dict[tuple[str, str], bytes]
"""Pickled values by module and name."""


class Job(NamedTuple):
    """One worker of a spawn call."""

    payload: bytes
    """The function and the arguments."""
    local_positions: tuple[int, ...]
    """The positions in [fn, *args] that cannot be sent, and that each rank fills from its own call."""
    error_file: str
    variables: dict[str, str | None]
    """The parent's changes to the environment."""
    folder: str
    path: list[str]
    argv: list[str]
    modules: tuple[str, ...]
    """The modules of the program and of the function."""
    changes: Globals
    """Their globals that the parent has changed since its last call."""
    line: int
    """Where the parent is in the script."""


class _StandInPopen:
    """Stands for the Popen of a starting process: multiprocessing pickles its locks and queues only for one."""

    def __init__(self, share: bool) -> None:
        self.DupFd = resource_sharer.DupFd if share else int

    def duplicate_for_child(self, descriptor: int) -> int:
        return descriptor


def dumps(value: object, *, share: bool = True) -> bytes:
    """Pickle a value for one rank. Without `share` it is a trial, which keeps no file descriptors for the receiver."""
    context.set_spawning_popen(_StandInPopen(share))  # type: ignore[arg-type]
    try:
        return bytes(ForkingPickler.dumps(value))
    finally:
        context.set_spawning_popen(None)


def position_name(position: int) -> str:
    """Return the name of a position in [fn, *args], for messages."""
    return f"args[{position - 1}]" if position else "fn"


def local_code_positions(items: Sequence[object]) -> tuple[int, ...]:
    """Return the positions of items that hold lambdas or local definitions, of which each rank has its own.

    Raise TypeError, naming the item, if anything else cannot be pickled.
    """
    positions = []
    for position, item in enumerate(items):
        try:
            dumps(item, share=False)
        except Exception as error:
            if "<lambda>" not in str(error) and "<locals>" not in str(error):
                raise TypeError(
                    f"spawn cannot send {position_name(position)} ({type(item).__name__}) to its workers: "
                    f"{error}. Create it in the worker; take queues and locks from "
                    "torch.multiprocessing.get_context('spawn')"
                ) from error
            positions.append(position)
    return tuple(positions)


def modules_of(fn: object) -> tuple[str, ...]:
    """Return the names of the program's module and of the function's."""
    return tuple(sorted({"__main__", getattr(fn, "__module__", None) or "__main__"}))


def pack(
    items: Sequence[object],
    local_positions: tuple[int, ...],
    error_file: str,
    initial_environment: Mapping[str, str],
    changes: Globals,
) -> Job:
    """Return the job for `items`, which are [fn, *args], with the state of this process that a child would inherit."""
    payload = dumps([None if position in local_positions else item for position, item in enumerate(items)])
    changed = {
        name: os.environ.get(name)
        for name in {*initial_environment, *os.environ}
        if os.environ.get(name) != initial_environment.get(name)
    }
    return Job(
        payload,
        local_positions,
        error_file,
        changed,
        os.getcwd(),
        sys.path,
        sys.argv,
        modules_of(items[0]),
        changes,
        script_line(),
    )


def adopt_parent_state(job: Job, initial_environment: Mapping[str, str]) -> None:
    """Apply the parent's environment changes, working directory, sys.path and sys.argv to this process."""
    variables = {**initial_environment, **job.variables}
    set_environment({name: value for name, value in variables.items() if value is not None})
    os.chdir(job.folder)
    sys.path[:], sys.argv = job.path, job.argv


def set_environment(variables: Mapping[str, str]) -> None:
    """Make os.environ equal to `variables`."""
    for name in {*os.environ} - {*variables}:
        del os.environ[name]
    os.environ.update({name: value for name, value in variables.items() if os.environ.get(name) != value})


def unpack(job: Job, local_items: Sequence[object]) -> tuple[list[Any], list[Any]]:
    """Return [fn, *args], and the queues and pipes among them, for `close_channels`."""
    unpickler = pickle.Unpickler(io.BytesIO(job.payload))
    items = unpickler.load()
    for position in job.local_positions:
        items[position] = local_items[position]
    loaded: list[Any] = [*unpickler.memo.copy().values()]
    queues = [obj for obj in loaded if issubclass(type(obj), Queue)]
    queue_end_ids = [id(getattr(queue, end)) for queue in queues for end in ("_reader", "_writer")]
    return items, [*queues, *(obj for obj in loaded if type(obj) is Connection and id(obj) not in queue_end_ids)]


def close_channels(channels: Sequence[Any]) -> None:
    """Flush and close a worker's queues and pipes, as the exit of its process would."""
    deadline = time.monotonic() + FLUSH_S
    for channel in channels:
        channel.close()
        if feeder := getattr(channel, "_thread", None):
            feeder.join(max(0.0, deadline - time.monotonic()))
