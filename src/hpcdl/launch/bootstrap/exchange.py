"""Every rank reports to rank 0 through torch's store, and gets an answer.

torchrun keeps its store over restarts, and its nodes count them differently. So the keys of an exchange contain random
IDs: reports go under the exchange ID that rank 0 announces, and each answer under the reply ID in the report.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any

type Message = dict[str, Any]

PREFIX = "hpcdl-start"
MIN_SLEEP_S, MAX_SLEEP_S, POLLS_PER_S = 5e-4, 0.05, 10_000
"""A waiting rank sleeps a tenth of what it has waited, within these bounds; longer if the ranks together would
otherwise poll the store more often than this."""
DECIDE_S, READ_S = 300.0, 10.0
"""How long rank 0 may take to answer, and how long it keeps the store, which it may host, for the others to read."""


def poll(is_done: Callable[[], object], ranks: int, timeout_s: float) -> bool:
    """Wait until a condition on the store holds, and return whether it did in time.

    `store.wait` would hold off Ctrl-C, and log two warnings each time it runs out.
    """
    began = time.monotonic()
    while not is_done():
        waited_s = time.monotonic() - began
        if waited_s >= timeout_s:
            return False
        time.sleep(max(MIN_SLEEP_S, min(waited_s / 10, MAX_SLEEP_S), ranks / POLLS_PER_S))
    return True


def report_to_rank_0(
    store: Any,
    rank: int,
    size: int,
    report: Message,
    decide: Callable[[Sequence[Message]], Sequence[Message]],
    timeout_s: float,
) -> Message:
    """Return this rank's item of `decide(all reports)`, which rank 0 calls. Raise TimeoutError if ranks are missing."""
    if rank == 0:
        return _answer_reports(store, size, report, decide, timeout_s)
    reply_id = secrets.token_hex(8)
    exchange_id = ""

    def is_answered() -> bool:
        """Return whether the answer is there. If not, send the report to any newly announced exchange."""
        nonlocal exchange_id
        if store.check([f"{PREFIX}/{reply_id}"]):
            return True
        if store.check([PREFIX]) and (announced := store.get(PREFIX).decode()) != exchange_id:
            exchange_id = announced
            store.set(f"{PREFIX}/{exchange_id}/{rank}", json.dumps([reply_id, report]))
            store.add(f"{PREFIX}/{exchange_id}/reported", 1)
        return False

    def is_received() -> bool:
        """Return whether rank 0 has all reports, including this one, and is deciding."""
        key = f"{PREFIX}/{exchange_id}/received"
        return bool(store.check([key])) and reply_id in store.get(key).decode()

    # The timeout covers only the ranks' arrival. Rank 0 may need longer to start a launcher.
    if not poll(is_answered, size, timeout_s) and not (is_received() and poll(is_answered, size, DECIDE_S)):
        raise _timeout_error(store, exchange_id, rank, size, timeout_s)
    answer: Message = json.loads(store.get(f"{PREFIX}/{reply_id}"))
    store.add(f"{PREFIX}/{exchange_id}/read", 1)
    return answer


def _answer_reports(
    store: Any, size: int, report: Message, decide: Callable[[Sequence[Message]], Sequence[Message]], timeout_s: float
) -> Message:
    """On rank 0, announce an exchange, collect the reports, publish `decide`'s answers, and return the first."""
    exchange_id = secrets.token_hex(8)
    store.set(PREFIX, exchange_id)
    keys = [f"{PREFIX}/{exchange_id}/{rank}" for rank in range(1, size)]

    # A rank that tries again after a timeout counts twice, so the keys are checked too.
    def have_all_reported() -> object:
        return store.add(f"{PREFIX}/{exchange_id}/reported", 0) >= len(keys) and store.check(keys)

    if keys and not poll(have_all_reported, 1, timeout_s):
        raise _timeout_error(store, exchange_id, 0, size, timeout_s)
    received = [json.loads(store.get(key)) for key in keys]
    store.set(f"{PREFIX}/{exchange_id}/received", " ".join(reply_id for reply_id, _ in received))
    root_answer, *answers = decide([report, *(peer_report for _, peer_report in received)])
    for (reply_id, _), answer in zip(received, answers, strict=True):
        store.set(f"{PREFIX}/{reply_id}", json.dumps(answer))
    poll(lambda: store.add(f"{PREFIX}/{exchange_id}/read", 0) >= len(keys), 1, READ_S)
    return root_answer


def _timeout_error(store: Any, exchange_id: str, rank: int, size: int, timeout_s: float) -> TimeoutError:
    """Return an error that names the ranks whose reports are missing; if there are none, rank 0."""
    missing = []
    if exchange_id:
        missing = [peer for peer in range(1, size) if not store.check([f"{PREFIX}/{exchange_id}/{peer}"])]
    return TimeoutError(
        f"rank {rank} has waited {timeout_s:g} s for all {size} ranks to call init_process_group: "
        f"missing are {', '.join(map(str, missing or [0]))}"
    )
