"""Lets a program read and change a parameter's full state in `optimizer.state`, although it is stored in shards.

A lookup gathers the full state into a `StateView`. The next step splits it again into this rank's pieces, the parts of
the parameter in its shard. While the program refers to a full state, it is gathered again after each step. An entry is
the optimiser's record of a parameter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.sharded.agreement import checksum_of_state
from hpcdl.torch.sharded.block import Entry
from hpcdl.torch.sharded.drop_in.view import StateView, is_referenced, overwritten
from hpcdl.torch.sharded.parameters import Parameters
from hpcdl.torch.sharded.state import State
from hpcdl.torch.sharded.update import Shards
from hpcdl.utils.logs import warn

EMPTY_CHECKSUM = 0
"""The checksum of the empty dict that a lookup leaves in a defaultdict."""
WARN_BYTES, WARN_STEPS = 1 << 20, 10
"""Gathering the state of a parameter of this size in this many steps suggests a forgotten variable."""


class Snapshot(NamedTuple):
    """This rank's state before a step."""

    keys: list[int]
    items: dict[Entry, dict[Any, Any]]
    """The state's items, for the parameters whose full state the program refers to."""


class StateAccess:
    """Keeps a `StateView` as the optimiser's `state`, except while the optimiser works on this rank's pieces."""

    def __init__(self, parameters: Parameters, shards: Shards, state: State, gather: Callable[[], Any]) -> None:
        self._parameters = parameters
        self._shards = shards
        self._state = state
        self._gather = gather
        self._optimizer = shards.optimizer
        self._wire = parameters.channel.wire
        self._entries = {} if shards.is_replicated else parameters.entries
        self.view = StateView(self._entries, gather)
        self._steps_with_gather = 0

    @contextmanager
    def local_state_installed(self, view: StateView | None = None) -> Iterator[None]:
        """Temporarily set the optimiser's `state` to this rank's pieces in `view`, by default the current view."""
        if self._shards.is_replicated:
            yield
            return
        current = self._current_view()
        self.view = current if view is None else view
        self._optimizer.state = self.view.local  # type: ignore[assignment]
        try:
            yield
        finally:
            self.view.local = self._optimizer.state  # loading makes a new one
            self.view = self._optimizer.state = current  # type: ignore[assignment]

    def _current_view(self) -> StateView:
        """Return the view of the optimiser's `state`, which the program may have replaced."""
        state: Any = self._optimizer.state
        if isinstance(state, StateView) and state.gather is self._gather:
            view = state
        else:
            view = StateView(self._entries, self._gather)
            view.update(state)
        view.has_removals |= view is not self.view  # the ranks then compare their keys
        return view

    def local(self) -> dict[Any, Any]:
        """Return the state that this rank stores."""
        return self._optimizer.state if self._shards.is_replicated else self._current_view().local

    @property
    def is_changed(self) -> bool:
        """Whether `store` has anything to do for this rank."""
        return bool(self.view.full) or self.view.has_removals

    def mark_for_sharding(self, entries: Sequence[Entry]) -> None:
        """Make the next `store` split the state that these parameters had before they were sharded."""
        view = self.view
        for entry in entries:
            if entry.parameter in view.unsharded:
                del view.unsharded[entry.parameter]
                view[entry.parameter] = view.local.pop(entry.parameter)

    def shard_initial_state(self) -> None:
        """Split the state that the optimiser came with, and detach any references to it (a collective call)."""
        self.store()
        self.drop_full_states()

    def store(self, *, include_referenced: bool = True) -> None:
        """Split the full states into pieces, and free those that no rank refers to (a collective call).

        Without `include_referenced`, states that a rank refers to are left for later. Raise MismatchError if the ranks
        have made different changes.
        """
        view = self.view
        entries = [*self._entries.values()]
        numbers = {entry: number for number, entry in enumerate(entries)}
        referenced_by_rank = self._wire.allgather(
            [numbers[entry] for entry in view.full if is_referenced(view.full, entry)]
        )
        still_referenced = {entries[number] for of_rank in referenced_by_rank for number in of_rank}
        checksums: dict[int, int | None] = {numbers[entry]: None for entry in view.present}
        checksums |= {
            numbers[entry]: checksum_of_state(view.full[entry])
            for entry in view.full
            if include_referenced or entry not in still_referenced
        }
        all_checksums = self._wire.allgather(checksums)
        for number in sorted({number for of_rank in all_checksums for number in of_rank}):
            entry = entries[number]
            entry_checksums = [of_rank.get(number, EMPTY_CHECKSUM) for of_rank in all_checksums]
            differing = [rank for rank, checksum in enumerate(entry_checksums) if checksum != entry_checksums[0]]
            if differing:
                rank = differing[0]
                problem = f"optimizer.state of {entry.name} was changed, and differs between rank 0 and rank {rank}"
                raise in_step(MismatchError(f"{problem}: make the same change on all ranks"))
            if number not in checksums:  # another rank has looked it up
                view[entry.parameter] = {}
        to_store = [entry for entry in view.full if include_referenced or entry not in still_referenced]
        with raise_on_all_ranks(self._wire):
            for entry in to_store:
                self._state.check_entry(entry, view.full[entry])
        if view.has_removals:
            for entry in entries:
                if entry.block and entry not in view.present:
                    self._state.remove_state(entry)
        view.has_removals = False
        for entry in to_store:
            self._state.set_state(entry, view.full[entry] if entry in still_referenced else view.full.pop(entry))

    def before_step(self) -> Snapshot:
        """Return what `is_stale` and `after_step` compare with."""
        return Snapshot(
            [*map(id, self.view.local)], {entry: self._first_piece_state(entry) for entry in self.view.full}
        )

    def is_stale(self, snapshot: Snapshot) -> bool:
        """Return whether this rank needs `after_step`."""
        return bool(self.view.full) or snapshot.keys != [*map(id, self.view.local)]

    def after_step(self, snapshot: Snapshot) -> None:
        """Refresh the view's keys, and the full states that the program refers to (a collective call)."""
        view = self.view
        self.refresh_keys()
        self._warn_of_references()
        for entry in [entry for entry in self._entries.values() if entry in view.full]:
            if entry not in view.present:
                del view.full[entry]
                continue
            # A reference follows a tensor that the step has changed in place, and not one that it has replaced.
            replaced_here = [
                key
                for key, value in self._first_piece_state(entry).items()
                if value is not snapshot.items[entry].get(key)
            ]
            replaced = {key for of_rank in self._wire.allgather(replaced_here) for key in of_rank}
            new = self._state.gather(entry)
            old = view.full[entry]
            if isinstance(old, dict):
                old.update(dict.fromkeys(replaced))
            view.full[entry] = overwritten(old, new)

    def _warn_of_references(self) -> None:
        """Warn once, on rank 0, if a large state has been gathered after `WARN_STEPS` steps."""
        if large := [entry.name for entry in self.view.full if entry.parameter.nbytes >= WARN_BYTES]:
            self._steps_with_gather += 1
            if self._steps_with_gather == WARN_STEPS and not self._wire.rank:
                warn(
                    f"the optimiser's state of {large[0]} is gathered after every step, since the program keeps a "
                    "reference to it: delete that variable, or keep a clone()"
                )

    def refresh_keys(self) -> None:
        """Update the view's keys to those that have state on any rank (a collective call)."""
        if self._shards.is_replicated:
            return
        view = self.view
        local = self._optimizer.state
        entries = [*self._entries.values()]
        pieces = self._shards.pieces
        with_state = [
            number
            for number, entry in enumerate(entries)
            if any(piece.tensor in local for piece in pieces.get(entry, ()))
        ]
        numbers = sorted(number for of_rank in self._wire.allgather(with_state) for number in of_rank)
        present = dict.fromkeys(entries[number] for number in numbers)
        view.present = {entry: None for entry in view.present if entry in present} | present
        sharded = {piece.tensor for of_entry in pieces.values() for piece in of_entry}
        view.unsharded = {key: None for key in local if key not in sharded and not view.entry(key)}

    def drop_full_states(self) -> None:
        """Drop the full states, so that the program's references to them are no longer updated."""
        self.view.full.clear()
        self.view.has_removals = False

    def _first_piece_state(self, entry: Entry) -> dict[Any, Any]:
        pieces = self._shards.pieces[entry]
        state = self._optimizer.state.get(pieces[0].tensor) if pieces else None
        return dict(state) if isinstance(state, dict) else {}
