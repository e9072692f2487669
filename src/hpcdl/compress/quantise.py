"""Methods that quantise every element of a gradient to a few bits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from hpcdl.compress.catalogue import LARGEST_BLOCK
from hpcdl.compress.codecs import Levels, Means, Noise, Signs
from hpcdl.compress.dense import sum_uncompressed
from hpcdl.compress.encodings import Blocks, Encoding, RandomLevels, Shrunk, Ternary
from hpcdl.compress.method import Memory, Method, Piece
from hpcdl.compress.packed import PackedSum
from hpcdl.compress.wire import Wire

MAX_RANKS = 127
"""The most ranks whose sum of -1, 0 and 1 fits into an int8."""
VOTE_RATE = 0.001
"""signSGD's factor for the default learning rate. In 5 epochs of MNIST-5k it gave 88 %, and 0.006 gave 75 %."""


class _Packed(Method):
    """The base class of methods that sum matrices by a `PackedSum`, and vectors uncompressed."""

    sum: PackedSum

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the reduction of the ranks' quantised values (a collective call)."""
        sum_uncompressed([piece for piece in pieces if not piece.is_matrix], wire)
        self.sum.reduce([piece for piece in pieces if piece.is_matrix], wire)

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """With error feedback, yield by name the residuals of this rank's gradients and of the sums it encodes."""
        if self.sum.feedback:
            yield "own", self.sum.own
            yield "summed", self.sum.summed

    def residuals(self) -> Iterator[Tensor]:
        """Return the error-feedback residuals of both kinds, which are on the same scale."""
        return chain.from_iterable(memory.kept.values() for _, memory in self.memories())


class _Stochastic(Method):
    """The base class of methods that round at random."""

    _noise: Noise

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, including that of its random number generator."""
        return {**super().state_dict(), "noise": self._noise.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`, and continue its random stream."""
        super().load_state_dict(state)
        self._noise.load_state_dict(state["noise"])


