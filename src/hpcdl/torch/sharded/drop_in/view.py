"""`optimizer.state` as a program sees it: each parameter's full state, although a rank stores only its pieces.

A piece is the part of a parameter in this rank's shard, and an entry is the optimiser's record of a parameter.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.torch.private import shares_storage

if TYPE_CHECKING:
    from hpcdl.torch.sharded.block import Entry
    from hpcdl.torch.sharded.update import Piece


class StateView(MutableMapping[Any, Any]):
    """Behaves as torch's `defaultdict(dict)`. Looking up a parameter's sharded state gathers it (a collective call).

    The result is a plain dict of plain tensors. The next step shards it again, including the program's changes.
    """

    def __init__(
        self, entries: Mapping[Tensor, Entry], gather: Callable[[], Callable[[StateView, Entry], Any] | None]
    ) -> None:
        self.local: dict[Any, Any] = defaultdict(dict)
        """What the optimiser's step works on: the state of this rank's pieces, and all that is not sharded."""
        self.present: dict[Entry, None] = {}
        """The sharded parameters that have state on any rank."""
        self.full: dict[Entry, Any] = {}
        """The states that were gathered or assigned. These take precedence over their pieces."""
        self.unsharded: dict[Any, None] = {}
        """The other keys: parameters that were never trainable, and keys that are not parameters."""
        self.has_removals = False
        self._entries = entries
        self.gather = gather

    def entry(self, key: Any) -> Entry | None:
        """Return the key's entry if it is a sharded parameter."""
        entry = self._entries.get(key)
        return entry if entry and entry.block else None

    def __contains__(self, key: Any) -> bool:
        return entry in self.present if (entry := self.entry(key)) else key in self.unsharded

    def __iter__(self) -> Iterator[Any]:
        return iter([*self.unsharded, *(entry.parameter for entry in self.present)])

    def __len__(self) -> int:
        return len(self.unsharded) + len(self.present)

    def __getitem__(self, key: Any) -> Any:
        if key not in self:
            self[key] = {}
        if not (entry := self.entry(key)):
            return self.local[key]
        if entry not in self.full:
            if not (gather := self.gather()):
                raise RuntimeError("this optimiser's state was sharded: keep the ShardedOptimizer, and use that")
            self.full[entry] = gather(self, entry)
        return self.full[entry]

    def __setitem__(self, key: Any, value: Any) -> None:
        if entry := self.entry(key):
            self.present[entry] = None
            self.full[entry] = value
        else:
            self.unsharded[key] = None
            self.local[key] = value

    def __delitem__(self, key: Any) -> None:
        if key not in self:
            raise KeyError(key)
        if entry := self.entry(key):
            del self.present[entry]
            self.full.pop(entry, None)
            self.has_removals = True
        else:
            del self.unsharded[key], self.local[key]

    # Mapping's own versions of these rely on a KeyError, which a defaultdict never raises.

    def get(self, key: Any, default: Any = None) -> Any:
        if key not in self:
            return default
        return self[key]

    def setdefault(self, key: Any, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: Any, *default: Any) -> Any:
        if key not in self and default:
            return default[0]
        value = self.get(key)
        del self[key]
        return value

    def popitem(self) -> tuple[Any, Any]:
        if not self:
            raise KeyError("popitem(): the optimiser has no state")
        key = [*self][-1]
        return key, self.pop(key)

    def clear(self) -> None:
        for key in self:
            del self[key]
        self.local.clear()

    def copy(self) -> defaultdict[Any, Any]:
        """Return a shallow copy, as a dict does (a collective call)."""
        return defaultdict(dict, self.items())

    def __reduce__(self) -> tuple[Any, ...]:
        return self.copy().__reduce__()  # type: ignore[return-value]

    def __repr__(self) -> str:
        return f"<sharded optimiser state of {[*self.unsharded, *(entry.name for entry in self.present)]}>"


class WrapperView(StateView):
    """The same state as `ShardedOptimizer.state` shows it: `values()` are this rank's pieces, as in release 0.2.0."""

    __slots__ = ("_pieces", "view")

    def __init__(self, view: StateView, pieces: Mapping[Entry, Sequence[Piece]]) -> None:
        self.__dict__ = view.__dict__
        self.view = view
        self._pieces = pieces

    def values(self) -> list[Any]:  # type: ignore[override]
        """Return the states that this rank holds, without communication. Changes to them apply."""
        states = [self.local[key] for key in self.unsharded]
        for entry in self.present:
            stored = [self.local[piece.tensor] for piece in self._pieces.get(entry, ()) if piece.tensor in self.local]
            states += [self.full[entry]] if entry in self.full else stored
        return states


def is_referenced(container: Any, key: Any) -> bool:
    """Return whether anything but the container refers to this item, to a part of it, or to their memory."""
    unshared = {0: object()}
    has_others = sys.getrefcount(container[key]) > sys.getrefcount(unshared[0])
    value = container[key]
    if isinstance(value, Tensor):
        return has_others or (value.layout == torch.strided and shares_storage(value))
    if isinstance(value, dict | list | tuple):
        keys = value if isinstance(value, dict) else range(len(value))
        return (has_others and not isinstance(value, tuple)) or any(
            is_referenced(value, inner_key) for inner_key in keys
        )
    return has_others and hasattr(value, "__dict__") and not callable(value)


def overwritten(old: Any, new: Any) -> Any:
    """Copy `new` into `old` in place and return `old`, so that references stay valid. Return `new` if it cannot be."""
    if isinstance(old, Tensor) and isinstance(new, Tensor):
        if (old.shape, old.dtype, old.layout) == (new.shape, new.dtype, new.layout):
            with suppress(RuntimeError):  # an expanded tensor, or one that was made in inference mode
                return old.copy_(new)
    elif isinstance(old, dict) and isinstance(new, dict):
        items = {key: overwritten(old.get(key), value) for key, value in new.items()}
        old.clear()
        old.update(items)
        return old
    return new
