"""How a parameter's state moves between its pieces and the whole that a program reads and changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.errors import MismatchError, in_step
from hpcdl.logs import warn
from hpcdl.torch.sharded.agreement import checksum_of_state
from hpcdl.torch.sharded.block import Entry
from hpcdl.torch.sharded.drop_in.view import StateView, is_referenced, overwritten
from hpcdl.torch.sharded.parameters import Parameters
from hpcdl.torch.sharded.state import State
from hpcdl.torch.sharded.update import Shards

EMPTY = 0
"""The checksum of what a lookup leaves in a defaultdict."""
WARN_BYTES, WARN_STEPS = 1 << 20, 10
"""Gathering the state of a parameter of this size in this many steps is taken for a forgotten variable."""


class Snapshot(NamedTuple):
    """This rank's state before a step."""

    keys: list[int]
    items: dict[Entry, dict[Any, Any]]
    """Of the parameters whose whole state is referred to."""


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
        self._gathers = 0

    @contextmanager
    def pieces(self, view: StateView | None = None) -> Iterator[None]:
        """Inside, the optimiser's `state` is that of this rank's pieces: of its current view, or of an earlier one."""
        if self._shards.is_replicated:
            yield
            return
        current = self._current()
        self.view = current if view is None else view
        self._optimizer.state = self.view.local  # type: ignore[assignment]
        try:
            yield
        finally:
            self.view.local = self._optimizer.state  # loading makes a new one
            self.view = self._optimizer.state = current  # type: ignore[assignment]

    def _current(self) -> StateView:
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
        return self._optimizer.state if self._shards.is_replicated else self._current().local

    @property
    def is_changed(self) -> bool:
        """Whether `store` has anything to do for this rank."""
        return bool(self.view.whole) or self.view.has_removals

    def adopt(self, entries: Sequence[Entry]) -> None:
        """Have the state that these parameters had before they got pieces cut by the next `store`."""
        view = self.view
        for entry in entries:
            if entry.parameter in view.unsharded:
                del view.unsharded[entry.parameter]
                view[entry.parameter] = view.local.pop(entry.parameter)

    def begin(self) -> None:
        """Cut the state that the optimiser came with (a collective call), whoever still holds it, as a checkpoint."""
        self.store()
        self.forget()

    def store(self, *, referenced: bool = True) -> None:
        """Cut whole states into pieces, and free those that no rank refers to (a collective call).

        Without `referenced` the others are left for later. MismatchError if the ranks have made different changes.
        """
        view = self.view
        entries = [*self._entries.values()]
        numbers = {entry: number for number, entry in enumerate(entries)}
        held = self._wire.allgather([numbers[each] for each in view.whole if is_referenced(view.whole, each)])
        kept = {entries[number] for each in held for number in each}
        own: dict[int, int | None] = {numbers[each]: None for each in view.present}
        own |= {
            numbers[each]: checksum_of_state(view.whole[each]) for each in view.whole if referenced or each not in kept
        }
        everybody = self._wire.allgather(own)
        for number in sorted({number for each in everybody for number in each}):
            entry = entries[number]
            found = [each.get(number, EMPTY) for each in everybody]
            if rank := next((rank for rank, each in enumerate(found) if each != found[0]), 0):
                problem = f"optimizer.state of {entry.name} was changed, and differs between rank 0 and rank {rank}"
                raise in_step(MismatchError(f"{problem}: make the same change on all ranks"))
            if number not in own:  # another rank has looked it up
                view[entry.parameter] = {}
        due = [each for each in view.whole if referenced or each not in kept]
        with raise_on_all_ranks(self._wire):
            for entry in due:
                self._state.check_entry(entry, view.whole[entry])
        if view.has_removals:
            for entry in entries:
                if entry.block and entry not in view.present:
                    self._state.remove(entry)
        view.has_removals = False
        for entry in due:
            self._state.put(entry, view.whole[entry] if entry in kept else view.whole.pop(entry))

    def before_step(self) -> Snapshot:
        """Return what `is_stale` and `after_step` compare with."""
        return Snapshot([*map(id, self.view.local)], {entry: self._items(entry) for entry in self.view.whole})

    def is_stale(self, before: Snapshot) -> bool:
        """Return whether this rank needs `after_step`."""
        return bool(self.view.whole) or before.keys != [*map(id, self.view.local)]

    def after_step(self, before: Snapshot) -> None:
        """Find which parameters have state, and update the whole ones that are referred to (a collective call)."""
        view = self.view
        self.survey()
        self._warn_of_references()
        for entry in [each for each in self._entries.values() if each in view.whole]:
            if entry not in view.present:
                del view.whole[entry]
                continue
            # A reference follows a tensor that the step has changed in place, and not one that it has replaced.
            own = [key for key, each in self._items(entry).items() if each is not before.items[entry].get(key)]
            replaced = {key for each in self._wire.allgather(own) for key in each}
            new, old = self._state.gather(entry), view.whole[entry]
            if isinstance(old, dict):
                old.update(dict.fromkeys(replaced))
            view.whole[entry] = overwritten(old, new)

    def _warn_of_references(self) -> None:
        if large := [each.name for each in self.view.whole if each.parameter.nbytes >= WARN_BYTES]:
            self._gathers += 1
            if self._gathers == WARN_STEPS and not self._wire.rank:
                warn(
                    f"the optimiser's state of {large[0]} is gathered after every step, since the program keeps a "
                    "reference to it: delete that variable, or keep a clone()"
                )

    def survey(self) -> None:
        """Find which keys the state has on any rank (a collective call)."""
        if self._shards.is_replicated:
            return
        view = self.view
        local = self._optimizer.state
        entries = [*self._entries.values()]
        pieces = self._shards.pieces
        own = [n for n, entry in enumerate(entries) if any(each.tensor in local for each in pieces.get(entry, ()))]
        numbers = sorted(number for of_rank in self._wire.allgather(own) for number in of_rank)
        found = dict.fromkeys(entries[number] for number in numbers)
        view.present = {each: None for each in view.present if each in found} | found
        sharded = {each.tensor for some in pieces.values() for each in some}
        view.unsharded = {key: None for key in local if key not in sharded and not view.entry(key)}

    def forget(self) -> None:
        """Drop the whole states, so that references to them no longer follow the pieces."""
        self.view.whole.clear()
        self.view.has_removals = False

    def _items(self, entry: Entry) -> dict[Any, Any]:
        pieces = self._shards.pieces[entry]
        state = self._optimizer.state.get(pieces[0].tensor) if pieces else None
        return dict(state) if isinstance(state, dict) else {}
