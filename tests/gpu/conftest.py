"""Fixtures for tests on a GPU, real or emulated; see README.md."""

import gc
import os
import sys
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path

import pytest
from gpus import with_cupy, with_torch

EMULATORS = {"cuda": ("TORCHDEVICE_LIBRARY", "torchdevice"), "cupy": ("FAKECUDA_BUILT", "fakecuda")}
EMULATORS["nccl"] = "FAKENCCL_BUILT", "fakenccl"
DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL


class Skipped(pytest.Item):
    def runtest(self):
        pytest.skip("no GPU; make test-gpu emulates one")


class NotImported(pytest.File):
    def collect(self):
        yield Skipped.from_parent(self, name="all")


def pytest_pycollect_makemodule(module_path, parent):
    """Without a driver or an emulator, skip each file as a whole, at no cost."""
    if any(variable in os.environ for variable, _ in EMULATORS.values()) or any(map(os.path.exists, DRIVERS)):
        return None
    return NotImported.from_parent(parent, path=module_path)


def pytest_generate_tests(metafunc):
    if "comm" in metafunc.fixturenames and not metafunc.definition.get_closest_marker("ranks"):
        metafunc.definition.add_marker(pytest.mark.ranks(2))


def pytest_itemcollected(item):
    if Path(__file__).parent in item.path.parents:
        item.add_marker(pytest.mark.gpu)


@pytest.fixture(autouse=True)
def _free_cupys_memory():
    """The emulator closes all allocated pages to the host after each kernel, which takes long if there are many."""
    yield
    if cupy := sys.modules.get("cupy"):
        gc.collect(1)
        for device in range(cupy.cuda.runtime.getDeviceCount() if "FAKECUDA_BUILT" in os.environ else 0):
            with cupy.cuda.Device(device):
                cupy.get_default_memory_pool().free_all_blocks()


@pytest.fixture(autouse=True)
def _restore_cupys_device():
    """A test that has chosen a GPU does not choose it for the next."""
    yield
    if "FAKECUDA_BUILT" in os.environ and (cupy := sys.modules.get("cupy")):
        cupy.cuda.Device(0).use()


def on_all_ranks(request, found):
    """Return a library that has a GPU on every rank, or skip on all ranks."""
    reasons = [found if isinstance(found, str) else ""]
    if "comm" in request.fixturenames:
        reasons = request.getfixturevalue("comm").allgather(reasons[0])
    if any(reasons):
        pytest.skip(max(reasons))
    return found


def emulator_of(name):
    variable, module = EMULATORS[name]
    if variable not in os.environ:
        pytest.skip("reads the emulator's counts")
    return import_module(module)


@pytest.fixture
def gpu(request):
    """This rank's own torch device, which is the current one during the test."""
    library = on_all_ranks(request, with_torch())
    torch = sys.modules["torch"]
    rank = request.getfixturevalue("comm").rank if "comm" in request.fixturenames else 0
    before, device = torch.cuda.current_device(), torch.device("cuda", rank % library.devices)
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
    """Runs a test with CuPy and with torch."""
    return on_all_ranks(request, request.param())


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
    return on_all_ranks(request, with_cupy())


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
def by_mpi(monkeypatch):
    """Keeps `auto` from NCCL."""
    monkeypatch.setattr("hpcdl.settings.NCCL", False)


@pytest.fixture(params=["mpi", "nccl"])
def transport(request, by_mpi, monkeypatch):
    """Runs a test twice: with all schedules on mpi4py's messages, and with all on NCCL's."""
    monkeypatch.setattr("hpcdl.settings.NCCL", request.param == "nccl")
