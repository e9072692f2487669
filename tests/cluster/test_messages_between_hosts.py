"""The tests of messages, with each rank on a host of its own. HPCDL_NODES leaves MPI in shared memory."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

from cluster.hosts import Hosts, missing
from hpcdl.testing.launch import environment, is_open_mpi

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(bool(missing()), reason=missing())]

TESTS = Path(__file__).parents[1]
OWN_TESTS = [
    "a_message_that_is_too_long_for_a_waiting_receive_is_not_written_past_it",
    "an_arrived_message_from_any_source_is_received_whole_or_refused",
    "receives_from_any_source_and_from_a_rank_take_their_messages_in_mpis_order",
]
"""Those of hpcdl's own messages. The others are the backend's."""
LAUNCHER = """
import os, pathlib, sys
sys.path.append({tests!r})
from cluster.hosts import Hosts
count, *program = sys.argv[sys.argv.index("-n") + 1 :]
line = Hosts(int(count)).mpiexec({mpi!r}, pathlib.Path(sys.executable).parent, 1, program)
os.execv(line[0], line)
"""


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.exhaustive(only="3")
def test_messages_pass_their_tests_over_tcp(tmp_path, ranks):
    pytest.importorskip("torch")
    launcher = tmp_path / "launcher.py"
    launcher.write_text(LAUNCHER.format(tests=str(TESTS), mpi="openmpi" if is_open_mpi() else "mpich"))
    files = [TESTS / f"torch/backend/test_backend_{name}.py" for name in ("collectives", "messages")]
    files += [f"{TESTS / 'api' / 'test_send_recv.py'}::test_{name}" for name in OWN_TESTS]
    chosen = f"message and np{ranks} and not (between_nodes or unposted)"  # these set the nodes themselves
    command = [sys.executable, "-m", "pytest", "-v", "-p", "no:cacheprovider", "-k", chosen, *files]
    env = environment() | {"MPIEXEC": f"{sys.executable} {launcher}"}
    with Hosts(ranks, rate=""), (log := tmp_path / "log").open("w") as file:
        done = subprocess.run(command, cwd=TESTS.parent, env=env, stdout=file, stderr=file, timeout=HANG_S)
    assert done.returncode == 0 and re.search(r"= \d+ passed, \d+ deselected", log.read_text()), log.read_text()
