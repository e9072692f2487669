"""Probe MPI, torch and CuPy for GPUs in a subprocess, so that a crash becomes a finding and does not end the doctor."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from hashlib import blake2b
from importlib.util import find_spec
from typing import Any

from hpcdl.cli.collective_errors import in_a_line
from hpcdl.cli.doctor.watch import IMPORT_S
from hpcdl.utils.logs import host

NOTICE_S = 30.0
"""After each such time, the doctor says what it is waiting for."""

# The prefixes of the launchers' variables. With them, MPI in the child would look for its parent's job.
LAUNCHERS = (
    *("PMI", "HYD", "MPI_LOCAL", "I_MPI_HYDRA", "MV2_", "SLURM_", "PALS_", "ALPS_", "FLUX_"),
    *("OMPI_COMM_", "OMPI_WORLD", "PRTE_"),
    *("OMPI_MCA_ess", "OMPI_MCA_orte_", "OMPI_MCA_pmix", "OMPI_APP_CTX", "OMPI_UNIVERSE"),  # Open MPI 4
)
GPU_SWITCHES = ("MV2_USE_CUDA", "MV2_USE_ROCM", "MV2_USE_GPUDIRECT", "MV2_USE_GDRCOPY", "MV2_CUDA_", "MV2_GPUDIRECT_")


def probe_in_subprocess() -> dict[str, Any]:
    """Probe MPI, torch, CuPy and NCCL in a subprocess, and return what it found before it exited or timed out.

    The result has an entry for each library, in lower case. "at" is the last stage that it reached, and "ended" says
    how it failed, or is "".
    """
    # Drop the launchers' variables, or the subprocess's MPI would try to join this job. Keep MVAPICH's GPU settings.
    variable_names = [name for name in os.environ if name.startswith(GPU_SWITCHES) or not name.startswith(LAUNCHERS)]
    environ = {name: os.environ[name] for name in variable_names}
    command = [sys.executable, "-c", "from hpcdl.cli.doctor import devices; devices.probe_all()"]
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as probe:
        try:
            return _wait_for(probe)
        finally:
            probe.kill()


def _wait_for(probe: subprocess.Popen[bytes]) -> dict[str, Any]:
    """Wait up to IMPORT_S for the probe's results, and say now and then which stage it is at."""
    waited_s = 0.0
    while True:
        try:
            output, _ = probe.communicate(timeout=NOTICE_S)
        except subprocess.TimeoutExpired as error:
            results = _parse(error.stdout or b"")
        else:
            return _parse(output) | {"ended": f"ended with status {probe.returncode}" if probe.returncode else ""}
        waited_s += NOTICE_S
        if waited_s >= IMPORT_S:
            return results | {"ended": "hung"}
        notice = f"{host()} is waiting for {results['at']} ({waited_s:g} of at most {IMPORT_S:g} s)"
        sys.stderr.write(f"hpcdl doctor: {notice}; a first import from a shared file system can take minutes\n")


def _parse(output: bytes) -> dict[str, Any]:
    """Merge the lines that `print_progress` has printed."""
    results: dict[str, Any] = {"at": "its start"}
    for line in output.splitlines():
        if line.startswith(b'{"at"'):  # skip the libraries' output
            results |= json.loads(line)
    return results


def probe_all() -> None:
    """Probe MPI, torch, CuPy and NCCL in turn. hpcdl doctor runs this in a subprocess, since a probe may crash.

    Each `print_progress` prints a JSON line with the stage that starts next ("its end" if none) and the results of the
    last. The parent merges the lines, and so knows what was found and where a crash or hang occurred. The step that is
    most likely to crash, sending GPU memory through MPI, comes last.
    """
    print_progress("mpi4py.MPI")
    mpi = or_error(about_mpi)
    print_progress("torch", mpi=mpi)
    torch = or_error(with_torch) if find_spec("torch") else {"missing": True}
    print_progress("cupy", torch=torch)
    cupy = or_error(with_cupy) if find_spec("cupy") else {"missing": True}
    has_gpus = torch.get("devices") or cupy.get("devices")
    print_progress("NCCL", cupy=cupy)
    print_progress("its end", nccl=or_error(with_nccl) if has_gpus else {})
    if mpi.get("aware") and has_gpus:
        library = "cupy" if cupy.get("devices") else "torch"
        # "tried" is the outcome of that send. It is reported as a crash in advance, and overwritten if the process
        # survives: by "right" if the data arrived intact, or else by the problem.
        print_progress("sending device memory through MPI", mpi=mpi | {"tried": "it crashes"})
        print_progress("its end", mpi=mpi | {"tried": "right"} | or_error(lambda: try_device_send(library), "tried"))


