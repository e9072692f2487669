"""Run scenarios while a thread is held, or interrupted, at each place in turn: mpiexec -n 2 python explore.py NAME...

A stop is a place where CPython can change threads or run a signal handler: a function's start, the end of a call into
C, a loop's jump. The first runs of a scenario list rank 0's stops. Each later run holds one thread there while the
others go on, or sends a signal whose handler raises. A second round takes a later visit of each stop, and also holds
the thread that runs on. After an interrupt in a blocking collective the program overwrites its array. No run may give a
wrong result, hang, or raise anything unexpected.

The seed fixes the choices and the order of the stops, but not the system's scheduler. Pauses only vary the order of
events: no result depends on them.
"""

import argparse
import dis
import faulthandler
import os
import re
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager
from functools import cache
from inspect import CO_GENERATOR
from itertools import pairwise
from pathlib import Path
from random import Random
from zlib import crc32

sys.path.append(str(Path(__file__).parents[1] / "support"))
from limits import HANG_S

FOLDERS = r"comm|runtime|runtime/host|torch/backend|torch/ddp"
TRACED = re.compile(rf".*/hpcdl/((?:(?:{FOLDERS})/\w+|kernel/(?:port_)?twin|torch/calls|locks)\.py)$")
STOP = re.compile(r"^CALL(_KW|_FUNCTION\w*|_METHOD)? |^RESUME [01] | \S*JUMP_BACKWARD(_IF\w+)? $")
HOLD_S, PROBES, TRIES = 0.02, 10, 3
run = None


@cache
def stops(code):
    """Return the offsets in this code at which a thread may be stopped."""
    pairs = pairwise(dis.get_instructions(code))
    return {second.offset for first, second in pairs if STOP.search(f"{first.opname} {first.arg} {second.opname} ")}


def on_call(frame, *_):
    if not (match := TRACED.match(frame.f_code.co_filename)):
        return None
    code = frame.f_code
    offsets, is_plain = stops(code), not code.co_flags & CO_GENERATOR and code.co_name != "__init__"

    def on_event(frame, event, _):
        caller = frame.f_back
        if event == "opcode" and frame.f_lasti in offsets and run and run.is_armed:
            run.visit((threading.current_thread().name, match[1], frame.f_lineno, frame.f_lasti))
        elif event == "return" and is_plain and caller and (usual := caller.f_trace):
            caller.f_trace = lambda *_: usual  # a plain return to Python code is no stop
        return on_event

    frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_event, False, True
    return on_event


class Run:
    """One run of a scenario. `both` makes the same choices on both ranks."""

    is_strict = has_met_limit = False

    def __init__(self, rank, seed, stop=None, visit=1, second=0):
        self.rank, self.both, self._own = rank, Random(seed), Random(f"{seed} {rank}")
        self._stop, self._visit, self._second, self.visits, self.is_armed = stop, visit, second, Counter(), False
        self.hit, self._released = threading.Event(), threading.Event()
        # A handler's ValueError could pass for a refused argument.
        self.error = ValueError if stop and crc32(repr((stop, visit, second)).encode()) % 4 == 0 else KeyboardInterrupt

    def compute(self):
        """Pass some time outside hpcdl. On rank 0 it ends when a thread is held, so that the next call meets that."""
        self.hit.wait(self._own.choice([0, 0.006, 0.025] if self.rank else [0, 0.012, 0.012]))

    def be_late(self):
        if self.rank:
            self.compute()

    @contextmanager
    def explored(self, *, interrupts=False):
        """Inside, the chosen stop holds its thread, or interrupts it."""
        sys.settrace(None if self.rank else on_call)
        self._interrupts, self.is_armed = interrupts, True
        try:
            yield
        finally:
            sys.settrace(None)
            self.is_armed = False
            self._released.set()

    def visit(self, stop):
        if self._interrupts and stop[0] != "MainThread":
            return
        self.visits[stop] += 1
        if stop == self._stop and self.visits[stop] == self._visit:
            self.hit.set()
            signal.raise_signal(signal.SIGUSR2) if self._interrupts else self._released.wait(HOLD_S)
        elif self.hit.is_set() and stop[0] != self._stop[0] and not self._interrupts:
            self._second -= 1
            if self._second == 0:
                self._released.set()
                time.sleep(HOLD_S / 3)


def interrupt(*_):
    raise run.error("from the explorer")


def plans(seen, hit, options):
    """Yield the arguments of each run: first without a stop, then for the stops that `seen` has gained meanwhile."""
    random, tries = Random(options.seed), Counter()
    for _ in range(PROBES):
        yield (random.getrandbits(32),)

    def order(stop):
        return tries[stop], crc32(repr((options.seed, stop)).encode())

    for _ in range(options.runs):
        stop = min(seen, key=order, default=None)
        if stop is None or tries[stop] >= TRIES * options.rounds:
            return
        seed, visits = seen[stop]
        yield (seed, stop, random.randint(1, visits), int(2 ** random.uniform(0, 8))) if stop in hit else (seed, stop)
        tries[stop] += TRIES if run.hit.is_set() else 1


def explore(name, scenarios, options):
    global run
    seen, hit, count = {}, set(), 0
    limited = 0
    chosen = plans(seen, hit, options)
    part, parts = map(int, options.part.split("/"))
    while plan := scenarios.from_rank_0(None if scenarios.RANK else next(chosen, None)):
        if not scenarios.RANK:
            print(f"{name} (seed, stop, visit, second): {plan}", file=sys.stderr, flush=True)
        faulthandler.dump_traceback_later(HANG_S + scenarios.RANK, exit=True)
        run, count = Run(scenarios.RANK, *plan), count + 1
        getattr(scenarios, name)(run)
        scenarios.check_at_rest()
        limited += run.has_met_limit
        visited = dict(run.visits)  # a copy, as another thread may still be noting its last visit
        for stop, visits in visited.items() if count > 1 else ():  # the first run sets up, which no other does
            if re.search(options.only, "{} {}:{}".format(*stop)) and crc32(repr(stop).encode()) % parts == part:
                seen[stop] = plan[0], visits
        if run.hit.is_set():
            hit.add(plan[1])
    if not scenarios.RANK:
        print(f"{name}: {count} runs, {len(hit)} of {len(seen)} stops hit", flush=True)
        if limited:
            print(f"  in {limited} of them a transfer was broken off, and the write reached rank 1", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", help="functions of scenarios.py")
    parser.add_argument("--seed", default="0")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--runs", type=int, default=10**6, help="at most this many for each scenario")
    parser.add_argument("--only", default="", help="a pattern for 'thread file:line'")
    parser.add_argument("--part", default="0/1", help="a share of the stops: interrupts use up communicators")
    parser.add_argument("--strict", action="store_true", help="fail at the documented limit of interrupts too")
    options = parser.parse_args()
    Run.is_strict = options.strict
    import scenarios

    signal.signal(signal.SIGUSR2, interrupt)
    threading.settrace(None if scenarios.RANK else on_call)
    threading.excepthook = lambda error: (sys.__excepthook__(*error[:3]), os._exit(1))
    for name in options.names:
        explore(name, scenarios, options)
    faulthandler.cancel_dump_traceback_later()


if __name__ == "__main__":
    main()
