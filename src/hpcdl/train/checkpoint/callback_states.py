"""The callbacks' states in a checkpoint: saved once if all ranks have the same, and otherwise per rank."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcdl.comm.waits import watched
from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.torch.checkpoint.extra_dtensors import DTensorTable
from hpcdl.torch.checkpoint.loading import broadcast_state
from hpcdl.torch.checkpoint.states import contents, digest, plain

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import Callback, RunState
    from hpcdl.train.ranks.group import Group


class SplitStates(NamedTuple):
    """The states by the callbacks' names. `common` and `by_rank` are the same on all ranks.

    `by_rank` describes each state that differs: `ranks` is their number; `others` is the state of all ranks but 0, if
    these hold nothing of their own; `states` lists all of them, if one rank writes the checkpoint alone.
    """

    common: dict[str, Any]
    by_rank: dict[str, dict[str, Any]]
    local: dict[str, Any]


def named_callbacks(callbacks: list[Callback]) -> Iterator[tuple[str, Callback]]:
    """Yield each callback with a name made from its class, so that a resumed run may add or remove callbacks."""
    counts = Counter[str]()
    for callback in callbacks:
        counts[name := type(callback).__name__] += 1
        yield f"{name} {counts[name]}", callback


def digests(states: dict[str, Any]) -> dict[str, bytes] | str:
    """Return a digest of each state, or an error message if one cannot be saved."""
    try:
        return {name: digest(_storable_state(name, state)[0]) for name, state in states.items()}
    except CheckpointError as error:
        return str(error)


def _storable_state(name: str, state: dict[str, Any]) -> tuple[dict[str, Any], bool]:
    """Return a state as it would be saved, and whether it has a DTensor."""
    table = DTensorTable()
    return plain(state, f"the state of {name}", table.reference), bool(table.tensors)


def split_states(states: dict[str, Any], all_digests: Sequence[Any], run: RunState) -> SplitStates:
    """Split the states into replicated and per-rank ones, by all ranks' `digests` (a collective call).

    Raise CheckpointError on all ranks if any state cannot be saved.
    """
    if problem := next((digests for digests in all_digests if isinstance(digests, str)), None):
        raise CheckpointError(problem)
    group = run.strategy.group
    result = SplitStates({}, {}, {})
    for name in sorted({name for rank_digests in all_digests for name in rank_digests}):
        first, *rest = (rank_digests.get(name) for rank_digests in all_digests)
        if set(rest) <= {first}:
            result.common[name] = states[name]
            continue
        state, has_dtensors = _storable_state(name, states.get(name, {}))
        result.by_rank[name] = {
            "ranks": len(all_digests),
            "others": _state_of_other_ranks(state, has_dtensors, group) if len(set(rest)) == 1 else None,
            "states": group.gather(state) if run.comm.size < len(all_digests) else None,
        }
        result.local[name] = states.get(name, {})
    return result


def _state_of_other_ranks(state: dict[str, Any], has_dtensors: bool, group: Group) -> dict[str, Any] | None:
    """Return rank 1's state if it holds nothing that rank 0's lacks, as when only the main rank records something."""
    main, *rest = group.gather(contents(state) if group.rank < 2 and not has_dtensors else None)
    if main is None or not rest or rest[0] is None or not rest[0] <= main:
        return None
    return next(
        (gathered for gathered in group.gather(state if group.rank == 1 else None) if gathered is not None), None
    )


def require_all_states(run: RunState, saved: dict[str, Any], path: object) -> None:
    """Raise CheckpointError if the run has a callback whose per-rank states do not fit these ranks."""
    for name, entry in _saved_by_other_ranks(run, saved).items():
        raise CheckpointError(
            f"{path}: each of {entry['ranks']} ranks has saved its own state of the callback "
            f"{name.rpartition(' ')[0]}, which these {run.strategy.group.size} ranks cannot restore. Resume on the "
            "same ranks, or pass --allow data to give all of them rank 0's"
        )


def _saved_by_other_ranks(run: RunState, saved: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return, by the callback's name, the entries of which only rank 0's state can be restored."""
    by_rank = saved.get("callbacks_by_rank", {})
    entries = {name: by_rank[name] for name, _ in named_callbacks(run.callbacks) if name in by_rank}
    return {
        name: each for name, each in entries.items() if each["others"] is None and not _has_same_ranks(run, saved, each)
    }


def adapt_to_world_size(run: RunState, saved: dict[str, Any], root_state: Any) -> dict[str, Any]:
    """Return the trainer's state, with rank 0's callback states in place of per-rank ones that no longer fit.

    A collective call. `root_state` is the per-rank state that rank 0 saved.
    """
    by_rank = dict(saved.get("callbacks_by_rank", {}))
    states = {}
    for name, entry in _saved_by_other_ranks(run, saved).items():
        del by_rank[name]
        states[name] = entry["states"][0] if entry["states"] else root_state and root_state["callbacks"][name]
    if not states:
        return saved
    states = broadcast_state(watched(run.comm), states)
    return saved | {"callbacks": saved["callbacks"] | states, "callbacks_by_rank": by_rank}


def _has_same_ranks(run: RunState, saved: dict[str, Any], entry: dict[str, Any]) -> bool:
    return bool(entry["ranks"] == run.strategy.group.size and (entry["states"] or saved["ranks"] == run.comm.size))


def states_to_load(run: RunState, saved: dict[str, Any], rank_state: Any, root_state: Any) -> dict[str, Any]:
    """Return this rank's callback states by name. `root_state` is rank 0's saved state, and is needed only there."""
    states = dict(saved["callbacks"])
    rank = run.strategy.group.rank
    for name, entry in saved.get("callbacks_by_rank", {}).items():
        if _has_same_ranks(run, saved, entry):
            states[name] = entry["states"][rank] if entry["states"] else rank_state["callbacks"][name]
        elif entry["others"] is not None and rank:
            states[name] = entry["others"]
        elif entry["others"] is not None:
            states[name] = entry["states"][0] if entry["states"] else root_state["callbacks"][name]
    return {name: state for name, state in states.items() if state}
