"""The bindings of torch.cuda, over the emulated devices."""

import atexit
import ctypes
import os
import time
from types import SimpleNamespace

import torch
from torchdevice import DEVICES, captured, contexts, library

NAME = "Posing GPU" if "POSING_GPUS" in os.environ else "emulated"
MEMORY = 16 << 30


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0, **known):
        if known:
            return super().__new__(cls, **known)
        index = torch.cuda._get_device_index(device, optional=True)
        return super().__new__(cls, torch.device("cuda", index), priority=priority)

    @property
    def cuda_stream(self):
        return self.stream_id * DEVICES + self.device_index


def _external_stream(stream_ptr, device=None):
    stream_id, index = divmod(stream_ptr, DEVICES)
    return Stream(stream_id=stream_id, device_index=index, device_type=1)


class Event(torch.Event):
    def __new__(cls, enable_timing=False, blocking=False, interprocess=False):
        return super().__new__(cls, "cuda", enable_timing=enable_timing)


def _init():
    torch.cuda.default_generators = tuple(torch.Generator(f"cuda:{index}") for index in range(DEVICES))
    for generator in torch.cuda.default_generators:
        torch.ops.torchdevice.set_generator(generator)


def _set_device(index):
    if index >= DEVICES:
        raise RuntimeError("CUDA error: invalid device ordinal")
    torch.cuda._lazy_init()
    return library.torchdevice_exchange(index, True)


def _set_stream(**known):
    _set_device(known["device_index"])
    torch._C._accelerator_setStream(torch.Stream(**known))


def _new_storage(cls, *size, device=None, **more):
    if device is None or torch.device(device).type != "cuda":
        return torch._C.StorageBase.__new__(cls, *size, **more, **({} if device is None else {"device": device}))
    return torch.empty(*size or (0,), dtype=torch.uint8, device=device).untyped_storage()


def _resize_storage(self, nbytes):
    (torch.ops.torchdevice.resize_storage if self.is_cuda else torch._C.StorageBase.resize_)(self, nbytes)
    return self


# A CUDA build has these only as stubs, and the CPU build not at all. The Python above them is torch's own.
vars(torch._C).update(
    _has_cudnn=False,
    _cuda_init=_init,
    _cuda_getDeviceCount=lambda: DEVICES,
    _cuda_getDevice=lambda: library.torchdevice_get(),  # torch._dynamo hashes it
    _cuda_setDevice=_set_device,
    _cuda_getCurrentStream=lambda index: (torch._C._accelerator_getStream(index).stream_id, index, 1),
    _cuda_getCurrentRawStream=None,  # torch._dynamo imports it
    _cuda_getDefaultStream=lambda index: (0, index, 1),
    _cuda_setStream=_set_stream,
    _cuda_synchronize=lambda: torch._C._accelerator_synchronizeDevice(library.torchdevice_get()),
    _cuda_hasPrimaryContext=lambda index: index in contexts(),
    _cuda_getArchFlags=lambda: None,
    _cuda_emptyCache=lambda: None,
    _cuda_sleep=lambda cycles: library.torchdevice_sleep(ctypes.c_int64(cycles)),
)
vars(torch.cuda).update(
    Stream=Stream,
    ExternalStream=_external_stream,
    Event=Event,
    _cudart=object(),
    _device_count_nvml=lambda: DEVICES,
    _exchange_device=_set_device,
    _maybe_exchange_device=lambda index: library.torchdevice_exchange(index, False),
    _get_device_properties=lambda index: SimpleNamespace(name=NAME, uuid=index, major=8, minor=0, total_memory=MEMORY),
    mem_get_info=lambda device=None: (MEMORY, MEMORY),
)
torch._C._distributed_c10d._release_nvshmem_team_pool = lambda group_name: None
torch.distributed.distributed_c10d._NCCL_AVAILABLE = False
torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: bool(captured) and torch.cuda.current_stream() in captured
torch.UntypedStorage.__new__, torch.UntypedStorage.resize_ = _new_storage, _resize_storage


@atexit.register
def _let_autograd_finish():
    """Release the GIL, which autograd's device thread needs to drop its last task after backward() has returned.

    A thread that asks for the GIL once Python is finalizing is ended, and torch then aborts ("terminate called").
    """
    if torch.cuda.is_initialized():
        time.sleep(0.2)
