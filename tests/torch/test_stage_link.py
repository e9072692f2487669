"""Values between two stages, with headers on both sides of the first message's size."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.pipeline.link import FIRST_BYTES, LENGTH_BYTES, Link, pack  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]
FITS = FIRST_BYTES - LENGTH_BYTES
LENGTHS = [600, FITS - 1, FITS, FITS + 1, 100_000]


def packed(length, rank):
    """Return text and a tensor whose header has this length, and the text."""
    tensor = torch.arange(3.0) + rank
    text = str(rank) * (length - len(pack(("x" * 256, tensor)).header) + 256)
    result = pack((text, tensor))
    assert length > FIRST_BYTES or len(result.header) == length
    return result, text


@pytest.mark.parametrize("both_send", [False, True])
@pytest.mark.thorough(but="False")
def test_a_header_of_any_length_arrives(comm, both_send):
    link, peer = Link(torch.distributed.group.WORLD, torch.device("cpu")), 1 - comm.rank
    for lengths in [(first, second) for first in LENGTHS for second in LENGTHS]:
        mine, _ = packed(lengths[comm.rank], comm.rank)
        if comm.rank == 0 and not both_send:
            link.send(peer, mine)
            continue
        text, tensor = link.receive(peer, mine if both_send else None).value
        assert text == packed(lengths[peer], peer)[1] and tensor.tolist() == [peer, peer + 1, peer + 2]
