"""What becomes of the backend's collectives that are still pending when a rank's program ends."""

import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import environment

pytestmark = pytest.mark.thorough

PROGRAM = """
import atexit, contextlib, datetime, pathlib, sys, time
import torch, torch.distributed as dist, hpcdl.torch

end, folder = sys.argv[1], pathlib.Path(sys.argv[2])
numbers = dict(rank=int(sys.argv[3]), world_size=2) if sys.argv[3:] else {}
dist.init_process_group("hpcdl", f"file://{folder}/store", datetime.timedelta(days=1), **numbers)
x, y = (torch.full((1000,), 5.0 * (dist.get_rank() == 0)) for _ in range(2))
dist.barrier()
if dist.get_rank() == 0:
    standing, work = dist.irecv(torch.ones(1), 1), dist.broadcast(x, 0, async_op=True)
    work.get_future().then(lambda _: dist.broadcast(y, 0))
    atexit.register((folder / "exiting").touch)
    if end == "gives_up":
        with contextlib.suppress(RuntimeError):
            work.wait(datetime.timedelta(milliseconds=1))
    assert end != "raises"
    from hpcdl.torch.backend import ending

    ending.PATIENCE_S = 1 if end == "idle_peer" else 1e6
    sys.exit(0 if end in ("clean", "gives_up", "alone") else 3)
elif end == "waiting_peer":
    with contextlib.suppress(RuntimeError):
        dist.recv(y, 0)
    print("got", x[0].item(), y[0].item())
elif end != "alone":
    from hpcdl.diagnostics.watch import watch

    while not ((folder / "exiting").exists() if end in ("clean", "status") else watch().exits.any_absent):
        time.sleep(0.01)
    if end in ("clean", "status"):
        time.sleep(1.5)  # longer than a rank lingers
        dist.broadcast(x, 0), dist.broadcast(y, 0)
    print("got", x[0].item(), y[0].item())
"""


STATUS = {"clean": 0, "gives_up": 0, "alone": 0, "raises": 1, "status": 3, "idle_peer": 3, "waiting_peer": 3}
PRINTED = {"clean": "got 5.0 5.0\n", "status": "got 5.0 5.0\n", "alone": ""}


@pytest.mark.parametrize("end", STATUS)
@pytest.mark.exhaustive(only=["gives_up", "alone", "waiting_peer", "raises", "status", "clean"])
def test_an_exit_with_any_status_completes_them_and_its_wait_is_bounded(tmp_path, end):
    """Except for "clean" and "status", rank 1 never enters the collectives."""
    pytest.importorskip("torch")
    command, env = [sys.executable, "-c", PROGRAM, end, tmp_path], environment()
    ranks = [subprocess.Popen([*command, str(rank)], env=env, stdout=subprocess.PIPE, text=True) for rank in (0, 1)]
    try:
        printed = [each.communicate(timeout=HANG_S)[0] for each in ranks]
    finally:
        for each in ranks:
            each.kill()
    assert [each.returncode for each in ranks] == [STATUS[end], 0]
    assert printed[1] == PRINTED.get(end, "got 0.0 0.0\n")


@pytest.mark.parametrize("end", ["clean", "alone"])
@pytest.mark.exhaustive(only="alone")
def test_a_clean_exit_completes_them_under_mpiexec(tmp_path, end):
    pytest.importorskip("torch")
    done = run_ranks(2, "-c", PROGRAM, end, str(tmp_path), timeout_s=HANG_S)
    assert done.returncode == 0 and ("got 5.0 5.0" in done.stdout) == (end == "clean"), done.stderr
