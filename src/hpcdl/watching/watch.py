"""The watch: who is missing where a collective does not go on, asked over sockets of its own.

Floor 2. Each process has two threads that mostly sleep: one answers the other ranks' questions, one looks once a second
at what this rank waits for. They use no MPI, so they work while the ranks are stuck in it, at any thread level. The
addresses travel with the first collective on a communicator. A process answers only who knows its token.

A rank that ends tells some other ranks how far it has come, so those that go on know at once that it will never come.
A rank that is gone without a word, by a kill, is noticed by the next one on the communicator, once that one waits.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import socket
import struct
import sys
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeAlias
from zlib import crc32

from mpi4py import MPI

from hpcdl import settings
from hpcdl.errors import HpcdlError, MismatchError, RankEndedError, shown
from hpcdl.watching import record, trace
from hpcdl.watching.ends import wait_until_read
from hpcdl.watching.record import (
    ABOUT,
    ENDED,
    NUMBER,
    RUN,
    WAITS,
    Operation,
    copied,
    describe,
    in_flight,
    now,
    snapshot,
    whereabouts,
)

TICK_S = min(1.0, settings.STALL_S / 4) if settings.STALL_S > 0 else 1.0
ASK_S = 2.0
"""How long an answer may take. Who does not answer in that time is stopped, or his host is down."""
MOST_TOLD = 64
"""So many ranks hear that another ends. Each of them tells what it has heard when it ends itself."""
MOST_AT_ONCE = 64
"""So many are asked at the same time."""
MOST_BYTES, MOST_ANSWERED = 64 << 20, 1 << 20
"""How long a question may be, such as 5,000 lines of a trace or the last words of thousands; and an answer."""
MOST_IN_TURN = 10
NEVER = 1 << 62
"""The number of an operation that no rank ever comes to."""

Answer: TypeAlias = dict[str, Any]
GONE, SILENT, UNKNOWN = "gone", "silent", "unknown"
"""Why there is no answer: nothing listens where somebody has before; nothing comes; nobody was ever reached there."""


class Peer(NamedTuple):
    """How to reach a process."""

    rank: int
    """In COMM_WORLD."""
    host: str
    serial: int
    """The number of the communicator, as this process counts them."""
    port: int
    token: str
    addresses: Sequence[str]


CLOSED_PLANS = 1000
"""So many are remembered, the latest."""


class Counted:
    """A communicator's operations, counted: what the watch asks of a channel."""

    key: str
    """The same on all ranks of the communicator, and on no other one."""
    rank: int
    peers: Sequence[Peer]
    interrupted = False
    """Has this rank left a collective half-way?"""
    verdict: HpcdlError | None = None
    """What this rank is to raise while it waits: why the ranks cannot go on together."""
    begun = 0
    """The number of the last operation: equal on all ranks, as they start their collectives in one order."""

    def __init__(self) -> None:
        self.plans: weakref.WeakSet[Any] = weakref.WeakSet()
        self._closed: dict[int, int] = {}

    def plan_runs(self) -> dict[int, int]:
        """How often each plan was run, by the number of the operation that made it."""
        return self._closed | {plan.number: plan.runs for plan in copied(self.plans) if plan.about}

    def order(self) -> dict[int, int]:
        """How many operations have begun, at 0, and how often each plan was called: all ranks do so in one order.

        Only a thread that reduces buckets does not mind when the others begin theirs.
        """
        plans = [plan for plan in copied(self.plans) if plan.about and plan.about.bucket is None]
        return {0: self.begun} | {plan.number: plan.runs for plan in plans}

    def remember(self, number: int, runs: int) -> None:
        """A plan that has run so often is closed: if this rank ends, others must know that it runs no more."""
        self._closed[number] = runs
        if len(self._closed) > CLOSED_PLANS:
            del self._closed[next(iter(self._closed))]


