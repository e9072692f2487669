"""The options by which a script's messages follow the memory and the link."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from hpcdl.runtime.compile.straggler_votes import Ballot


class Pacing(NamedTuple):
    """How a script's messages are cut, and when they start. It changes no bit of the result."""

    devices: bool = False
    """Whether the arrays are on a GPU, where a kernel launch costs more than a cache can save."""
    segment_bytes: int | None = None
    """The length of a pipeline's segments; None for rounds in lockstep."""
    mirrored: bool = False
    """Whether the sums go back the way that their terms came. `stream` then sends them while terms still arrive."""
    ballot: Ballot | None = None
    """The votes of a streamed all-reduce whose shares follow the network."""
    coded_peers: Container[int] = ()
    """The peers with which `stream` may exchange coded segments."""
    on_fabric: bool = False
    """Whether host arrays travel between nodes by RDMA, as on InfiniBand."""
    long_segments: bool = False
    """Whether they travel by a TCP that is as fast as the processor, in segments that need a rendezvous."""
    longest_shares: Sequence[int] = ()
    """What `stream` chooses its segments by, if the ranks do not all exchange the same shares."""
