"""When a rank codes the segments of `stream`: while the link is slower than the code, and the data shrinks.

No bit of a result depends on it, and the receiver recognises a coded segment by its length. So each sender decides
alone, from timing. All times here are nanoseconds per byte, and a sample is the time of one received MiB.
"""

from __future__ import annotations

from collections import deque

CODED_TYPES = ("float32", "bfloat16", "float16")
SLOW = 3.0
"""A link is slow above this multiple of the code's time. Sending costs about as much processor time as coding, and the
two ends do not overlap their work perfectly."""
SENDING_SHARE = 2 / 3
"""This part of that multiple is for sending, and so shrinks with the data."""
FASTER = 0.7
"""A link has become faster below this fraction of the time that turned the code on."""
SLOW_SAMPLES, KEPT_SAMPLES, FAST_SAMPLES = 4, 16, 13
"""The code turns on after this many slow samples in a row, since a late peer spoils one. It turns off when 13 of the
last 16 are faster, since the few MiB that have waited in a socket's buffer arrive at once."""
FIRST_TERM, LAST_TERM = 64, 4096
"""A peer that codes can look like a slow link. So after this many samples the link must prove slow again on raw data,
and then after four times as many, up to the second number."""
FAST_LINK_NS = 3.0
"""Below this time for a byte, about 2.7 Gbit/s, the core limits TCP and not the link."""
LEAST_CODE_NS = FAST_LINK_NS / SLOW
"""The code counts as at least this slow, so that a fast link is never coded."""
LEAST_SAVING = 0.04
"""The fraction of the bytes that the code must save."""
TRIAL_EVERY = 32
"""While it saves too little, one segment in this many is coded, to notice other data."""


class CodingSwitch:
    """Learns the speed of one rank's link, the speed of the code, and how much the code saves."""

    def __init__(self) -> None:
        """Begin with the code off, until the link has been seen to be slow."""
        self.is_on = False
        self.link_ns = float("inf")
        """The link's time: the median of the recent samples."""
        self._samples: deque[float] = deque(maxlen=KEPT_SAMPLES)
        self._code_ns, self._saving = LEAST_CODE_NS, 1.0
        self._slow_in_a_row = self._since_change = self._skipped = 0
        self._term, self._slow_ns = FIRST_TERM, 0.0

    def received(self, link_ns: float, spare_ns: float) -> None:
        """Count a sample. `spare_ns` is the part of its time in which the rank had a core, and could have coded."""
        samples = self._samples
        samples.append(link_ns)
        self._since_change += 1
        if self.is_on:
            is_faster = sum(each < FASTER * self._slow_ns for each in samples) >= FAST_SAMPLES
            if is_faster or self._since_change >= self._term:
                self.is_on, self._since_change, self._term = False, 0, min(4 * self._term, LAST_TERM)
        else:
            is_slow = spare_ns > SLOW * max((1 - SENDING_SHARE * self._saving) * self._code_ns, LEAST_CODE_NS)
            self._slow_in_a_row = self._slow_in_a_row + 1 if is_slow else 0
            self._term = FIRST_TERM if self._since_change > KEPT_SAMPLES else self._term
            if self._slow_in_a_row == SLOW_SAMPLES:
                self.is_on, self._since_change, self._slow_in_a_row = True, 0, 0
                self._samples = samples = deque([*samples][-SLOW_SAMPLES:], KEPT_SAMPLES)
                self._slow_ns = min(samples)
        self.link_ns = sorted(samples)[len(samples) // 2]

    def packed(self, nbytes: int, coded_bytes: int, took_ns: int) -> None:
        """Count a segment of `nbytes` that was coded to `coded_bytes`. Decoding is taken to last as long."""
        self._saving += (1 - coded_bytes / nbytes - self._saving) / 4
        # A page fault or an interrupt must not pass for a slow code.
        self._code_ns += (min(2 * took_ns / nbytes, 1.5 * self._code_ns) - self._code_ns) / 32

    def wants_next(self, *, computing: bool) -> bool:
        """Return whether to code the next segment, while the switch is on.

        While the rank is `computing`, the code takes its time from that work, so it must save several times as much.
        Trials are left to the times when it waits.
        """
        if computing:
            return self._saving >= max(LEAST_SAVING, SLOW * self._code_ns / self.link_ns)
        if self._saving >= LEAST_SAVING:
            return True
        self._skipped += 1
        return self._skipped % TRIAL_EVERY == 0
