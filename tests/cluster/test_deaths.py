"""Ranks that die on another host, with gloo as the oracle: the table of programs/leaving.py, over TCP."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

from cluster.hosts import Hosts, missing
from hpcdl.comm import libfabric
from hpcdl.testing.launch import environment, is_open_mpi

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(bool(missing()), reason=missing())]

LEAVING = Path(__file__).parents[1] / "programs" / "leaving.py"
EVENTS = "killed", "exits", "raises", "terminated", "vanishes"
CALLS = "buckets", "blocking", "asynchronous", "short_sends", "recv", "objects", "monitored", "subgroup", "new_group"

PAIRS = [
    *("killed:buckets:2:before", "exits:short_sends:2:before", "terminated:asynchronous:3:before"),
    *("exits:monitored:3:before", "raises:blocking:2:before"),
    *("killed:meeting:2", "terminated:creating:2", "vanishes:opening:3"),
    *("killed:buckets:2:20", "killed:long:2:20"),
]
AT_ONCE = ["destroys:blocking:2", "exits:asynchronous:2", "raises:recv:2", "killed:backward:2", "warned:subgroup:2"]
"""The rank leaves while the other begins its call."""
BETWEEN = [f"{event}:{call}:{2 + i % 2}:before" for i, event in enumerate(EVENTS) for call in CALLS]
IN_NEW_GROUP = [f"killed:{call}:{size}" for call in ("meeting", "creating", "opening") for size in (2, 3)]
DURING = [f"killed:{call}:2:{ms}" for call in ("buckets", "long", "asynchronous", "shift") for ms in (3, 17, 31, 59)]
OWN_CALLS = "allreduce iallreduce barrier alltoallv plan ddp checkpoint send recv polled posted posted_irecv".split()  # noqa: SIM905
OWN = [f"{event}:own_{call}:2:before" for event in ("killed", "raises") for call in OWN_CALLS]
"""hpcdl's own calls, in place of torch's."""
LIBFABRIC = libfabric.mpich_variables({})
TABLE = {
    "pairs": (PAIRS, {}),
    "sample": ([*AT_ONCE[:2], "killed:posted:2:before"], {}),
    "own-sample": (["killed:own_plan:2:before", "killed:own_posted:2:before"], {}),
    "own-all": (OWN, {}),
    "posted": ([f"{event}:posted:2:before" for event in EVENTS], {}),
    "at_once": (AT_ONCE, {}),
    "libfabric": (PAIRS[:2], LIBFABRIC),
    "between": (BETWEEN, {}),
    "between-libfabric": (BETWEEN[: len(CALLS)], LIBFABRIC),
    "new_group": (IN_NEW_GROUP, {}),
    "during": (DURING, {}),
}


@pytest.mark.parametrize("part", TABLE)
@pytest.mark.exhaustive(only=["posted", "between", "new_group", "during", "pairs", "at_once", "libfabric", "own-all"])
def test_when_a_rank_on_another_host_dies_the_survivors_fare_as_with_gloo(tmp_path, part):
    pytest.importorskip("torch")
    cases, variables = TABLE[part]
    if variables and is_open_mpi():
        pytest.skip("a variable of MPICH")
    env = environment() | variables | {"HOSTS": "1", "GLOO_SOCKET_IFNAME": "eth0", "OMPI_MCA_btl": "tcp,self"}
    with Hosts(3):
        command = [sys.executable, LEAVING, *cases]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    for case, found in zip(cases, map(json.loads, done.stdout.splitlines()), strict=True):
        assert found["gloo"][0][:2] == [0, "raised"], case
        # A call in progress may send on a closing connection. MPICH then crashes. Open MPI's TCP transport may take
        # its own lock twice, and the watchdog then ends the rank.
        is_in_progress = case.count(":") == 3 and not case.endswith("before")
        is_ended = found["hpcdl"][0] == [1] and "waits for it here, and ends the job" in done.stderr
        is_crashed = found["hpcdl"][0] == [-signal.SIGSEGV]
        is_cut = found["hpcdl"][0][:2] == [1, "got wrong data"]  # MPICH may also complete a receive without its data
        if not (is_in_progress and (is_ended if is_open_mpi() else is_crashed or is_cut)):
            assert found["hpcdl"] == found["gloo"], f"{case}\n{done.stderr}"