class OneBit(_Packed):
    """Sends each element's sign, and two means for each column: of the negative elements and of the others.

    Error feedback applies to each rank's gradient, and to the sum, which its owner encodes in the same way. Biases and
    batch-norm parameters are summed uncompressed.

    - `column`: the number of consecutive elements that share their means.

    Seide et al. 2014, 1-bit stochastic gradient descent, Interspeech.
    """

    name = "onebit"

    def __init__(self, column: int = 512) -> None:
        self.sum = PackedSum(Means(_checked_block_size("column", column)), feedback=True)

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as one bit per element and two means per block."""
        return Blocks(self.sum.codec, 1, 2)


class QSGD(_Packed, _Stochastic):
    """Quantises each element to a few levels of its bucket's 2-norm, with unbiased stochastic rounding.

    The owner of a part of the sum rounds it in the same way before distributing it. There is no error feedback. Biases
    and batch-norm parameters are summed uncompressed.

    - `bits`: 8, 4 or 2 per element, for 127, 7 or 1 levels on each side of zero.
    - `bucket`: the number of consecutive elements that share a norm.
    - `seed`: the seed of the rounding; each rank derives a different random stream from it.

    Alistarh et al. 2017, QSGD, arXiv 1610.02132, section 3, without its variable-length coding.
    """

    name = "qsgd"

    def __init__(self, bits: int = 8, bucket: int = 512, seed: int = 0) -> None:
        self.bits, self.seed, self._noise = bits, seed, Noise(seed)
        self.sum = PackedSum(Levels(bits, _checked_block_size("bucket", bucket), self._noise), feedback=False)

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by an unbiased estimate of the sum."""
        if pieces:
            self._noise.begin(wire.rank, pieces[0].values.device)
        super().reduce(pieces, wire)

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as stochastic levels, scaled down so that error feedback is stable."""
        return Shrunk(RandomLevels(self.bits, self.sum.codec.block))


class TernGrad(_Stochastic):
    """Sends -1, 0 or 1 for each element, by unbiased stochastic rounding; ranks share one scale per parameter.

    The scale is the largest magnitude on any rank. The sum is taken in 8-bit integers, which allows at most 127 ranks.
    There is no error feedback. Biases and batch-norm parameters are summed uncompressed.

    - `clip`: clip elements at this many standard deviations (about zero), which shrinks the scale but adds bias; None
      does not clip. The paper uses 2.5.
    - `seed`: the seed of the rounding; each rank derives a different random stream from it.

    Wen et al. 2017, TernGrad, arXiv 1705.07878, section 3.
    """

    name = "terngrad"

    def __init__(self, clip: float | None = 2.5, seed: int = 0) -> None:
        if clip is not None and not clip > 0:
            raise ValueError(f"clip must be a positive number of standard deviations, or None, got {clip!r}")
        self.clip, self.seed = clip, seed
        self._noise = Noise(seed)
        self._codes: dict[tuple[str, int], Tensor] = {}

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the scale times the sum of the ternary values. Raise ValueError above 127 ranks."""
        if wire.size > MAX_RANKS:
            raise ValueError(f"terngrad adds up in 8 bits, which allows at most {MAX_RANKS} ranks, got {wire.size}")
        sum_uncompressed([piece for piece in pieces if not piece.is_matrix], wire)
        pieces = [piece for piece in pieces if piece.is_matrix and piece.values.numel()]
        if not pieces:
            return
        self._noise.begin(wire.rank, pieces[0].values.device)
        vectors = [self.clipped(piece.values.reshape(-1).float()) for piece in pieces]
        scales = wire.max(torch.stack([vector.abs().amax() for vector in vectors]))
        lengths = [len(vector) for vector in vectors]
        buffer_key = (pieces[0].key, sum(lengths))
        if buffer_key not in self._codes:
            self._codes[buffer_key] = vectors[0].new_empty(buffer_key[1], dtype=torch.int8)
        codes = self._codes[buffer_key]
        parts = torch.split(codes, lengths)
        for x, scale, part in zip(vectors, scales, parts, strict=True):
            probability = x.abs().div_(torch.where(scale > 0, scale, 1))
            part.copy_(x.sign().mul_(self._noise.like(x) < probability))
        wire.sum(codes)
        for piece, scale, part in zip(pieces, scales, parts, strict=True):
            piece.values.copy_((part * scale).view(piece.values.shape))

    def clipped(self, x: Tensor) -> Tensor:
        """Return the vector, clipped at `clip` standard deviations."""
        if self.clip is None:
            return x
        # Divide by the largest magnitude, as squares may overflow. Measure the deviation about zero: about the mean,
        # a single element, or equal ones, would be clipped to zero.
        largest = x.abs().amax()
        limit = self.clip * largest * (x / torch.where(largest > 0, largest, 1)).square().mean().sqrt()
        return x.clamp(-limit, limit)

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as ternary values, scaled down so that error feedback is stable."""
        return Shrunk(Ternary(self.clipped))


class SignSGD(_Packed):
    """Sends the sign of each element, and takes a majority vote: the result is 1 or -1, not a sum.

    The learning rate is therefore the size of each element's step, and must be a few hundred times smaller than usual.
    Zero and a tied vote count as positive. Biases and batch-norm parameters are summed uncompressed, and then also
    replaced by their signs, so that one learning rate suits all parameters.

    - `feedback`: instead send each sign times its block's mean magnitude, and encode the sum in the same way, both with
      error feedback. The result approximates the sum, so ordinary learning rates apply, and biases and batch-norm
      parameters get their exact sums.
    - `block`: the number of consecutive elements that share a mean magnitude.

    Bernstein et al. 2018, signSGD, arXiv 1802.04434, algorithm 3. Error feedback follows Karimireddy et al. 2019, arXiv
    1901.09847, algorithm 1, with the error kept for gradients rather than steps. The distributed, blockwise form is
    from Zheng, Huang and Kwok 2019, arXiv 1905.10936.
    """

    name = "signsgd"

    def __init__(self, feedback: bool = False, block: int = 512) -> None:
        self.feedback = self.keeps_residuals = feedback
        self.rate_factor = 1.0 if feedback else VOTE_RATE
        self.sum = PackedSum(Signs(_checked_block_size("block", block), scaled=feedback), feedback=feedback)

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the majority's sign, or with feedback by an estimate of the ranks' summed gradients.

        The base class votes on matrices but sums vectors exactly, so only vectors still need their signs taken here.
        """
        super().reduce(pieces, wire)
        for piece in pieces:
            if not self.feedback and not piece.is_matrix:
                piece.values.copy_(torch.where(piece.values >= 0, 1.0, -1.0))

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return the encoding of an update as scaled signs, since signs alone would lose its magnitude."""
        return Blocks(Signs(self.sum.codec.block, scaled=True), 1, 1)


def _checked_block_size(name: str, block: int) -> int:
    """Return `block` if it is a valid block size, else raise ValueError about the option `name`."""
    if type(block) is not int or block < 1:
        raise ValueError(f"{name} must be a positive integer, got {block!r}")
    if block > LARGEST_BLOCK:
        raise ValueError(f"{name} must be at most {LARGEST_BLOCK}, got {block}")
    return block