class Watch:
    """This process's."""

    def __init__(self, rank: int) -> None:
        self.rank, self.token = rank, secrets.token_hex(8)
        self.host = socket.gethostname().partition(".")[0][:40]
        self.channels: weakref.WeakSet[Any] = weakref.WeakSet()  # of Counted
        self.serial = 0
        self.tracer = trace.Tracer(settings.TRACE, self.rank, self.host) if settings.TRACE else None
        self._reached: dict[str, str] = {}  # by token: the address where somebody has answered
        self._met: set[str] = set()
        self._absent: dict[str, int] = {}  # by token: how often nobody was there
        self._left: dict[int, Answer] = {}  # by rank: the last words of those that have ended
        self._told: set[tuple[str, int, int]] = set()
        self._telling: dict[int, int] = {}  # by the checksum of an error's text: the rank that tells it
        self._server: socket.socket | None = None
        self._stop = threading.Event()
        self._flushing, self._reporting = threading.Lock(), threading.Lock()
        with suppress(OSError):
            self._server = socket.create_server(("", 0), backlog=512)
        os.register_at_fork(after_in_child=self._forget)
        # Daemons: a rank that ends must not wait for them.
        for work in (self._serve, self._look):
            threading.Thread(target=work, name="hpcdl watch", daemon=True).start()

    def card(self) -> str:
        """What the other ranks must know to ask this one, for one more communicator."""
        self.serial += 1
        port = self._server.getsockname()[1] if self._server else 0
        return json.dumps([self.rank, self.host, self.serial, port, self.token, addresses()], separators=(",", ":"))

    # ---- being asked ---------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        """Hear each that comes in a thread of its own: who says nothing keeps nobody waiting."""
        while server := self._server:
            try:
                connection, _ = server.accept()
                threading.Thread(target=self._hear, args=(connection,), daemon=True).start()
            except (OSError, RuntimeError):  # this process ends; or it has no descriptor or thread left for now
                time.sleep(0.01)

    def _hear(self, connection: socket.socket) -> None:
        """Answer who begins with the token; of others no more is read than its length, as the port is open to all."""
        with connection, suppress(Exception):  # whatever comes over a socket
            connection.settimeout(ASK_S)
            token = self.token.encode()
            if secrets.compare_digest(connection.recv(len(token)), token):
                _write(connection, {"from": self.rank, **self._answer(_read(connection, MOST_BYTES))})

    def _answer(self, question: Answer) -> Answer:
        match question["ask"]:
            case "time":
                return self.tracer.clock() if self.tracer else {}
            case "state":
                return self._state(*question["operation"])
            case "order":
                channel = self._channel(question["comm"])
                return {"order": _order(channel) if channel else {}}
            case "end":
                if channel := self._channel(question["comm"]):
                    _end(channel, question["text"], question["table"])
            case "report":
                # Aside: to ask all ranks takes longer than who has asked us waits.
                threading.Thread(target=self._report, args=(question,), daemon=True).start()
            case "teller":
                return {"rank": self._telling.setdefault(question["text"], question["for"])}
            case "left":
                if self._stop.is_set():
                    return {"leaving": True}
                self._left.update({int(rank): words for rank, words in question["words"].items()})
            case "trace":
                if self.tracer:
                    self.tracer.write(question["lines"], question["rank"], question["last"])
        return {}

    def _state(self, key: str, number: int, run: int) -> Answer:
        """How far this rank has come in an operation, and what it does now."""
        channel = self._channel(key)
        came = channel is not None and _has_come(channel.begun, channel.plan_runs().get(number), number, run)
        mine = [each for each in snapshot() if each[ABOUT].comm == key]
        same = [each for each in mine if each[NUMBER] == number and each[RUN] == run]
        main = sys._current_frames().get(threading.main_thread().ident or 0)
        return {
            "came": came,
            "done": came and bool(same and same[-1][ENDED]),
            "last": describe(mine[-1]) if mine else "",
            "now": whereabouts(main) if main and threading.main_thread().is_alive() else "",
        }

    def _channel(self, key: str) -> Counted | None:
        return next((each for each in copied(self.channels) if each.key == key), None)

    def _peers(self) -> Iterator[Peer]:
        """All that this rank has met."""
        return (peer for channel in copied(self.channels) for peer in channel.peers)

    # ---- asking --------------------------------------------------------------------------------------------------

    def ask(self, peer: Peer, question: str, /, **more: Any) -> Answer | str:
        """A rank's answer, or why there is none."""
        reached = self._reached.get(peer.token)
        why = UNKNOWN
        for address in [reached] if reached else peer.addresses:
            try:
                with socket.create_connection((address, peer.port), ASK_S) as connection:
                    why = SILENT
                    _write(connection, {"ask": question, **more}, peer.token)
                    answer = _read(connection, MOST_ANSWERED)
                if answer["from"] == peer.rank:
                    self._reached[peer.token] = address
                    return answer
            except (ConnectionRefusedError, ConnectionResetError):
                why = GONE if reached else UNKNOWN
            except (OSError, ValueError, KeyError):
                why = SILENT if reached else why
        return why

    def ask_all(self, peers: Sequence[Peer], question: str, /, **more: Any) -> list[Answer | str]:
        """All answers, in the time that one takes."""
        answers: list[Answer | str] = [SILENT] * len(peers)
        numbers = iter(range(len(peers)))

        def ask() -> None:
            for number in numbers:  # each is taken by one thread
                answers[number] = self.ask(peers[number], question, **more)

        threads = [threading.Thread(target=ask, daemon=True) for _ in peers[:MOST_AT_ONCE]]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return answers

    # ---- looking after this rank's operations --------------------------------------------------------------------

    def _look(self) -> None:
        try:
            while not self._stop.wait(TICK_S):
                self._tick()
        except Exception:
            if not self._stop.is_set():
                self._say(f"the watch of rank {self.rank} has failed, and sees nothing more:\n{traceback.format_exc()}")

    def _tick(self) -> None:
        self.flush()
        self._meet()
        self._tell_of_interruptions()
        seen, time_ns = set[str](), now()
        for operation in in_flight():
            waited_s = (time_ns - operation[WAITS]) / 1e9 if operation[WAITS] else 0.0
            key = operation[ABOUT].comm
            if waited_s < TICK_S or key in seen:
                continue
            seen.add(key)
            if channel := self._channel(key):
                self._find_the_lost(channel, operation)
            if waited_s >= settings.STALL_S > 0:
                self._tell(channel, operation)

    def _meet(self) -> None:
        """Reach, once, the ranks that this one will notice the loss of: who was never reached may be behind a wall."""
        for channel in copied(self.channels):
            before = channel.peers[channel.rank - 1]
            if before.token not in self._met and before.token != self.token:
                self._met.add(before.token)
                self.ask(before, "time")

    def _find_the_lost(self, channel: Counted, operation: Operation) -> None:
        """End the job if a rank that is waited for can never come."""
        key, number, run = channel.key, operation[NUMBER], operation[RUN]
        for rank, peer in enumerate(channel.peers):
            words = self._left.get(peer.rank)
            if words and key in words:
                last, runs = words[key]
                came = _has_come(last, runs.get(str(number)), number, run)
                if not came and (run == 0 or str(number) in runs):
                    self._alarm(channel, rank, "has ended its program, and will not come to", operation)
        # The nearest before this one that has not taken its leave.
        size = len(channel.peers)
        circle = ((channel.rank - step) % size for step in range(1, size))
        nearest = next((rank for rank in circle if channel.peers[rank].rank not in self._left), None)
        if nearest is None:
            return
        token = channel.peers[nearest].token
        answer = self.ask(channel.peers[nearest], "order", comm=key)
        if answer != GONE:
            self._absent.pop(token, None)
            if isinstance(answer, dict) and _cross(_order(channel), answer["order"]):
                self._tell_the_crossed(channel, (key, number, run))
            return
        # Its last words may still be on their way.
        self._absent[token] = self._absent.get(token, 0) + 1
        if self._absent[token] > 1:
            self._alarm(channel, nearest, "is gone, killed or ended without a word, and is waited for in", operation)

    def _tell_the_crossed(self, channel: Counted, identity: tuple[str, int, int]) -> None:
        """Ranks wait for each other: have all raise an error that says what each is in."""
        answers = self.ask_all(channel.peers, "state", operation=identity)
        table = [_silence(answer, None) if isinstance(answer, str) else answer["last"] for answer in answers]
        text = (
            "the ranks wait for each other in different collectives: all must call the same ones in the same order and "
            f"form, as a plan or not. Their last are:\n{shown(table)}"
        )
        if channel.verdict is None:  # another rank may have been quicker
            self._end_all(channel, text, table)

    def _tell_of_interruptions(self) -> None:
        """Who waits for this rank where it was interrupted must not wait for ever."""
        for channel in copied(self.channels):
            if channel.interrupted and channel.verdict is None:
                text = (
                    f"{_name(channel, channel.rank)} was interrupted in a collective, and comes to no other on this "
                    "communicator: go on with a new one, as from comm.Dup()"
                )
                self._end_all(channel, text, [])

    def _end_all(self, channel: Counted, text: str, table: Sequence[str]) -> None:
        """Have all ranks raise this where they wait for each other."""
        others = [peer for rank, peer in enumerate(channel.peers) if rank != channel.rank]
        self.ask_all(others, "end", comm=channel.key, text=text, table=table)
        _end(channel, text, table)

    def _alarm(self, channel: Counted, rank: int, what: str, operation: Operation) -> None:
        # All that wait come to know it; one is enough to say it, and ends the others.
        time.sleep(0.1 * min(channel.rank, MOST_IN_TURN))
        if operation[ENDED]:
            return  # the rank was lost behind it
        main = sys._current_frames().get(threading.main_thread().ident or 0)
        stack = "".join(traceback.format_stack(main)) if main else ""
        self._say(
            f"{_name(channel, rank)} {what} {describe(operation)}: all ranks must call the same collectives as often. "
            f"{_name(channel, channel.rank)} waits for it here, and ends the job:\n{stack.rstrip()}"
        )
        end_job()

    def _tell(self, channel: Counted | None, operation: Operation) -> None:
        """See to it that one rank says who is missing: rank 0 if it can."""
        identity = (operation[ABOUT].comm, operation[NUMBER], operation[RUN])
        if identity in self._told:
            return
        what = describe(operation)
        if channel is None:  # the ranks are only getting to know each other
            self._told.add(identity)
            ends = ", and ends the job" if settings.STALL_ABORT else ""
            self._say(
                f"rank {self.rank} ({self.host}) has waited {settings.STALL_S:g} s for the other ranks to come to "
                f"{what}; before that they cannot be asked{ends}"
            )
            if settings.STALL_ABORT:
                end_job()
            return
        request: Answer = {"operation": identity, "what": what, "waited_s": settings.STALL_S}
        for rank, peer in enumerate(channel.peers):
            if rank == channel.rank:
                self._report(request)
                return
            if isinstance(self.ask(peer, "report", **request), dict):
                self._told.add(identity)
                return

    def _report(self, request: Answer) -> None:
        """Ask all ranks how far they have come, and say it, once."""
        key, number, run = identity = tuple(request["operation"])
        with self._reporting:  # several ranks may ask for it
            channel = None if identity in self._told else self._channel(key)
            self._told.add(identity)
        if channel is None:
            return
        lines = self.survey(channel, (key, number, run))
        then = "the job is ended (HPCDL_STALL_ABORT=1)" if settings.STALL_ABORT else "the ranks wait on"
        waited = f"after {request['waited_s']:g} s of waiting in {request['what']}, of {len(channel.peers)} ranks"
        self._say(f"{waited}; {then}:\n" + "\n".join(lines))
        if settings.STALL_ABORT:
            end_job()

    def survey(self, channel: Counted, identity: tuple[str, int, int]) -> list[str]:
        """How far all ranks have come in an operation (communicator, number, run), in lines; takes seconds."""
        return self._states(channel, range(len(channel.peers)), identity)

    def doing(self, channel: Counted, ranks: Sequence[int]) -> list[str]:
        """What these ranks do, where they are waited for and there is no operation to come to; takes seconds."""
        return self._states(channel, ranks, (channel.key, NEVER, 0))

    def _states(self, channel: Counted, ranks: Sequence[int], identity: tuple[str, int, int]) -> list[str]:
        answers = self.ask_all([channel.peers[rank] for rank in ranks], "state", operation=identity)
        lines, waiting, done = [], 0, 0
        for rank, answer in zip(ranks, answers, strict=True):
            name = _name(channel, rank)
            if isinstance(answer, str):
                lines.append(f"  {name} {_silence(answer, self._left.get(channel.peers[rank].rank))}")
            elif not answer["came"]:
                last = answer["last"] and f"; its last is {answer['last']}"
                doing = f"; it is {answer['now']}" if answer["now"] else "; its main thread has ended"
                lines.append(f"  {name} has not come{last}{doing}")
            else:
                waiting, done = waiting + (not answer["done"]), done + answer["done"]
        if not lines:
            lines.append("  all ranks have come; what is missing is data on its way")
        if waiting or done:
            lines.append(f"  of the others {waiting} wait in it, and {done} have done with it")
        return lines

    @staticmethod
    def _say(text: str) -> None:
        # In one write, or the ranks' words would mix.
        sys.stderr.write(f"hpcdl: {text}\n")
        sys.stderr.flush()

    def teller(self, text: str) -> int:
        """Which rank tells this error, that several may raise? The lowest one that answers keeps the list."""
        question = {"text": crc32(text.encode(errors="replace")), "for": self.rank}
        peers = {peer.rank: peer for peer in self._peers()}
        until = time.monotonic() + ASK_S
        for rank in sorted(peers):
            if rank == self.rank or time.monotonic() > until:
                break
            answer = self.ask(peers[rank], "teller", **question)
            if isinstance(answer, dict):
                return int(answer["rank"])
        return int(self._answer({"ask": "teller", **question})["rank"])

    # ---- the trace -----------------------------------------------------------------------------------------------

    def trace_to(self, file: str, barrier: Callable[[], object]) -> None:
        """End the trace, and begin another if a file is named; on all ranks."""
        self.flush(last=True)
        barrier()
        record.copy_to(deque(maxlen=0))
        self.tracer = trace.Tracer(file, self.rank, self.host) if file else None
        barrier()

    def flush(self, *, last: bool = False) -> None:
        """Bring what has ended since to the file, which rank 0 writes for all."""
        with self._flushing:
            if (tracer := self.tracer) is None:
                return
            if self.rank == 0:
                tracer.send(tracer.write, last=last)
            elif writer := next((peer for peer in self._peers() if peer.rank == 0), None):  # else not met yet
                tracer.align(partial(self.ask, writer, "time"))
                tracer.send(partial(self.ask, writer, "trace"), last=last)

    # ---- the end -------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """The program ends: tell others how far it has come, as long as this process can still be asked."""
        self._stop.set()
        channels = copied(self.channels)
        words = {channel.key: (channel.begun, channel.plan_runs()) for channel in channels}
        heirs: dict[str, Peer] = {}
        for channel in channels:
            following = (*channel.peers[channel.rank + 1 :], *channel.peers[: channel.rank])
            heirs |= {peer.token: peer for peer in following[:MOST_TOLD]}
        self.ask_all(list(heirs.values()), "left", words={self.rank: words, **self._left})
        if self.tracer:
            self.flush(last=True)
            if self.rank == 0:
                self._wait_for_traces()
        self._forget()

    def _wait_for_traces(self) -> None:
        """Rank 0 writes the trace of all, so it ends last."""
        tracer = self.tracer
        assert tracer is not None
        peers = {peer.rank: peer for peer in self._peers()}
        ask_at = time.monotonic() + TICK_S
        while waiting := [peer for rank, peer in peers.items() if rank not in tracer.ended]:
            time.sleep(0.01)
            if time.monotonic() > ask_at:
                ask_at = time.monotonic() + TICK_S
                tracer.ended.update(peer.rank for peer in waiting if self.ask(peer, "time") == GONE)

    def _forget(self) -> None:
        """Nobody can ask any more; in a forked child this is not the process that is meant."""
        server, self._server = self._server, None
        if server is not None:
            # accept() does not return for a close alone.
            with suppress(OSError):
                if not self._is_child():
                    server.shutdown(socket.SHUT_RDWR)
            server.close()
        self.channels.clear()

    _pid = os.getpid()

    def _is_child(self) -> bool:
        return os.getpid() != self._pid


