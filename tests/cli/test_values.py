"""Sizes, times and nodes as people type them."""

import argparse
import random
from datetime import timedelta

import pytest

from hpcdl.cli.arguments import duration, parse_bytes, parse_nodes, parse_rate, parse_seconds, time_limit
from hpcdl.compat.cli_arguments import or_bare_seconds, or_one_node

TIMES = {
    "01:00:00": 3600,
    "30:00": 1800,
    "90:00": 5400,
    "1-12": 129600,
    "1-12:30": 131400,
    "1-12:00:05": 129605,
    "100:00:00": 360000,
    "1h30m": 5400,
    "1h 30min": 5400,
    "2 Hours": 7200,
    "1.5d": 129600,
    " 90 sec ": 90,
    "5\N{MICRO SIGN}s": 5e-6,
    "1e-3s": 1e-3,
}


@pytest.mark.parametrize(("text", "seconds"), TIMES.items())
def test_times_are_read_as_slurm_and_people_write_them(text, seconds):
    assert parse_seconds(text) == duration(text) == time_limit(text) == seconds


def test_every_format_of_one_time_gives_the_same_seconds():
    draw = random.Random(0).randrange
    for _ in range(200):
        d, h, m, s = draw(30), draw(24), draw(60), draw(60)
        texts = (
            f"{d}-{h:02}:{m:02}:{s:02}",
            f"{24 * d + h}:{m}:{s}",
            f"{1440 * d + 60 * h + m}:{s}",
            f"{d}d{h}h{m}m{s}s",
        )
        assert {*map(parse_seconds, texts)} == {timedelta(days=d, hours=h, minutes=m, seconds=s).total_seconds()}


@pytest.mark.parametrize(
    "text", ["", "5", "1:2:3:4", "1-", "-1s", "1:", "1h30", "1m30m", "1s1h", "nan", "infs", "1e400s", "9" * 400 + "s"]
)
def test_what_is_no_time_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="expected a time such as"):
        parse_seconds(text)


def test_a_bare_number_counts_minutes_for_a_job_and_seconds_for_an_old_option():
    assert time_limit("30") == 1800 and or_bare_seconds(duration)("30") == 30
    assert or_bare_seconds(duration)("1e-2") == 0.01 and or_bare_seconds(parse_seconds)("0") == 0
    for parse in (time_limit, or_bare_seconds(duration)):
        for text in ("0", "-1", "nan", "inf", "1e400"):
            with pytest.raises(argparse.ArgumentTypeError):
                parse(text)


def test_sizes_of_both_releases_keep_their_meaning():
    binary = {"64KB": 64 << 10, "64k": 64 << 10, "1G": 1 << 30, "25M": 25 << 20, "25mb": 25 << 20, "2 kib": 2048}
    decimal = {"1MB": 10**6, "1kB": 1000, "2GB": 2 * 10**9, "1TB": 10**12}
    assert {text: parse_bytes(text) for text in binary | decimal} == binary | decimal


def test_a_bare_number_of_an_old_option_is_one_node():
    assert [*map(or_one_node(parse_nodes), ("8", "8+1", "2x4"))] == [(8,), (8, 1), (4, 4)]


@pytest.mark.parametrize(
    ("parse", "text"),
    [(parse_bytes, "9" * 400 + ".5k"), (parse_rate, "0." + "0" * 400 + "1B/s"), (parse_nodes, "1000000000x8")],
)
def test_absurd_numbers_are_refused(parse, text):
    with pytest.raises(argparse.ArgumentTypeError):
        parse(text)
