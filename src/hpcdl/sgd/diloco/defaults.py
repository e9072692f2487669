"""DiLoCo's default settings, for the class and for the command line."""

EVERY, FRAGMENTS = 30, 3
OUTER_LR, OUTER_MOMENTUM = 0.7, 0.7


def fragments_and_delay(every: int, fragments: int | None, delay: int | None) -> tuple[int, int]:
    """Return both with defaults for None: up to FRAGMENTS fragments, each merged when the next is sent."""
    fragments = fragments or min(FRAGMENTS, every)
    return fragments, every // fragments if delay is None else delay
