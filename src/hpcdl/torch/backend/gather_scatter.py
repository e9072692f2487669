"""What is only moved, not reduced, where ranks hold different things: gather, scatter, all-to-all.

Each function gives the steps of one operation. Tensors travel as bytes, so all types do. They are hpcdl's
all-to-all of unequal lengths, checked on all ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hpcdl.arrays.torch import dtype_name
from hpcdl.diagnostics.record import Operation
from hpcdl.kernel import overlap
from hpcdl.runtime.counts import uneven
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend import dispatch
from hpcdl.torch.backend.flat import Flat, adjoining, put
from hpcdl.torch.backend.group_base import GroupBase

type ByRank = dict[int, Tensor]


def exchange(group: GroupBase, operation: Operation, call: str, sends: ByRank, receives: ByRank) -> Steps:
    """Send a tensor to each of some ranks, and receive one from each of some."""
    ranks = range(group.channel.size)
    x = [*map(sends.get, ranks)]
    out = [*map(receives.get, ranks)]
    kernel_exchange = yield from dispatch.exchange(group, operation, call, "alltoallw", x, out)
    if not dispatch.succeeded(kernel_exchange):
        yield from _as_bytes(group, operation, call, sends, receives, dispatch.check_of(kernel_exchange))


def _as_bytes(group: GroupBase, operation: Operation, call: str, inputs: ByRank, outputs: ByRank, check: Any) -> Steps:
    """Exchange tensors of any layout and device: first their lengths, then their bytes.

    `check` is that of the kernel's exchange, if this rank has begun one.
    """
    ranks = range(group.channel.size)
    flats = {key: Flat(tensor) for key, tensor in {id(each): each for each in inputs.values()}.items()}
    sends = {rank: flats[id(tensor)] for rank, tensor in inputs.items()}
    receives = {rank: Flat(tensor, read=False) for rank, tensor in outputs.items()}
    sent, received = ([side[rank].bytes if rank in side else b"" for rank in ranks] for side in (sends, receives))
    if gpus := [flat.data.device for flat in (*sends.values(), *receives.values()) if not flat.device.is_host]:
        start = partial(uneven.exchange, group.channel, operation, call, sent, received)
        yield from _joined(start, [*sends.values()], [*receives.values()], gpus[0])
    else:
        storages = {flat.storage for flat in receives.values()}
        for rank, flat in sends.items():
            if flat.storage in storages and any(overlap(flat.bytes, other) for other in received):
                sent[rank] = flat.bytes.copy()  # an all-to-all in place would write over what is still to be sent
        yield from uneven.exchange(group.channel, operation, call, sent, received, check=check)
    for flat in receives.values():
        flat.hand_back()


def _joined(start: Callable[..., Steps], sends: Sequence[Flat], receives: Sequence[Flat], gpu: torch.device) -> Steps:
    """Run an exchange on a GPU, whose collectives take one array on either side. Pieces that adjoin are not copied."""
    x = adjoining(sends, gpu)
    out = adjoining(receives, gpu)
    if x is None or any(x.untyped_storage().data_ptr() == flat.storage for flat in receives):
        x = torch.cat([torch.empty(0, dtype=torch.uint8, device=gpu), *(flat.data.to(gpu) for flat in sends)])
    if out is not None:
        yield from start((x, out))
        return
    out = x.new_empty(sum(len(flat.data) for flat in receives))
    place = 0
    yield from start((x, out))
    for flat in receives:
        put(flat.data, out[place : (place := place + len(flat.data))])


def kind_of(tensor: Tensor) -> str:
    """The type of a tensor, as the ranks compare it."""
    return dtype_name(tensor.dtype)


def name_of(tensor: Tensor) -> str:
    """The type and shape of a tensor."""
    return described(tensor.dtype, tensor.shape)


def described(dtype: torch.dtype, shape: Sequence[int]) -> str:
    """Return a type and a shape as text, such as "float32 2x3"."""
    return f"{dtype_name(dtype)} {'x'.join(map(str, shape)) or '()'}"


# ---- collectives ---------------------------------------------------------------------------------------------------


def gather(group: GroupBase, outputs: Sequence[Tensor], input_tensor: Tensor, root: int, operation: Operation) -> Steps:
    """Every rank's tensor on the root; each may have its own length."""
    size, me = group.channel.size, group.channel.rank
    check_root(root, size)
    if me == root:
        check_count(outputs, size, "gather_list on the root")
        check_equal(outputs[me], input_tensor)
    sends = {root: input_tensor}
    receives = dict(enumerate(outputs if me == root else ()))
    yield from exchange(group, operation, f"gather of {kind_of(input_tensor)} to {root}", sends, receives)


