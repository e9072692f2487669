"""Count the CPU seconds of a process and all its descendants, on Linux.

`python cpu.py FILE COMMAND...` runs the command, writes its CPU seconds to the file, and exits with its status. It
adopts the orphans among the descendants, so that daemons and the ranks of a killed launcher count too.
"""

import ctypes
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

ROOT = "TEST_CPU_ROOT"
"""The variable with the ID of the process that adopts the orphans."""
SHARED_RANK = "shared-rank"
"""The process name of a rank that runs many cases, and records their seconds itself."""
PR_SET_CHILD_SUBREAPER = 36


class Tree:
    """A process and its descendants, without the shared ranks."""

    def __init__(self, root):
        self.root = root
        self.strangers = set()
        self.shared_ranks = {}  # their last readings stay: the seconds of one that has ended go to its parent

    def seconds(self):
        """Return the CPU time that they have used so far."""
        pids = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        self.strangers &= pids
        found = {pid: status for pid in pids - self.strangers if (status := status_of(pid))}
        members = {self.root}
        while more := {pid for pid, (_, parent, _) in found.items() if parent in members} - members:
            members |= more
        # One whose parent has just ended is examined again when it has been adopted.
        outside = {0} | self.strangers | found.keys() - members
        self.strangers |= {pid for pid in found.keys() - members if found[pid][1] in outside}
        self.shared_ranks |= {pid: found[pid][2] for pid in members if found[pid][0] == SHARED_RANK}
        return sum(found[pid][2] for pid in members) - sum(self.shared_ranks.values())


def status_of(pid):
    """Return a process's name, its parent, and the seconds of itself and its reaped children. None if it has ended."""
    with suppress(OSError), open(f"/proc/{pid}/stat", errors="replace") as file:
        name, _, rest = file.read().partition("(")[2].rpartition(")")
        fields = rest.split()
        return name, int(fields[1]), sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return None


def main(file, *command):
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = subprocess.Popen(command, env=os.environ | {ROOT: str(os.getpid())})
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the command itself
    while (ended := os.wait())[0] != child.pid:
        pass
    tree = Tree(os.getpid())
    Path(file).write_text(f"{tree.seconds() + sum(tree.shared_ranks.values()):.0f}\n")
    return os.waitstatus_to_exitcode(ended[1])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
