"""New buckets after layers have changed: the ranks check that they made the same change, and keep what still fits."""

from __future__ import annotations

from hpcdl.comm.errors import require_equal
from hpcdl.comm.waits import watched
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.ddp.agreement import Report, Verdict
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.changes import Changes
from hpcdl.torch.ddp.core import BucketReducer
from hpcdl.torch.ddp.hooks import AllReduce, CommHook
from hpcdl.torch.objects import Named, compare_kinds, kinds_of


def announce(reducer: BucketReducer, changed: Named) -> None:
    """Raise MismatchError unless the same parameters have changed on all ranks (a collective call)."""
    from hpcdl.comm.channel import channel

    reducer.agree(Report(completed=True, changed=True, changed_name=changed[0][0]))
    compare_kinds(channel(reducer.meeting), kinds_of(changed), 0)


def refuse_one_sided(reducer: BucketReducer, report: Report, verdict: Verdict) -> None:
    """Raise MismatchError if some ranks announce a change while others reduce."""
    if verdict.changed != verdict.lowest.changed:
        reducer.drain(verdict.started)
        everybody = watched(reducer.meeting).allgather(report.changed_name)
        rank, name = next(each for each in enumerate(everybody) if each[1])
        raise in_step(
            MismatchError(
                f"{name} was unfrozen, converted, added or replaced on rank {rank}, but not on rank "
                f"{everybody.index(None)}: change the module on all ranks before the same step, and outside join()"
            )
        )


def divide(reducer: BucketReducer, changes: Changes, changed: Named) -> tuple[Named, list[Bucket]]:
    """Return the parameters that need new buckets, and the buckets that still fit (a collective call)."""
    reused = {slot.name for slot in reducer.slots} & {name for name, _ in changed}
    if reused and not isinstance(reducer.hook, AllReduce | CommHook):
        raise in_step(
            RuntimeError(
                f"{min(reused)} was replaced or converted, but Compression (or another reducer.hook) may hold "
                "state of the old one: wrap the module again after such a change"
            )
        )
    named = changes.source.named_parameters()
    right = {(name, id(each)) for name, each in named if changes.is_covered(each)}
    kept = [each for each in reducer.buckets if all((slot.name, id(slot.parameter)) in right for slot in each.slots)]
    placed = {id(slot.parameter) for bucket in kept for slot in bucket.slots}
    rest = [(name, each) for name, each in named if each.requires_grad and id(each) not in placed]
    require_equal(reducer.meeting, "trainable parameters", ([each.index for each in kept], [name for name, _ in rest]))
    return rest, kept
