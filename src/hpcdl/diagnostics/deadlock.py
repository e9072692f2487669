"""Ranks that can never go on together: they are in different collectives, or one was interrupted. All get an error."""

from __future__ import annotations

from hpcdl.diagnostics.client import Client
from hpcdl.diagnostics.counts import ChannelCounts, name_of
from hpcdl.diagnostics.server import Answer
from hpcdl.diagnostics.stall_report import Identity, state_text
from hpcdl.errors import MismatchError, RankEndedError, format_by_rank

TELL_S = 60.0
"""A rank that does not get the error waits for ever, so this may take long."""


def report_crossed(client: Client, channel: ChannelCounts, identity: Identity) -> None:
    """Have all ranks raise an error that says which collective each is in."""
    answers = client.query_all(channel.peers, "state", operation=identity)
    table = [state_text(answer) if isinstance(answer, str) else answer["last"] for answer in answers]
    rows = {row: number for number, row in enumerate(dict.fromkeys(table))}
    if channel.verdict is None:  # another rank may have been quicker
        fail_all(client, channel, {"rows": list(rows), "table": [rows[row] for row in table]})


def report_interruption(client: Client, channel: ChannelCounts) -> None:
    """Have the ranks that wait for this one raise an error, if it has left a collective half-way."""
    if channel.interrupted and channel.verdict is None:
        fail_all(client, channel, {"interrupted": channel.rank, "cause": channel.cause})


def fail(channel: ChannelCounts, reason: Answer) -> None:
    """Set the error that this rank raises where it waits on the communicator."""
    if channel.verdict is not None:
        return
    if "lost" in reason:
        channel.verdict = RankEndedError(reason["lost"])
    elif "interrupted" in reason:
        channel.verdict = RankEndedError(
            f"{name_of(channel, reason['interrupted'])} was interrupted in a collective, and enters no other on this "
            f"communicator: continue with a new one, as from comm.Dup(). The cause was {reason['cause'] or 'unknown'}"
        )
    elif "missed" in reason:
        channel.verdict = MismatchError(
            f"{name_of(channel, reason['missed'])} has gone on to another collective, while other ranks wait for it in "
            f"DistributedDataParallel. {reason['remedy']}"
        )
    else:
        table = [reason["rows"][number] for number in reason["table"]]
        channel.verdict = MismatchError(
            "the ranks wait for each other in different collectives: all must call the same ones in the same order and "
            f"form, as a plan or not. Their last are:\n{format_by_rank(table)}",
            table,
        )


def fail_all(client: Client, channel: ChannelCounts, reason: Answer) -> None:
    """Have all ranks raise an error where they wait on the communicator."""
    other_peers = [peer for rank, peer in enumerate(channel.peers) if rank != channel.rank]
    client.query_all(other_peers, "fail", deadline_s=TELL_S, comm=channel.key, reason=reason)
    fail(channel, reason)
