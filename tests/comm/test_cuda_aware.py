"""Which MPIs get device pointers, and the host's form of a device. Needs neither MPI nor a GPU."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpcdl.arrays.device import HOST, choose_device, device_of
from hpcdl.arrays.handoff import Handoff
from hpcdl.comm.cuda import detect


def open_mpi(cuda=0, rocm=0):
    return SimpleNamespace(MPIX_Query_cuda_support=lambda: cuda, MPIX_Query_rocm_support=lambda: rocm)


def mpich(*kinds, status=0):
    def query(kind, supported):
        supported[0] = kind in kinds
        return status

    return SimpleNamespace(MPIX_GPU_query_support=query, MPIX_Query_cuda_support=lambda: pytest.fail("it may abort"))


NO_QUERY = SimpleNamespace()
CRAY = ("MPICH", (3, 4, 0)), "MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)"
GDR = ("MVAPICH", (2, 3, 7)), "MVAPICH2-GDR Version : 2.3.7"
MVAPICH2 = ("MVAPICH", (2, 3, 7)), "MVAPICH2 Version : 2.3.7\nMVAPICH2 configure : --enable-shared"
PLUS = ("MVAPICH", (4, 0, 0)), "MVAPICH Version : 4.0"
MPICH = ("MPICH", (4, 2, 0)), "MPICH Version: 4.2.0"
OPEN_4, OPEN_5 = ((("Open MPI", (major, 1, 6)), "Open MPI") for major in (4, 5))


@pytest.mark.parametrize(
    ("mpi", "library", "environ", "cuda", "rocm"),
    [
        (OPEN_4, open_mpi(cuda=1), {}, False, False),
        (OPEN_5, open_mpi(cuda=1), {}, True, False),
        (OPEN_5, open_mpi(rocm=1), {}, False, True),
        (OPEN_5, NO_QUERY, {}, False, False),
        (MPICH, mpich(0), {}, True, False),
        (MPICH, mpich(2), {}, False, True),
        (MPICH, mpich(1), {}, False, False),
        (MPICH, mpich(0, 2, status=12), {}, False, False),
        (MPICH, mpich(), {"MPICH_GPU_SUPPORT_ENABLED": "1", "MV2_USE_CUDA": "1"}, False, False),
        (CRAY, mpich(0, 2), {}, False, False),
        (CRAY, mpich(0, 2), {"MPICH_GPU_SUPPORT_ENABLED": "0"}, False, False),
        (CRAY, NO_QUERY, {"MPICH_GPU_SUPPORT_ENABLED": "1"}, True, True),
        (GDR, open_mpi(cuda=1), {}, False, False),
        (GDR, NO_QUERY, {"MV2_USE_CUDA": "1"}, True, False),
        (GDR, NO_QUERY, {"MV2_USE_ROCM": "1"}, False, True),
        (MVAPICH2, NO_QUERY, {"MV2_USE_CUDA": "1"}, False, False),
        ((MVAPICH2[0], MVAPICH2[1] + " --enable-cuda"), NO_QUERY, {"MV2_USE_CUDA": "1"}, True, False),
        (PLUS, mpich(0), {}, True, False),
        (PLUS, mpich(0), {"MV2_USE_CUDA": "0"}, False, False),
    ],
)
def test_mpi_gets_device_pointers_only_where_it_surely_reads_them(mpi, library, environ, cuda, rocm):
    found = [detect(*mpi, [NO_QUERY, library], environ, rocm=each).aware for each in (False, True)]
    assert found == [cuda, rocm]


UCX = "/lib/libucp.so.0"
UCX_WITH_CUDA = [UCX, "/lib/ucx/libuct_cuda.so.0"]


@pytest.mark.parametrize(
    ("files", "layer", "is_aware"),
    [
        ([UCX], "ucx", False),
        ([UCX, "/lib/ucx/libuct_rocm.so.0"], "ucx", False),
        (UCX_WITH_CUDA, "ucx", True),
        ([UCX], "ob1", True),
        (["/lib/libfabric.so.1"], "cm", True),
    ],
)
def test_open_mpi_is_not_believed_if_its_ucx_lacks_cuda(files, layer, is_aware):
    assert detect(*OPEN_5, [open_mpi(cuda=1)], {}, files, layer=layer).aware == is_aware


@pytest.mark.parametrize(("mpi", "library"), [(OPEN_5, open_mpi(cuda=1)), (MPICH, mpich(0))])
def test_ucx_tls_must_keep_the_transport_for_gpu_memory(mpi, library):
    def is_aware(transports, layer="ucx"):
        return detect(*mpi, [library], {"UCX_TLS": transports}, UCX_WITH_CUDA, layer=layer).aware

    assert not any(map(is_aware, ("rc,sm,self", "tcp", "^cuda", "^tcp,cuda_copy", "rc,cuda_ipc", "rocm,sm")))
    assert all(map(is_aware, ("", "all", "rc,cuda", "sm,self,cuda_copy,cuda_ipc", "^tcp", "^cuda_ipc,gdr_copy")))
    assert is_aware("tcp", layer="ob1")


def test_the_reason_names_the_switch_that_is_off():
    assert "needs MPICH_GPU_SUPPORT_ENABLED=1" in detect(*CRAY, [], {}).reason


def test_the_host_is_a_device_that_does_nothing():
    x = np.ones(3)
    assert device_of(x) is device_of(None) is choose_device("cpu", 3) is HOST
    assert (HOST.name, HOST.type, HOST.random_state()) == ("cpu", "cpu", None)
    with HOST.using_stream(HOST.communication_stream()):
        assert HOST.record(HOST.current_stream()).query()
    handoff = Handoff([x, {"a": x}], "text")
    assert handoff.run(np.sum, x) == 3 and not handoff.devices
    handoff.join(x)


@pytest.mark.parametrize("name", ["", "gpu", "cuda:", "cuda:-1", "CPU ", "cpu:0"])
def test_an_unknown_device_is_refused(name):
    with pytest.raises(ValueError, match="device must be cpu, cuda, cuda:N or auto"):
        choose_device(name, 0)