def print_progress(stage: str, **results: Any) -> None:
    """Print a JSON line for the parent process, with the stage that starts now and new results."""
    print(json.dumps({"at": stage, **results}), flush=True)


def or_error(probe: Callable[[], dict[str, Any]], error_key: str = "error") -> dict[str, Any]:
    """Return the result of `probe`, or {error_key: message} if it raises."""
    try:
        return probe()
    except Exception as error:
        return {error_key: in_a_line(error)}


def with_torch() -> dict[str, Any]:
    """Probe torch: return its version, its GPUs' names, and under "broken" the reason if it cannot add on a GPU.

    "bits" is a hash of a small network's gradients on the CPU. The ranks compare it, to find nodes whose processors
    round differently and so would not train bitwise identical models.
    """
    import torch

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    names = [torch.cuda.get_device_name(index) for index in range(count)]
    found = {"version": torch.__version__, "devices": names, "bits": bits()}
    return found | check_addition(count, lambda: torch.ones((), device="cuda"))


def bits() -> str:
    """Return a hash of a small network's gradients on the CPU, and the instruction set that torch uses.

    Nodes with different hashes will not train bitwise identical models.
    """
    import torch
    from torch import nn

    torch.manual_seed(0)
    torch.set_num_threads(1)
    convolution = nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.GELU(), nn.Flatten()
    model = nn.Sequential(*convolution, nn.Linear(16 * 30 * 30, 64), nn.Tanh(), nn.Linear(64, 10))
    loss: Any = nn.functional.cross_entropy(model(torch.randn(16, 3, 32, 32)), torch.arange(16) % 10)
    loss.backward()
    gradients = b"".join(each.grad.numpy().tobytes() for each in model.parameters() if each.grad is not None)
    return f"{blake2b(gradients, digest_size=8).hexdigest()} by {torch.backends.cpu.get_cpu_capability()}"


def with_cupy() -> dict[str, Any]:
    """Return CuPy's version, the names of its GPUs, and "broken" if it cannot add on the GPU."""
    import cupy

    try:
        count = cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError:  # raised if there is no GPU or no driver
        count = 0
    names = [cupy.cuda.runtime.getDeviceProperties(index)["name"].decode() for index in range(count)]
    return {"version": cupy.__version__, "devices": names} | check_addition(count, lambda: cupy.ones(()))


def with_nccl() -> dict[str, Any]:
    """Return NCCL's "version", or an "error" that says why it does not load and how to fix that."""
    from hpcdl.runtime.gpu.nccl import library as nccl
    from hpcdl.runtime.gpu.nccl.setup import remedy

    try:
        return {"version": nccl.version()}
    except nccl.NcclUnavailable as error:
        return {"error": remedy(str(error))}


def check_addition(devices: int, make_one: Callable[[], Any]) -> dict[str, Any]:
    """Add two GPU scalars made by `make_one`, and return {"broken": reason} if that fails, or else {}.

    A library may see a GPU and copy to it, yet have no kernels for it. Nothing is tried if `devices` is 0.
    """
    return or_error(
        lambda: {} if not devices or float(make_one() + make_one()) == 2 else {"broken": "1 + 1 is not 2"}, "broken"
    )


def about_mpi() -> dict[str, Any]:
    """Return whether hpcdl would pass device pointers to this MPI ("aware"), and the "reason"."""
    # Start MPI first: Open MPI only detects its GPU support during initialisation.
    from mpi4py import MPI

    from hpcdl.comm.cuda import Awareness, awareness

    rocm = os.path.exists("/dev/kfd") and not os.path.exists("/dev/nvidiactl")
    return (awareness(rocm) if MPI.Is_initialized() else Awareness(False, "MPI has not started"))._asdict()


def try_device_send(library: str) -> dict[str, Any]:
    """Send a small GPU array of `library` through MPI to this same process, to test CUDA-aware MPI.

    Return {} if it arrives intact, and otherwise the problem under the key "tried".
    """
    import numpy as np
    from mpi4py import MPI

    if library == "cupy":
        import cupy

        sent = cupy.arange(1024.0)
        received = cupy.zeros(1024)
        cupy.cuda.get_current_stream().synchronize()
        MPI.COMM_SELF.Sendrecv(sent, 0, 0, received, 0, 0)
        right = np.array_equal(cupy.asnumpy(received), np.arange(1024.0))
    else:
        import torch

        from hpcdl.arrays.cupy import Pointer

        source = torch.arange(1024.0, device="cuda")
        target = torch.zeros(1024, device="cuda")
        torch.cuda.synchronize()
        pointers = [Pointer(each.data_ptr(), 4096, each) for each in (source, target)]
        MPI.COMM_SELF.Sendrecv(pointers[0], 0, 0, pointers[1], 0, 0)
        right = bool((target == source).all())
    return {} if right else {"tried": "it arrived wrong"}
