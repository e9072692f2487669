"""Checks of DistributedDataParallel's arguments, and of the attributes that a program sets on it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpcdl.arrays.device import device_of
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.comm.launch import unconnected_workers, under_launcher
from hpcdl.errors import HpcdlError
from hpcdl.torch.objects import NamedTensors
from hpcdl.torch.optim.scaler import GradScaler

if TYPE_CHECKING:
    from mpi4py import MPI

OF_TORCH = {
    **dict.fromkeys(("process_group", "device_mesh", "mixed_precision", "bucket_cap_mb_list")),
    **dict.fromkeys(("delay_all_reduce_named_params", "param_to_hook_all_reduce")),
    **dict.fromkeys(("check_reduction", "skip_all_reduce_unused_params"), False),
    **dict.fromkeys(("batched_grad_copy", "lazy_bucket_allocation"), False),
    "init_sync": True,
    "dim": 0,
}
"""Arguments of torch's wrapper that are accepted only as None, or with this value, which is torch's default."""

_CAP = "pass bucket_cap_mb to the constructor, or call reducer.resize() on all ranks"
REFUSED = {
    **dict.fromkeys(("process_group", "device_mesh"), "wrap the module again, with an mpi4py communicator as comm"),
    **dict.fromkeys(("bucket_bytes_cap", "bucket_bytes_cap_list"), _CAP),
    **dict.fromkeys(("parameters_to_ignore", "modules_buffers"), "pass the names as ignore= to the constructor"),
    "buffer_hook": "set broadcast_buffers to False, and reduce the buffers after backward",
    "mixed_precision": "use torch.autocast, and pass wire_dtype to the constructor",
    "require_manual_backward_finalization": "run backward under no_sync(), and call reducer.reduce()",
}
"""The attributes of torch's wrapper that hpcdl's cannot honour, with what to do instead. Its others are properties of
the wrapper, or hints that change no result."""


def check(module: nn.Module, comm: MPI.Comm | None, options: Mapping[str, Any], unknown: Mapping[str, Any]) -> None:
    """Raise the same error on all ranks if an argument is wrong on any."""
    from hpcdl.comm.channel import channel

    _check_launch()
    wire = channel(comm).wire
    with raise_on_all_ranks(wire):
        _check_unknown(unknown)
        _check_values(options)
        _check_ignored(module, options["ignore"])
        check_devices(module, options)
        if options["same_result"]:
            _check_same_result(module, options)
    scaler = options["scaler"]
    require_equal(
        wire, "scaler", "none" if scaler is None else "an enabled one" if scaler.is_enabled() else "a disabled one"
    )
    require_equal(wire, "broadcast_buffers", bool(options["broadcast_buffers"]))


def check_attribute(name: str, value: object) -> None:
    """Raise AttributeError if torch's wrapper would act on this assignment, and hpcdl's would not."""
    if name in REFUSED and value is not None and value is not False:
        raise AttributeError(f"{name} cannot be set on hpcdl's DistributedDataParallel: {REFUSED[name]}")


def ignored(module: nn.Module, ignore: tuple[str, ...]) -> frozenset[str]:
    """Return the names that stay each rank's own: those passed, and those that the module lists for torch's wrapper."""
    return frozenset((*ignore, *getattr(module, "_ddp_params_and_buffers_to_ignore", ())))


def input_device(named_parameters: NamedTensors, device_ids: list[Any] | None) -> torch.device | None:
    """Return the GPU that inputs are moved to, given checked `device_ids`."""
    return (
        named_parameters[0][1].device
        if device_ids and named_parameters and not device_of(named_parameters[0][1]).is_host
        else None
    )


def _check_unknown(unknown: Mapping[str, Any]) -> None:
    for name, value in unknown.items():
        if name not in OF_TORCH:
            raise TypeError(f"DistributedDataParallel has no argument {name}")
        if value is not None and not (isinstance(value, int) and value == OF_TORCH[name]):
            is_group = name in ("process_group", "device_mesh")
            remedy = "pass an mpi4py communicator as comm" if is_group else "leave it out"
            raise ValueError(f"{name}={value!r} is not supported: {remedy}")


def _check_values(options: Mapping[str, Any]) -> None:
    if (dtype := options["wire_dtype"]) not in (None, torch.bfloat16, torch.float16):
        raise ValueError(f"wire_dtype must be torch.bfloat16, torch.float16 or None, got {dtype}")
    if isinstance(overlap := options["overlap"], str) and overlap not in ("auto", "on", "off"):
        raise ValueError(f"overlap must be True, False or 'auto', got {overlap!r}")
    for name in ("bucket_cap_mb", "first_bucket_mb"):
        if options[name] is not None and not options[name] >= 0:
            raise ValueError(f"{name} must be 0 or more, got {options[name]}")
    if (scaler := options["scaler"]) is not None and not isinstance(scaler, GradScaler):
        kind = f"{type(scaler).__module__}.{type(scaler).__qualname__}"
        raise TypeError(f"scaler must be an hpcdl.torch.GradScaler, whose verdict all ranks share, got {kind}")


def check_devices(module: nn.Module, options: Mapping[str, Any]) -> None:
    """Raise ValueError unless `device_ids` and `output_device` name the module's only device."""
    device_arguments = [each for each in (*(options["device_ids"] or ()), options["output_device"]) if each is not None]
    left_out = ignored(module, options["ignore"])
    devices = {each.device for name, each in module.named_parameters() if name not in left_out}
    if device_arguments and len(devices) > 1:
        raise ValueError(
            f"device_ids and output_device are for a module on one device, got one on "
            f"{', '.join(sorted(map(str, devices)))}: leave them out"
        )
    if not devices:
        return
    for device in device_arguments:
        requested_device = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
        if not any(
            each.type == requested_device.type and requested_device.index in (None, each.index) for each in devices
        ):
            raise ValueError(
                f"device_ids and output_device must be the module's own device, {', '.join(map(str, devices))}, got "
                f"{requested_device}: move the module there first"
            )


def _check_ignored(module: nn.Module, ignore: tuple[str, ...]) -> None:
    if not all(isinstance(name, str) for name in ignore):
        raise TypeError("ignore must hold the names of parameters and buffers, not the tensors or modules")
    layers = dict(module.named_modules())
    if module_names := [name for name in ignore if name in layers]:
        raise ValueError(
            f"ignore must name parameters and buffers, got the module {module_names[0]!r}: list its tensors"
        )


def _check_same_result(module: nn.Module, options: Mapping[str, Any]) -> None:
    if options["wire_dtype"] or options["overlap"] is True:
        raise ValueError("same_result sums 32-bit integers after backward: leave out wire_dtype and overlap=True")
    conflicts = {
        "ignore": ignored(module, options["ignore"]),
        "broadcast_buffers=False (or forward_sync_buffers=False)": not options["broadcast_buffers"],
        "scaler=": options["scaler"] is not None,
    }
    if refused := [name for name, is_used in conflicts.items() if is_used]:
        raise ValueError(f"same_result cannot be combined with {' or '.join(refused)}: leave one of them out")


def _check_launch() -> None:
    """torchrun tells processes who they are by variables, and starts no MPI."""
    from mpi4py import MPI

    if not under_launcher() and (problem := unconnected_workers(MPI.COMM_WORLD.size)):
        raise HpcdlError(problem)
