"""The route of a call on GPU arrays, with the reason for it. The choice is a pure function, and changes no bit."""

from __future__ import annotations

from typing import Any, NamedTuple

from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.runtime.compile.signature import AUTO, Preferred, writer_named

NCCL, IPC, POINTERS, STAGED, NO_ROUTE = "NCCL", "CUDA IPC", "device pointers", "staged", ""
"""The routes, as plans and traces name them. A single rank has none."""


class Request(NamedTuple):
    """What a call asks for."""

    algorithm: Any
    is_short: bool = False
    """Whether its arrays are short enough to be added on the host."""
    is_stream_ordered: bool = False


class Settings(NamedTuple):
    """What the user asks for. None leaves it to hpcdl."""

    nccl: bool | None = None
    ipc: bool | None = None
    """HPCDL_NCCL and HPCDL_CUDA_IPC."""
    nccl_switch: bool | None = None
    ipc_switch: bool | None = None
    """What a measurement asks for. It cannot turn on what a variable has turned off."""
    ipc_verdict: str | None = None
    """What the tuning table has found CUDA IPC to be: "faster", "slower" or "broken"."""


class Machine(NamedTuple):
    """What the ranks and their GPUs can do."""

    ranks: int
    nodes: int
    is_mpi_gpu_aware: bool = False
    nccl_problem: str | None = None
    ipc_problem: str | None = None
    """Why these cannot be used: "" if they can, and None before their test at first use."""


class GpuRoute(NamedTuple):
    """How a call's data travels."""

    name: str
    why_no_nccl: str = ""
    why_no_ipc: str = ""
    """Why it takes neither of these faster routes; "" for one that it does not come to, or that cannot apply."""
    is_tested: bool = True
    """If not, the ranks must first connect it, and then choose again."""
    on_host: bool = False
    """Whether the arrays are staged whole, and added on the host."""

    @property
    def reason(self) -> str:
        """Why it takes none of the faster routes."""
        return "; ".join(filter(None, (self.why_no_ipc, self.why_no_nccl)))


def choose(request: Request, settings: Settings, machine: Machine) -> GpuRoute:
    """Return the first route that serves: NCCL, CUDA IPC, device pointers given to MPI, or staging."""
    if machine.ranks == 1:
        return GpuRoute(NO_ROUTE)
    why_no_nccl = why_not_nccl(request.algorithm, settings) or machine.nccl_problem
    if not why_no_nccl:
        return GpuRoute(NCCL, is_tested=why_no_nccl is not None)
    why_no_ipc = _why_not_ipc(request, settings, machine) or machine.ipc_problem
    if not why_no_ipc:
        return GpuRoute(IPC, why_no_nccl, is_tested=why_no_ipc is not None)
    is_native = writer_named(request.algorithm) is Writer.NATIVE
    reasons = why_no_nccl, "" if is_native or machine.nodes == machine.ranks else why_no_ipc
    is_measured = settings.nccl_switch is not None
    if request.is_short and not is_native and not (is_measured and machine.is_mpi_gpu_aware):
        return GpuRoute(STAGED, *reasons, on_host=True)
    return GpuRoute(POINTERS if machine.is_mpi_gpu_aware else STAGED, *reasons)


def why_not_nccl(algorithm: Any, settings: Settings) -> str:
    """Return why the settings rule out NCCL for a call by this algorithm, or "" if they allow it.

    By default NCCL serves only `auto` and `Preferred` names.
    """
    is_wanted = settings.nccl if settings.nccl_switch is None else settings.nccl_switch
    if settings.nccl is False:
        return "HPCDL_NCCL=0"
    writer = writer_named(algorithm)
    if writer is Writer.NCCL:
        return ""
    if writer is Writer.NATIVE:
        return "native is MPI's own all-reduce"
    if is_wanted is None and algorithm != AUTO and not isinstance(algorithm, Preferred):
        return "a named algorithm takes NCCL only with HPCDL_NCCL=1"
    return "NCCL is turned off for a measurement" if is_wanted is False else ""


def _why_not_ipc(request: Request, settings: Settings, machine: Machine) -> str:
    """Return why a call does not use CUDA IPC even if that works, or ""."""
    if settings.ipc is False:
        return "HPCDL_CUDA_IPC=0"
    if machine.nodes == machine.ranks:
        return "no node has two ranks"
    if writer_named(request.algorithm) in (Writer.NATIVE, Writer.NCCL):
        return "another library runs this algorithm"
    if settings.ipc_switch is not None:
        return "" if settings.ipc_switch else "CUDA IPC is turned off for a measurement"
    saves_a_wait = request.is_stream_ordered and machine.nodes == 1  # messages by MPI make the host wait in any case
    if request.is_short and not saves_a_wait:
        return "short arrays are added faster on the host"
    if settings.ipc or settings.ipc_verdict == "faster":
        return ""
    if settings.ipc_verdict:
        return f"the tuning table has found CUDA IPC {settings.ipc_verdict}"
    return "CUDA IPC is taken only with HPCDL_CUDA_IPC=1"
