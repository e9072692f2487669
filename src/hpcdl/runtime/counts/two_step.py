"""A collective in two steps, for any arrays and nodes: the ranks exchange the lengths of their pieces, then the data.

The data moves in a second call. A non-blocking call cannot make one, as its place among the communicator's calls would
depend on timing: its data follows the exchange by messages with that call's tag.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from hpcdl.arrays.device import device_of
from hpcdl.arrays.host import Array
from hpcdl.arrays.vector import element_of, family, is_on_device
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.agreement import agree, call_and_compare, call_on_all_ranks
from hpcdl.comm.channel import Channel
from hpcdl.comm.start_and_wait import Started
from hpcdl.diagnostics.record import ABOUT, NUMBER, Operation, begin
from hpcdl.runtime.arguments import Arrays, Bound, bind, bind_later, storage_of
from hpcdl.runtime.call import rejoin, start_bound, start_failing, steps_of
from hpcdl.runtime.compile.signature import writer_named
from hpcdl.runtime.counts.shortcut import exchange_name
from hpcdl.runtime.deferred import when_open
from hpcdl.runtime.execution import Execution
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.plan import NAMELESS, Steps, Work


class Arguments(NamedTuple):
    """A call as its caller has made it. The counts and displacements of a gather are those of `out`."""

    collective: str
    x: Any
    counts: Any
    displs: Any
    out: Any
    out_counts: Any
    out_displs: Any
    root: Any
    algorithm: Any


class Pieces(ABC):
    """One rank's arguments of a collective with unequal lengths. The constructor raises if they are invalid.

    `form` is "" for a blocking call, "i" for a non-blocking one, and "plan_" for a persistent plan.
    """

    turn: Turn | None = None
    """The turn on the communication stream, if a non-blocking GPU call allocates its result after the exchange."""

    root = 0
    needs_exchange = True
    received: list[int] | None = None
    """Counts that the call returns beside its array."""

    def __init__(self, channel: Channel, form: str, collective: str, x: Array, algorithm: str) -> None:
        self.channel, self.form, self.collective, self.algorithm = channel, form, collective, algorithm
        self.x = storage_of(x)

    def refuse_shared(self, name: str) -> None:
        """Raise ValueError if a non-blocking call that exchanges lengths first asks for the shared-memory algorithm."""
        if self.form == "i" and writer_named(self.algorithm) is Writer.SHARED and self.needs_exchange:
            raise ValueError(f"i{name} sends messages, so it cannot use shared; {name} and its plan can")

    def exchange_description(self, collective: str, like: Array, row: tuple[int, ...], has_counts: bool = False) -> str:
        """Return the name of the exchange of lengths, for elements of the type of `like` in rows of this shape."""
        # A function's text differs between the ranks. The second call, if there is one, compares its schedule.
        algorithm = "a function" if callable(self.algorithm) and self.form != "i" else self.algorithm
        name = exchange_name(collective, element_of(like), row, self.root, algorithm, has_counts)
        return f"plan_{name}" if self.form == "plan_" else name

    @abstractmethod
    def bind_length_exchange(self) -> Bound:
        """Bind the small collective that exchanges the lengths."""

    @abstractmethod
    def agreed_counts(self) -> Any:
        """Return the `counts` of the data transfer, after the exchange. It must raise on all ranks or on none."""

    def validate(self) -> None:  # noqa: B027
        """Raise ValueError if this rank's arguments do not fit what the others send."""

    @abstractmethod
    def knows_arrays(self) -> bool:
        """Return whether the input and result arrays are available before the ranks have exchanged their lengths."""

    @abstractmethod
    def arrays(self) -> tuple[Array, Array]:
        """Return the x and out of the data transfer, allocating out if needed. One with displacements is `Parts`."""

    def bind(self, binder: Callable[..., Any], counts: Any) -> Any:
        """Validate this rank's arguments against the exchanged lengths, and bind the data transfer by `binder`."""
        self.validate()
        x, out = self.arrays()
        return binder(self.channel, self.collective, x, None, self.algorithm, out, self.root, counts)

    def user_result(self, result: Array) -> Any:
        """Return the result for the user: the array, paired with the received counts if the collective has them."""
        return result if self.received is None else (result, [*self.received])

    def arrays_getter(self) -> Callable[[], Arrays]:
        """Return a function that gives the input and result arrays once the ranks have exchanged their lengths.

        Arrays that are already known are captured now, on the caller's stream. Otherwise that function allocates the
        result; on a GPU it is ordered after the kernels that the caller has launched by now.
        """
        if self.knows_arrays():
            arrays = self.capture()
            return lambda: arrays
        if not is_on_device(self.x):
            return self.capture
        self.turn = Turn(device_of(family(self.x)[1]))
        return partial(self._capture_on_device, self.turn)

    def capture(self) -> Arrays:
        """Return the input and the result array wrapped as flat vectors, allocating the result if necessary."""
        return Arrays(self.channel, self.collective, *self.arrays(), self.root)

    def _capture_on_device(self, turn: Turn) -> Arrays:
        """Capture the arrays on the communication stream, in this turn, and mark out as used by the caller's stream."""
        turn.begin()
        with turn.device.using_stream(turn.device.communication_stream()):
            arrays = self.capture()
        arrays.turn = turn
        turn.device.protect(arrays.target.flat, turn.caller_stream)
        return arrays