_watch: Watch | None = None


def watch() -> Watch:
    """This process's watch, which the first communicator of several ranks starts."""
    global _watch
    if _watch is None:
        _watch = Watch(MPI.COMM_WORLD.rank)
    return _watch


def follow(channel: Counted) -> None:
    """Look after what is waited for on this communicator, too."""
    if _watch is not None:
        _watch.channels.add(channel)


def flush() -> None:
    """Bring the trace to its file before the job is ended."""
    if _watch is not None and _watch.tracer:
        with suppress(Exception):
            _watch.flush(last=True)


def told_elsewhere(text: str) -> bool:
    """Does another rank tell this error, and end the job? If in doubt, none does."""
    with suppress(Exception):
        return _watch is not None and _watch.teller(text) != _watch.rank
    return False


def has_left(rank: int) -> bool:
    """Has that rank of the job told this one that its program ends?"""
    return _watch is not None and rank in _watch._left


def leave() -> None:
    """The program ends."""
    if _watch is not None and not _watch._is_child():
        _watch.leave()


def end_job(status: int = 1) -> None:
    """End all ranks, from whatever thread."""
    flush()
    wait_until_read()
    # Should MPI not manage: the launcher ends the job of a process that ends so.
    threading.Timer(3, os._exit, [status]).start()
    if MPI.Query_thread() == MPI.THREAD_MULTIPLE and MPI.Is_initialized() and not MPI.Is_finalized():
        MPI.COMM_WORLD.Abort(status)
    os._exit(status)


