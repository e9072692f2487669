"""Fixtures for tests on a GPU, real or emulated; see README.md."""

import gc
import os
import shutil
import sys
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
from gpus import RouteLog, is_rocm, why_no_nccl, with_cupy, with_torch

EMULATORS = {"cuda": ("TORCHDEVICE_LIBRARY", "torchdevice"), "cupy": ("FAKECUDA_BUILT", "fakecuda")}
EMULATORS["nccl"] = "FAKENCCL_BUILT", "fakenccl"
DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL
ROUTES = {
    # The settings that choose a route for all schedules, and the names under which hpcdl may then report it.
    "nccl": ({"NCCL": True}, {"NCCL"}),
    "ipc": ({"NCCL": False, "CUDA_IPC": True}, {"CUDA IPC"}),
    "mpi": ({"NCCL": False, "CUDA_IPC": False}, {"staged", "device pointers"}),
    "staged": ({"NCCL": False, "CUDA_IPC": False, "CUDA_AWARE": False}, {"staged"}),
}


class Skipped(pytest.Item):
    def runtest(self):
        pytest.skip("no GPU; make test-gpu emulates one")


class NotImported(pytest.File):
    def collect(self):
        yield Skipped.from_parent(self, name="all")


def pytest_pycollect_makemodule(module_path, parent):
    """Without a driver or an emulator, skip each file as a whole, at no cost."""
    has_driver = any(map(os.path.exists, DRIVERS)) or shutil.which("nvidia-smi")
    if has_driver or any(variable in os.environ for variable, _ in EMULATORS.values()):
        return None
    return NotImported.from_parent(parent, path=module_path)


def pytest_generate_tests(metafunc):
    if "comm" in metafunc.fixturenames and not metafunc.definition.get_closest_marker("ranks"):
        metafunc.definition.add_marker(pytest.mark.ranks(2))


def pytest_itemcollected(item):
    if Path(__file__).parent in item.path.parents:
        item.add_marker(pytest.mark.gpu)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Fail a test that has named a route, if another has carried its data: hpcdl falls back with right results."""
    result = yield
    if log := getattr(item, "funcargs", {}).get("route_log"):
        log.check()
    return result


@pytest.fixture(autouse=True)
def _leave_nothing_to_the_next_test():
    """The emulator closes all allocated pages to the host after each kernel, which takes long if there are many."""
    from hpcdl.arrays import device

    yield
    device._latest_gpu = None
    if (cupy := sys.modules.get("cupy")) and not isinstance(library := with_cupy(), str):
        gc.collect(1)
        for index in range(library.devices):
            if "FAKECUDA_BUILT" in os.environ or device._has_context(index):
                with cupy.cuda.Device(index):
                    cupy.get_default_memory_pool().free_all_blocks()


def rank_of(request):
    return request.getfixturevalue("comm").rank if "comm" in request.fixturenames else 0


def on_all_ranks(request, found):
    """Return what was found, or skip on all ranks if any has a reason in its place."""
    reasons = [found if isinstance(found, str) else ""]
    if "comm" in request.fixturenames:
        reasons = request.getfixturevalue("comm").allgather(reasons[0])
    if any(reasons):
        pytest.skip(max(reasons))
    return found


@contextmanager
def on_own_gpu(request, found):
    """Give the library, with this rank's own GPU as the current one."""
    library = on_all_ranks(request, found)
    with library.on(rank_of(request) % library.devices):
        yield library


def emulator_of(name):
    variable, module = EMULATORS[name]
    if variable not in os.environ:
        pytest.skip("reads an emulator's counts or injects its faults")
    return import_module(module)


@pytest.fixture
def gpu(request):
    """This rank's own torch device, which is the current one during the test."""
    library = on_all_ranks(request, with_torch())
    torch = sys.modules["torch"]
    before, device = torch.cuda.current_device(), torch.device("cuda", rank_of(request) % library.devices)
    torch.cuda.set_device(device)
    yield device
    torch.cuda.synchronize(device)
    torch.cuda.set_device(before)


@pytest.fixture(params=["default", "side"])
def stream(request, gpu):
    """Runs a test twice: with the default stream of `gpu` as the current one, and with another."""
    torch = sys.modules["torch"]
    with torch.cuda.stream(torch.cuda.Stream(gpu)) if request.param == "side" else nullcontext():
        yield torch.cuda.current_stream(gpu)