Kind = Callable[[Channel, str, Arguments], Pieces]


def exchange_lengths(channel: Channel, operation: Operation, form: str, kind: Kind, arguments: Arguments) -> Steps:
    """Validate the arguments by `kind`, and exchange the lengths if a rank lacks them. Return the `Pieces`.

    If any rank's arguments are invalid, all ranks raise.
    """
    try:
        pieces = kind(channel, form, arguments)
    except Exception as error:
        yield from agree(channel, "", error, operation)
        raise
    if pieces.needs_exchange:
        yield from steps_of(channel, operation, pieces.bind_length_exchange)
    return pieces


def steps(channel: Channel, operation: Operation, kind: Kind, arguments: Arguments) -> Steps:
    """Run a blocking collective with unequal lengths: exchange the lengths, move the data, and return the result."""
    pieces = yield from exchange_lengths(channel, operation, "", kind, arguments)
    return (yield from transfer(operation, pieces))


def resume(operation: Operation, pieces: Pieces, check: Started) -> Steps:
    """Take both steps after the `check` of a shortcut that has moved nothing, and return the result."""
    yield from rejoin(pieces.channel, operation, pieces.form, pieces.bind_length_exchange(), check)
    return (yield from transfer(operation, pieces))


def transfer(operation: Operation, pieces: Pieces) -> Steps:
    """Take the second step, once the lengths are known, and return the result. If non-blocking, on host arrays only."""
    if pieces.form == "i":
        return (yield from _nonblocking_transfer(operation, pieces, pieces.capture))
    bind_transfer = partial(pieces.bind, bind, pieces.agreed_counts())
    return pieces.user_result((yield from steps_of(pieces.channel, operation, bind_transfer)))


def start(channel: Channel, kind: Kind, arguments: Arguments) -> Work:
    """Start a non-blocking call with unequal lengths, and return its `Work`. `kind` checks the arguments.

    Bad arguments become an error on all ranks. If all lengths are known the data moves at once; otherwise the ranks
    exchange them first.
    """
    try:
        pieces = kind(channel, "i", arguments)
        get_arrays = pieces.arrays_getter() if pieces.needs_exchange else None
    except Exception as error:
        return start_failing(channel, error)
    if get_arrays is None:
        return start_bound(channel, lambda: pieces.bind(bind_later, pieces.agreed_counts()), pieces)

    def both_steps(operation: Operation) -> Steps:
        yield from steps_of(channel, operation, pieces.bind_length_exchange, form="i")
        return (yield from _nonblocking_transfer(operation, pieces, get_arrays))

    def start_when_open() -> Work:
        operation = begin(NAMELESS, 0, 0, None)
        return Work(both_steps(operation), operation, owner=channel)

    return when_open(channel, start_when_open)


def _nonblocking_transfer(operation: Operation, pieces: Pieces, get_arrays: Callable[[], Arrays]) -> Steps:
    """Move the data under the tag of the exchange of lengths. Return the result."""
    channel = pieces.channel
    counts = pieces.agreed_counts()
    number = operation[NUMBER]

    def prepare() -> tuple[Arrays, Execution]:
        """Check the arguments against the exchanged lengths, and set up the transfer."""
        pieces.validate()
        arrays = get_arrays()
        if arrays.turn is None:
            return compile_transfer(arrays, "mixed")
        arrays.offer_route(channel, pieces.algorithm, vector_bytes=0)
        return compile_transfer(arrays, "device")

    def compile_transfer(arrays: Arrays, kind: str) -> tuple[Arrays, Execution]:
        """Compile the transfer for this kind of memory: "device", or "mixed" for plain messages, which suit any."""
        if kind == "mixed" and arrays.turn is not None:
            arrays.offer.beside_host_arrays()
        compiled = arrays.compile(channel, pieces.collective, None, pieces.algorithm, pieces.root, counts, kind)
        operation[ABOUT], _ = compiled.nonblocking_header
        return arrays, Execution(channel, "i", compiled, (arrays.x.host, arrays.target.host), arrays)

    execution = None
    try:
        if pieces.turn is not None:
            yield from pieces.turn.wait_for_turn(channel.check_errors)
        (arrays, execution), same_kind = yield from call_and_compare(
            channel, number, prepare, lambda prepared: prepared[0].turn is not None
        )
        if not same_kind:
            arrays, execution = yield from call_on_all_ranks(
                channel, number, partial(compile_transfer, arrays, "mixed")
            )
        yield from execution.prepare(operation, is_agreed=not same_kind)
        yield from execution.run((yield from channel.tag(number)))
        return pieces.user_result(arrays.result())
    except BaseException as error:
        channel.interrupt(error, get_arrays, execution)
        raise
    finally:
        if pieces.turn is not None:
            pieces.turn.claim.leave()