def parse(text: str) -> Peer:
    """A peer from its card."""
    return Peer(*json.loads(text))


def addresses() -> list[str]:
    """This host's, up to four, the loopback's only if there is no other."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            with suppress(OSError):
                # SIOCGIFADDR; the address stands in bytes 20 to 24 of the answer (netdevice(7)).
                reply = fcntl.ioctl(any_socket, 0x8915, struct.pack("256s", name[:15].encode()))
                found.append(socket.inet_ntoa(reply[20:24]))
    return list(islice((each for each in found if not each.startswith("127.")), 4)) or ["127.0.0.1"]


def _end(channel: Counted, text: str, table: Sequence[str]) -> None:
    if channel.verdict is None:
        channel.verdict = MismatchError(text, table) if table else RankEndedError(text)


def _order(channel: Counted) -> dict[int, int]:
    """Its numbers at one moment; none if they do not stand still, or this rank was interrupted: it says so itself."""
    before = channel.order()
    for _ in range(10):
        if (order := channel.order()) == before:
            return {} if channel.interrupted else order
        before = order
    return {}


def _cross(mine: dict[int, int], theirs: dict[str, int]) -> bool:
    """Is each rank ahead of the other somewhere? Where all begin the same in one order, one is ahead everywhere."""
    pairs = [(count, theirs[str(key)]) for key, count in mine.items() if str(key) in theirs]
    return any(one > other for one, other in pairs) and any(one < other for one, other in pairs)


def _has_come(last: int, runs: int | None, number: int, run: int) -> bool:
    return last >= number if run == 0 else runs is not None and runs >= run


def _name(channel: Counted, rank: int) -> str:
    peer = channel.peers[rank]
    return f"rank {rank} ({peer.host}{'' if peer.rank == rank else f', of the job {peer.rank}'})"


def _silence(why: str, words: Answer | None) -> str:
    if words is not None:
        return "has ended its program"
    if why == GONE:
        return "is gone: it was killed, or has ended without a word"
    if why == SILENT:
        return "does not answer: it is stopped, its host is down, or one long call in C holds its Python"
    return "cannot be reached by a socket: it is gone, or a firewall stands between"


def _read(connection: socket.socket, most_bytes: int) -> Answer:
    """One line of JSON, if it is no longer than that."""
    with connection.makefile("rb") as file:
        answer = json.loads(file.readline(most_bytes))
    if not isinstance(answer, dict):
        raise ValueError("no question, and no answer")
    return answer


def _write(connection: socket.socket, message: Answer, token: str = "") -> None:
    connection.sendall(token.encode() + json.dumps(message, separators=(",", ":")).encode() + b"\n")
