"""Chunked top-k: what a payload stands for, and how long it is."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.compress import ChunkedTopK  # noqa: E402


def decoded(method, x):
    encoding, total = method.encoding(), torch.zeros_like(x)
    payload = encoding.encode(x)
    assert len(payload) == encoding.nbytes(x.shape)
    encoding.add(torch.cat([payload[:1], payload])[1:], total, 1.0)  # from an odd address
    return total


@pytest.mark.parametrize("bits", [1, 2, 4])
@pytest.mark.parametrize(("chunk", "n"), [(1, 3), (7, 21), (256, 512), (4096, 4096), (65536, 65536)])
@pytest.mark.thorough(but="1-3-1")
def test_the_largest_of_each_chunk_arrive_with_their_signs_in_few_magnitudes(bits, chunk, n):
    x = torch.randn(1, n, generator=torch.Generator().manual_seed(n))
    found, chunks = decoded(ChunkedTopK(1 / 8, bits, chunk), x).view(-1, chunk), x.view(-1, chunk)
    largest = chunks.abs() >= chunks.abs().topk(-(-chunk // 8)).values[:, -1:]
    assert found.sign().equal(chunks.sign() * largest)
    assert all(len(row[row != 0].abs().unique()) <= 2 ** (bits - 1) for row in found)
    assert (found - chunks)[largest].norm() <= {1: 0.25, 2: 0.15, 4: 0.07}[bits] * chunks[largest].norm()


@pytest.mark.parametrize("n", [1, 9, 17, 100])
@pytest.mark.parametrize("scale", [0.0, 2.0**-100, 2.0**126])
@pytest.mark.thorough(but="0.0-1")
def test_a_padded_chunk_and_any_scale_are_served(n, scale):
    x = torch.full((n, 1), -scale)
    assert decoded(ChunkedTopK(1.0, 4, 8), x).allclose(x, rtol=0.15, atol=0)


def test_sparselocos_setting_takes_10_bits_for_each_of_64_elements_in_4096():
    assert ChunkedTopK(1 / 64, 2, 4096).encoding().nbytes(torch.Size([640, 64])) == 10 * (64 * 10 // 8 + 4) - 1


@pytest.mark.parametrize(
    "options", [{"value_bits": 3}, {"value_bits": 1.0}, {"chunk": 0}, {"chunk": 65537}, {"decay": 1.5}]
)
@pytest.mark.thorough(but="options0")
def test_bad_options_are_refused(options):
    with pytest.raises(ValueError, match=f"{next(iter(options))} must be"):
        ChunkedTopK(**options)
