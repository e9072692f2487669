"""The all-gather of a large embedding (the table), which the forward pass needs first, but of which it needs few rows.

The table is gathered last. Meanwhile the ranks exchange just the rows of their first lookups. A rank that has made no
lookup when its table is complete requests no rows, so the exchange ends whatever the programs do. If the table is tied
to the output layer, that layer's partial gradient starts the table's reduction (early.py).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.comm.signals import signals_postponed
from hpcdl.torch.calls import CallQueue, Calls, Ticket, call
from hpcdl.torch.ddp.optimizer_overlap import MOST_MISSES
from hpcdl.torch.embeddings import MOST_ROWS, edges_to_leaves, padding
from hpcdl.torch.private import as_plain_tensors, in_trace, in_transform, outside_modes, will_accumulate
from hpcdl.torch.sharded.block import Block, Entry, indices_within
from hpcdl.torch.sharded.drop_in.pending_parameters import Arrival
from hpcdl.utils.uncompiled import never_compiled

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.comm.channel import Channel

ReceivePartial = Callable[[], Callable[[Entry, Tensor], None] | None]
"""A weak reference to the method that receives a tied table's partial gradient."""


class Table:
    """The block of an embedding. `rail` is a second communicator of the ranks that exchange it, for the rows."""

    def __init__(
        self, block: Block, channel: Channel, rail: MPI.Intracomm, receive_partial: ReceivePartial | None
    ) -> None:
        self.block = block
        self.rail = rail
        self.receive_partial = receive_partial
        self.queue = CallQueue(channel)
        self.needed_full_table = False
        """Whether this step's forward pass had to wait for the full table."""
        self._wire = channel.wire
        self._missed_steps = 0

    def sends_rows_first(self, *, is_guarded: bool) -> bool:
        """Return whether rows are sent before the table in this step (a collective call).

        That requires all ranks to intercept lookups (`is_guarded`). It stops for good after `MOST_MISSES` steps in a
        row that needed the full table anyway.
        """
        if self._missed_steps == MOST_MISSES:
            return False
        reports = self._wire.allgather((self.needed_full_table, not is_guarded))
        missed, unguarded = map(any, zip(*reports, strict=True))
        self._missed_steps = self._missed_steps + 1 if missed else 0
        self.needed_full_table = False
        return self._missed_steps < MOST_MISSES and not unguarded