@pytest.fixture
def torchdevice(gpu):
    """torch's emulator: counts(), waits_for(stream), pending(stream), contexts(). Skips on a real GPU."""
    emulator = emulator_of("cuda")
    emulator.forget_contexts()
    return emulator


@pytest.fixture(params=[with_cupy, with_torch], ids=["cupy", "torch"])
def library(request):
    """Runs a test with CuPy and with torch, on the rank's own GPU."""
    with on_own_gpu(request, request.param()) as found:
        yield found


@pytest.fixture(params=["default", "side"])
def library_stream(request, library):
    """As `stream`, for `library`."""
    with library.stream() if request.param == "side" else nullcontext():
        yield


@pytest.fixture
def emulator(library):
    """The emulator of `library`: counts(), contexts(). Skips on a real GPU."""
    found = emulator_of(library.name)
    found.forget_contexts()
    return found


@pytest.fixture
def cupy_library(request):
    """As `library`, for CuPy alone."""
    with on_own_gpu(request, with_cupy()) as found:
        yield found


@pytest.fixture
def cupy(cupy_library):
    """CuPy itself."""
    return sys.modules["cupy"]


@pytest.fixture
def fakecuda(cupy):
    """CuPy's emulator. Skips on a real GPU."""
    return emulator_of("cupy")


@pytest.fixture
def nccl():
    """The stand-in for NCCL: counts(), broken(how), patience(seconds). Skips on a real GPU."""
    return emulator_of("nccl")


@pytest.fixture
def emulators():
    """The emulators `cuda`, `cupy` and `nccl`, or None for each on a real GPU, for a test that has more to check."""
    found = {name: variable in os.environ and import_module(module) for name, (variable, module) in EMULATORS.items()}
    return SimpleNamespace(**{name: module or None for name, module in found.items()})


# ---- what a test needs of the machine


@pytest.fixture
def gpu_count(request):
    """How many GPUs the test's library sees."""
    for name in ("library", "cupy_library"):
        if name in request.fixturenames:
            return request.getfixturevalue(name).devices
    return on_all_ranks(request, with_torch()).devices


@pytest.fixture
def other_gpu(request, gpu_count):
    """The index of a GPU other than this rank's. With a GPU for each rank, it differs between the ranks too."""
    on_all_ranks(request, "needs two GPUs" * (gpu_count < 2))
    return (rank_of(request) + 1) % gpu_count


@pytest.fixture
def with_nccl(request, gpu_count):
    """Skips unless NCCL loads, and each rank has a GPU of its own: NCCL refuses shared ones."""
    size = request.getfixturevalue("comm").size if "comm" in request.fixturenames else 2
    on_all_ranks(request, f"needs {size} GPUs, one for each rank of NCCL" * (gpu_count < size))
    on_all_ranks(request, "needs NCCL, which does not serve AMD's GPUs" * is_rocm())
    on_all_ranks(request, why_no_nccl())


# ---- routes


@pytest.fixture
def route_log(monkeypatch):
    return RouteLog(monkeypatch)


@pytest.fixture
def general_path(monkeypatch):
    """Keeps blocking all-reduces from their shortcuts."""
    monkeypatch.setattr("hpcdl.runtime.gpu.shortcut.find", lambda *_: None)


@pytest.fixture
def take_route(request, route_log, monkeypatch):
    """take_route(name) sends all schedules by one of ROUTES, and fails the test if another carries any data."""

    def take(name):
        if name == "nccl":
            request.getfixturevalue("with_nccl")
        variables, route_log.expected = ROUTES[name]
        request.getfixturevalue("general_path")
        if name == "ipc":
            monkeypatch.setattr("hpcdl.runtime.gpu.short.SHORT_BYTES", -1)
        for variable, value in variables.items():
            monkeypatch.setattr(f"hpcdl.settings.{variable}", value)

    return take


@pytest.fixture
def auto_by_nccl(take_route, monkeypatch):
    """The default settings, under which NCCL must carry all of the test's data."""
    take_route("nccl")
    monkeypatch.setattr("hpcdl.settings.NCCL", None)


@pytest.fixture
def by_mpi(monkeypatch, general_path):
    """Keeps all calls from NCCL and CUDA IPC."""
    monkeypatch.setattr("hpcdl.settings.NCCL", False)
    monkeypatch.setattr("hpcdl.settings.CUDA_IPC", False)


@pytest.fixture(params=["mpi", "nccl", "ipc"])
def transport(request, by_mpi, take_route):
    """Runs a test three times: with all schedules on mpi4py's messages, on NCCL's, and by CUDA IPC."""
    take_route(request.param)