def scatter(group: GroupBase, output: Tensor, inputs: Sequence[Tensor], root: int, operation: Operation) -> Steps:
    """Each rank gets its own of the root's tensors; each may have its own length."""
    size, me = group.channel.size, group.channel.rank
    check_root(root, size)
    if me == root:
        check_count(inputs, size, "scatter_list on the root")
        check_equal(output, inputs[me])
    sends = dict(enumerate(inputs if me == root else ()))
    receives = {root: output}
    yield from exchange(group, operation, f"scatter of {kind_of(output)} from {root}", sends, receives)


def all_to_all(group: GroupBase, outputs: Sequence[Tensor], inputs: Sequence[Tensor], operation: Operation) -> Steps:
    """Tensor r of a rank goes to rank r, whose tensor of this rank's number it becomes; of any lengths."""
    size, me = group.channel.size, group.channel.rank
    check_count(outputs, size, "the list of outputs")
    check_count(inputs, size, "the list of inputs")
    check_equal(outputs[me], inputs[me])
    sends = dict(enumerate(inputs))
    receives = dict(enumerate(outputs))
    yield from exchange(group, operation, f"all_to_all of {kind_of(inputs[0])}", sends, receives)


def all_to_all_single(
    group: GroupBase,
    output: Tensor,
    input_tensor: Tensor,
    output_splits: Sequence[int],
    input_splits: Sequence[int],
    operation: Operation,
) -> Steps:
    """The same with one tensor on either side, cut along its first dimension: evenly, or as the splits say."""
    size, me = group.channel.size, group.channel.rank
    call = f"all_to_all_single of {kind_of(input_tensor)}"
    kernel_exchange = None
    if input_tensor.dim() and output.dim() and input_tensor.shape[1:] == output.shape[1:]:
        sent = input_splits or [len(input_tensor) // size] * size
        received = output_splits or [len(output) // size] * size
        kernel_exchange = yield from dispatch.exchange(
            group, operation, call, "alltoallv", input_tensor, output, sent, received
        )
        if dispatch.succeeded(kernel_exchange):
            return
    # Rows lie one after the other only in a contiguous tensor.
    result = output if output.is_contiguous() else torch.empty_like(output, memory_format=torch.contiguous_format)
    pieces = cut(input_tensor.detach(), input_splits, size, "input")
    places = cut(result.detach(), output_splits, size, "output")
    check_equal(places[me], pieces[me])
    sends = dict(enumerate(pieces))
    receives = dict(enumerate(places))
    yield from _as_bytes(group, operation, call, sends, receives, dispatch.check_of(kernel_exchange))
    if result is not output:
        put(output, result)


def all_gather_uneven(group: GroupBase, outputs: Sequence[Tensor], input_tensor: Tensor, operation: Operation) -> Steps:
    """Every rank's tensor on every rank, each of its own length, which all ranks know."""
    size, me = group.channel.size, group.channel.rank
    check_count(outputs, size, "the list of outputs")
    check_equal(outputs[me], input_tensor)
    sends = dict.fromkeys(range(size), input_tensor)
    receives = dict(enumerate(outputs))
    lengths = "+".join(str(each.numel()) for each in outputs)
    yield from exchange(group, operation, f"all_gather of {kind_of(input_tensor)}, {lengths} elements", sends, receives)


# ---- arguments -----------------------------------------------------------------------------------------------------


def cut(tensor: Tensor, splits: Sequence[int], size: int, label: str) -> Sequence[Tensor]:
    """The pieces of a tensor for each rank, along its first dimension."""
    rows = len(tensor) if tensor.dim() else 0
    if not splits:
        if rows % size:
            raise ValueError(f"the {label} has {rows} rows, which {size} ranks cannot share evenly: pass split sizes")
        splits = [rows // size] * size
    if len(splits) != size or sum(splits) != rows or min(splits) < 0:
        raise ValueError(
            f"the split sizes of the {label} are {list(splits)}: there must be {size}, one for each rank, that add up "
            f"to the {rows} rows"
        )
    return torch.split(tensor, list(splits)) if tensor.dim() else [tensor] * size


def check_root(root: int, size: int) -> None:
    """ValueError: the group has no such rank."""
    if not 0 <= root < size:
        raise ValueError(f"rank {root} is not in the group, which has {size} ranks")


def check_count(tensors: Sequence[Tensor], size: int, label: str) -> None:
    """ValueError: there is not one for each rank."""
    if len(tensors) != size:
        raise ValueError(f"{label} holds {len(tensors)} tensors: it must hold one for each of the {size} ranks")


def check_equal(output: Tensor, input_tensor: Tensor) -> None:
    """ValueError: what a rank keeps for itself does not fit."""
    if output.dtype != input_tensor.dtype or output.numel() != input_tensor.numel():
        raise ValueError(f"this rank's own input is {name_of(input_tensor)}, but its output is {name_of(output)}")
