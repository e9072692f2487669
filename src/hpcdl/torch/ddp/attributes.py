"""The public attributes of torch's DistributedDataParallel that loops set, and that hpcdl's cannot honour."""

_CAP = "pass bucket_cap_mb to the constructor, or call reducer.resize() on all ranks"
REFUSED = {
    **dict.fromkeys(("process_group", "device_mesh"), "wrap the module again, with an mpi4py communicator as comm"),
    **dict.fromkeys(("bucket_bytes_cap", "bucket_bytes_cap_list"), _CAP),
    **dict.fromkeys(("parameters_to_ignore", "modules_buffers"), "pass the names as ignore= to the constructor"),
    "buffer_hook": "set broadcast_buffers to False, and reduce the buffers after backward",
    "mixed_precision": "use torch.autocast, and pass wire_dtype to the constructor",
    "require_manual_backward_finalization": "run backward under no_sync(), and call reducer.reduce()",
}
"""With what to do instead. torch's other attributes are properties of the wrapper, or hints that change no result."""


def check(name: str, value: object) -> None:
    """Raise AttributeError if torch's wrapper would act on this assignment, and hpcdl's would not."""
    if name in REFUSED and value is not None and value is not False:
        raise AttributeError(f"{name} cannot be set on hpcdl's DistributedDataParallel: {REFUSED[name]}")