class TableArrival(Arrival):
    """A table's all-gather in flight. A tied table stays `Incoming` until the output layer uses it."""

    def __init__(self, table: Table, queue: CallQueue, *, sends_rows: bool) -> None:
        self._table = table
        self._is_looked_up = False
        self._may_request = sends_rows
        self._lock = threading.RLock()
        self._row_ticket: Ticket | None = None
        self._received_rows: tuple[Tensor, Tensor] | None = None
        """The indices of the rows that have arrived before the table, and their values."""
        (self._entry,) = table.block.entries
        super().__init__([self._entry.parameter], queue, queue.add(self._gather(), table.block.values))

    def _gather(self) -> Calls[None]:
        """Yield the calls of the all-gather. Then join the exchange of rows, if no lookup has done so."""
        yield from self._table.block.allgather_overlapped()
        self._request_rows(None)

    def _request_rows(self, rows: Tensor | None) -> bool:
        """Start the exchange of rows unless it has started already. Return whether this call started it."""
        with self._lock:
            may_request = self._may_request
            self._may_request = False
            if may_request:
                wanted = torch.zeros(self._entry.shape[0], dtype=torch.uint8)
                if rows is not None:
                    wanted[rows] = 1
                self._row_ticket = self._table.queue.add(self._exchange_rows(wanted), wanted)
        return may_request

    def _exchange_rows(self, row_mask: Tensor) -> Calls[None]:
        """Yield the calls that give all ranks the rows that any has marked in `row_mask`, unless there are too many."""
        block = self._table.block
        rail = self._table.rail
        yield call("allreduce", row_mask, rail, op="max")
        rows = row_mask.nonzero()[:, 0]
        if not 0 < len(rows) <= MOST_ROWS * len(row_mask):
            return
        offsets = block.offsets_of_rows(rows)
        values = block.values.new_zeros(len(rows) + padding(len(rows)), self._entry.shape[1])
        for shard in block.shards_of_copy:
            in_shard = indices_within(offsets, shard)
            values.view(-1)[in_shard] = block.values[offsets[in_shard]]
        yield call("allreduce", values.view(torch.uint8), rail, op="bor")
        self._received_rows = rows, values

    @property
    def is_done(self) -> bool:
        """Whether `wait_for_values` would return at once."""
        return self.ticket.is_done and (self._row_ticket is None or self._row_ticket.is_done)

    def wait_for_values(self) -> None:
        """Wait for the table and for the rows: until those are sent, the program must not write to the table."""
        super().wait_for_values()
        if self._row_ticket:
            self._table.queue.wait(self._row_ticket)
        self._received_rows = None

    def release(self) -> None:
        """Stop guarding the table, unless it is tied: then the output layer's use must be intercepted."""
        if not self._table.receive_partial:
            self.wait()

    def before_forward(self, module: nn.Module) -> None:
        """Wait for the table, unless the module's forward is a plain lookup."""
        if getattr(module.forward, "__func__", None) is not nn.Embedding.forward:
            self._table.needed_full_table |= torch.is_grad_enabled() and not self._is_looked_up
            super().before_forward(module)

    @signals_postponed()
    def look_up(self, arguments: Sequence[Any], options: dict[str, Any]) -> Tensor | None:
        """Compute `functional.embedding`, from the requested rows if possible, and otherwise from the full table.

        Return None if the lookup would write to the table, is being traced, or has unusual indices.
        """
        tokens, weight = arguments
        is_plain = type(tokens) is Tensor and tokens.is_cpu and tokens.layout is torch.strided and not tokens.is_nested
        if not is_plain or options.get("max_norm") is not None or in_transform() or in_trace():
            return None
        is_first = not self._is_looked_up
        self._is_looked_up = True
        embed = partial(nn.functional.embedding, tokens, weight, **options)
        with as_plain_tensors():
            result = embed() if self._may_request else None  # checks the tokens; autograd's node needs no values
            if type(result) is Tensor and self._overwrite_lookup(result, tokens):
                return result
            self._table.needed_full_table |= is_first and not self.ticket.is_done
            self.wait_for_values()
            if type(result) is not Tensor:
                return embed()
        with outside_modes():  # an activation checkpoint counts what autograd saves, so it must see one lookup
            result.data.copy_(embed())
        return result

    def _overwrite_lookup(self, result: Tensor, tokens: Tensor) -> bool:
        """Request the tokens' rows, and write them over a lookup's result. Return False if they are not sent first."""
        with outside_modes():
            tokens = tokens.reshape(-1).long().contiguous()
            if not self._request_rows(tokens):
                return False
            assert self._row_ticket
            self._table.queue.wait(self._row_ticket)
            received = self._received_rows
            self._received_rows = None
            if received:
                rows, values = received
                result.data.copy_(values[torch.searchsorted(rows, tokens)].view(result.shape))
        return bool(received) or not len(tokens)

    def after_use(self, result: Any) -> None:
        """Hook the autograd node of `result` that computes a tied table's partial gradient."""
        if (root := getattr(result, "grad_fn", None)) is None:
            return
        self._table.needed_full_table |= not self._is_looked_up
        for node, input_index, accumulator in edges_to_leaves(root):
            if self._table.receive_partial and accumulator.variable is self._entry.parameter:
                node.register_hook(
                    partial(_on_partial_gradient, self._table.receive_partial, self._entry, accumulator, input_index)
                )
                break


@never_compiled
def _on_partial_gradient(
    receive_partial: ReceivePartial,
    entry: Entry,
    accumulator: Any,
    input_index: int,
    gradients: Sequence[Tensor | None],
    _: object,
) -> None:
    """Pass on a node's gradient of the table, if this backward pass will accumulate it into `.grad`."""
    receive = receive_partial()
    if receive and (gradient := gradients[input_index]) is not None and will_accumulate(accumulator):
        receive(entry, gradient)
