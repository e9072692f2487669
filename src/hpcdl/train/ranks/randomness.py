"""Random numbers that differ between the ranks that divide a batch."""

from __future__ import annotations

from zlib import crc32

from hpcdl.torch.random_states import seed_all


def separate_streams(seed: int, stream: int, step: int = 0) -> None:
    """Seed torch, NumPy and `random` by the run's seed, this rank's stream and the step.

    At step 0, stream 0 continues from the model's initialisation, as a one-process loop does.
    """
    if stream or step:
        seed_all(crc32(f"stream {seed} {stream} {step}".encode()))
