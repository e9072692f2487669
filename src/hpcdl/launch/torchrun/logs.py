"""torchrun's log options: --tee, --redirects, --local-ranks-filter, --log-dir and the duplicate filters."""

from __future__ import annotations

import atexit
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from string import Template
from typing import TYPE_CHECKING

from hpcdl.comm.waits import watched
from hpcdl.diagnostics.job_abort import also_report_to, wait_until_read
from hpcdl.launch.options import STREAMS, Options, UsageError
from hpcdl.launch.torchrun import tee

if TYPE_CHECKING:
    from mpi4py import MPI


def new_run_folder(options: Options) -> str:
    """Make the folder for this node's logs of all attempts; "" if no option needs one. Raise UsageError if it fails."""
    logs = options.logs
    if logs.dir == os.devnull or not (logs.dir or any(logs.tee.values()) or any(logs.redirects.values())):
        return ""
    try:
        base = logs.dir or tempfile.mkdtemp(prefix="torchelastic_")
        os.makedirs(base, exist_ok=True)
        folder = tempfile.mkdtemp(prefix=f"{options.run_id.replace(os.sep, '_') or 'none'}_", dir=base)
    except OSError as error:
        where = f"--log-dir {logs.dir}" if logs.dir else "the temporary directory"
        raise UsageError(
            f"cannot make a folder for the logs in {where} on {os.uname().nodename}: {error.strerror}; "
            "give --log-dir a writable directory"
        ) from None
    if not logs.dir and any(logs.redirects.values()):
        print(f"hpcdl run: redirected output goes to {folder}; --log-dir chooses the place", file=sys.stderr)
    return os.path.abspath(folder)


def attempt_folder(world: MPI.Intracomm, node_ranks: Sequence[int], options: Options) -> str:
    """Return the folder for this node's logs of this attempt, or "". A collective call; all ranks raise UsageError."""
    folder, problem = options.logs.run_folder, None
    try:
        if not folder and world.rank == node_ranks[0]:
            folder = new_run_folder(options)
    except UsageError as error:
        problem = str(error)
    folders, problems = zip(*watched(world).allgather((folder, problem)), strict=True)
    if any(problems):
        raise UsageError(next(filter(None, problems)))
    return os.path.join(folders[node_ranks[0]], f"attempt_{options.attempt or 0}") if folders[node_ranks[0]] else ""


def redirect(options: Options, folder: str, rank: int, local_rank: int) -> None:
    """Send the descriptors 1 and 2 where the options say, so also the output of C code and of child processes."""
    logs = options.logs
    rank_folder = os.path.join(folder, str(local_rank)) if folder else ""
    if rank_folder:
        try:
            os.makedirs(rank_folder, exist_ok=True)
            os.environ["TORCHELASTIC_ERROR_FILE"] = os.path.join(rank_folder, "error.json")
        except OSError as error:
            print(f"hpcdl run: {rank_folder}: {error.strerror}; rank {rank} writes no logs", file=sys.stderr)
            folder = rank_folder = ""
    selected = not logs.local_ranks or local_rank in logs.local_ranks
    teed, redirected = (by_rank.get(local_rank, by_rank.get(None, 0)) for by_rank in (logs.tee, logs.redirects))
    template = options.logs.prefix_template or os.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE")
    names = {"role_name": options.role, "rank": rank, "local_rank": local_rank, "hostname": os.uname().nodename}
    prefix = Template(template or "[${role_name}${local_rank}]:").safe_substitute(names)
    streams, replacements = [], {}
    for descriptor, name in STREAMS.items():  # the descriptors are also the bits of torchrun's values
        shown = selected and bool(teed & descriptor or not redirected & descriptor)
        log = ""
        if (teed | redirected) & descriptor:
            reader, replacements[descriptor] = os.pipe()
            log = rank_folder and os.path.join(rank_folder, f"{name}.log")
            filters = logs.filters.get(name, [])
            filtered = os.path.join(folder, f"filtered_{name}.log") if folder and filters and shown else ""
            streams.append(tee.Stream(reader, log, descriptor if shown else None, prefix, filtered, filters))
        elif not shown:
            replacements[descriptor] = os.open(os.devnull, os.O_WRONLY)
        if name == "stderr" and not shown:
            also_report_to(os.dup(descriptor), f"hpcdl run: the stderr of rank {rank} is in {log}\n" if log else "")
    sys.stdout.flush()
    sys.stderr.flush()
    if streams:
        _start_copying(streams)
    for descriptor, replacement in replacements.items():
        os.dup2(replacement, descriptor)
        os.close(replacement)


def _start_copying(streams: Sequence[tee.Stream]) -> None:
    """Start the tee.py process on the streams' pipes, and close their read ends here."""
    pipes = [stream.pipe for stream in streams]
    pid = os.getpid()
    command = [sys.executable, "-I", "-S", tee.__file__, json.dumps(streams)]
    # In a session of its own, since launchers kill the process group of a rank.
    subprocess.run(command, stdin=subprocess.DEVNULL, pass_fds=pipes, start_new_session=True, check=True)
    for pipe in pipes:
        os.close(pipe)
    atexit.register(lambda: wait_until_read() if os.getpid() == pid else None)  # srun kills what a rank leaves behind
