"""The route of GPU arrays follows from the call, the settings and the machine."""

import pytest

from hpcdl.runtime.compile.signature import Preferred
from hpcdl.runtime.gpu.route import IPC, NCCL, NO_ROUTE, POINTERS, STAGED, Machine, Request, Settings, choose

NODE = Machine(ranks=4, nodes=1, nccl_problem="", ipc_problem="")
WITHOUT_NCCL = NODE._replace(nccl_problem="nccl4py is not installed")
AWARE = WITHOUT_NCCL._replace(is_mpi_gpu_aware=True)
ASKED = Settings(ipc=True)
AUTO, RING, SHORT = Request("auto"), Request("ring"), Request("ring", is_short=True)


@pytest.mark.parametrize(
    ("call", "settings", "machine", "name", "reason"),
    [
        (AUTO, Settings(), NODE, NCCL, ""),
        (Request(Preferred("ring")), Settings(), NODE, NCCL, ""),
        (RING, Settings(nccl=True), NODE, NCCL, ""),
        (RING, ASKED, NODE, IPC, "only with HPCDL_NCCL=1"),
        (AUTO, ASKED, WITHOUT_NCCL, IPC, "not installed"),
        (AUTO, ASKED, AWARE, IPC, "not installed"),
        (AUTO, ASKED._replace(nccl=False, nccl_switch=True), NODE, IPC, "HPCDL_NCCL=0"),
        (RING, ASKED, NODE._replace(nodes=2), IPC, "HPCDL_NCCL=1"),
        (RING, Settings(), NODE._replace(nodes=4), STAGED, "HPCDL_NCCL=1"),
        (RING, Settings(ipc=False, ipc_switch=True), NODE, STAGED, "HPCDL_CUDA_IPC=0"),
        (RING, ASKED, AWARE._replace(ipc_problem="it is broken"), POINTERS, "it is broken"),
        (RING, Settings(ipc_verdict="slower"), NODE, STAGED, "tuning table"),
        (RING, Settings(ipc_verdict="faster"), NODE, IPC, "HPCDL_NCCL=1"),
        (RING, Settings(ipc=True, ipc_verdict="slower"), NODE, IPC, "HPCDL_NCCL=1"),
        (RING, Settings(), NODE, STAGED, "HPCDL_CUDA_IPC=1"),
        (SHORT, ASKED, AWARE, STAGED, "short"),
        (SHORT, Settings(nccl_switch=False, ipc_switch=True), NODE, IPC, "measurement"),
        (SHORT, Settings(nccl_switch=False, ipc_switch=False), AWARE, POINTERS, "measurement"),
        (SHORT._replace(is_stream_ordered=True), ASKED, NODE, IPC, "HPCDL_NCCL=1"),
        (SHORT._replace(is_stream_ordered=True), ASKED, NODE._replace(nodes=2), STAGED, "short"),
        (Request("native", is_short=True), Settings(nccl=True), AWARE, POINTERS, "MPI's own"),
        (AUTO, Settings(), NODE._replace(ranks=1), NO_ROUTE, ""),
    ],
)
def test_a_call_takes_the_first_route_that_serves(call, settings, machine, name, reason):
    route = choose(call, settings, machine)
    assert (route.name, route.is_tested, route.on_host) == (name, True, call.is_short and name == STAGED)
    assert reason in route.reason and bool(reason) == bool(route.reason)


def test_a_route_is_tested_only_when_a_call_would_take_it():
    untested = Machine(ranks=4, nodes=1)
    assert [choose(call, ASKED, untested).is_tested for call in (AUTO, RING, SHORT)] == [False, False, True]
    assert choose(AUTO, Settings(), untested._replace(nccl_problem="")).is_tested
