"""New buckets after layers have changed: the ranks check that they made the same change, and keep what still fits."""

from __future__ import annotations

from hpcdl.comm.errors import require_equal
from hpcdl.comm.waits import watched
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.ddp.agreement import GlobalStatus, Status
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.core import BucketReducer
from hpcdl.torch.ddp.hooks import AllReduce, CommHook
from hpcdl.torch.ddp.parameter_changes import Changes
from hpcdl.torch.objects import NamedTensors, compare_kinds, kinds_of


def check_same_changes(reducer: BucketReducer, changed: NamedTensors) -> None:
    """Raise MismatchError unless the same parameters have changed on all ranks (a collective call)."""
    from hpcdl.comm.channel import channel

    first_name, _ = changed[0]
    reducer.exchange_status(Status(completed=True, changed=True, changed_name=first_name))
    compare_kinds(channel(reducer.control_comm), kinds_of(changed), root=0)


def check_changed_on_all_ranks(reducer: BucketReducer, status: Status, global_status: GlobalStatus) -> None:
    """Raise MismatchError on all ranks if a parameter was unfrozen, converted, added or replaced on some only.

    `global_status` holds the maximum over the ranks of the flag `changed`, and its `lowest` the minimum.
    """
    if global_status.changed != global_status.lowest.changed:
        reducer.abort_reduction(any_started=bool(global_status.started))
        all_ranks = watched(reducer.control_comm).allgather(status.changed_name)
        rank, name = next(each for each in enumerate(all_ranks) if each[1])
        # `in_step` marks an error that all ranks raise, so the communicator stays usable.
        raise in_step(
            MismatchError(
                f"{name} was unfrozen, converted, added or replaced on rank {rank}, but not on rank "
                f"{all_ranks.index(None)}: change the module on all ranks before the same step, and outside join()"
            )
        )


def plan_rebuild(reducer: BucketReducer, changes: Changes, changed: NamedTensors) -> tuple[NamedTensors, list[Bucket]]:
    """Return the parameters that need new buckets, and the buckets that still fit (a collective call)."""
    reused = {slot.name for slot in reducer.slots} & {name for name, _ in changed}
    if reused and not isinstance(reducer.hook, AllReduce | CommHook):
        raise in_step(
            RuntimeError(
                f"{min(reused)} was replaced or converted, but Compression (or another reducer.hook) may hold "
                "state of the old one: wrap the module again after such a change"
            )
        )
    named_parameters = changes.source.named_parameters()
    unchanged = {(name, id(each)) for name, each in named_parameters if changes.is_covered(each)}
    kept = [
        each for each in reducer.buckets if all((slot.name, id(slot.parameter)) in unchanged for slot in each.slots)
    ]
    placed = {id(slot.parameter) for bucket in kept for slot in bucket.slots}
    rest = [(name, each) for name, each in named_parameters if each.requires_grad and id(each) not in placed]
    require_equal(
        reducer.control_comm, "trainable parameters", ([each.index for each in kept], [name for name, _ in rest])
    )
    return rest, kept
