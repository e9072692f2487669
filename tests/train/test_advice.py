"""A run that communicates much is told which options help. The decision is tested without a clock."""

import random
from dataclasses import replace

import pytest
from train_lines import request

from hpcdl.collectives import Link
from hpcdl.train.callbacks.advice import Observed, Step, Times, advice, expected_gains, summarise_times
from hpcdl.train.config.modes import MODES
from hpcdl.tuning.model import Shape

MODEL = [(2048, 2048), (2048,), (2048, 2048), (2048,)]
SLOW, FAR = Link(1e-4, 8 / 100e6, 0), Link(0.025, 8 / 10e9, 0)
FOUR = Shape((1, 1, 1, 1), True)


def run(share=0.8, **options):
    return Observed(options, MODEL, FOUR, Times(5.0, 5.0 * share, 5.0 * share), SLOW, larger_batch=512)


def test_a_third_of_the_time_is_the_threshold():
    assert advice(run(0.33)) == []
    head, *options = advice(run(0.34))
    assert head.startswith("communication took 34% of the time (about 100 Mbit/s and 100 us between nodes)")
    assert options and all(line.endswith(" times as fast") for line in options)
    assert advice(replace(run(), nodes=Shape((1,), True))) == []


def test_the_gains_follow_from_the_bytes_and_the_share():
    gains = expected_gains(run(0.5, bucket_cap_mb=3.0))
    assert gains["--wire-dtype bfloat16"] == pytest.approx(1 / (0.5 + 0.5 / 2), rel=0.01)
    assert gains["--batch-size 512"] == pytest.approx(1 / (0.5 + 0.5 / 4))
    assert 1.8 < gains["--compress powersgd"] < 2
    assert expected_gains(run(0.5, mode="local"))["--every 32"] == pytest.approx(1 / (0.5 + 0.5 / 4))
    assert [*gains.values()] == sorted(gains.values(), reverse=True)


def test_compression_does_not_help_against_latency_or_on_one_node():
    for observed in (replace(run(), link=FAR, parameters=[(8, 8)]), replace(run(), nodes=Shape((4,), True))):
        gains = expected_gains(observed)
        assert "--mode local" in gains and not [each for each in gains if each.startswith(("--compress", "--wire"))]


@pytest.mark.parametrize(
    "options",
    [
        *({"mode": name} for name in MODES if name != "sync"),
        {},
        {"same_result": True},
        {"survive": True},
        {"shard": "model"},
        {"shard": "optimizer", "algorithm": "tree"},
        {"compress": "dgc", "optimizer": "lars"},
        {"wire_dtype": "float16"},
        {"precision": "fp16"},
        {"mode": "local", "every": 2},
        {"algorithm": "native"},
    ],
    ids=str,
)
@pytest.mark.thorough(but="{'mode': 'parameter")
def test_every_named_option_is_new_and_accepted(options):
    typed = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())
    gains = expected_gains(replace(run(**options), nodes=Shape((2, 2), True)))
    assert gains
    for words in gains:
        request(f"{typed} {words}")
        assert words not in typed
        assert not any(flag in typed and flag in words for flag in ("--compress", "--wire-dtype"))
        assert "--wire-dtype" not in words or "precision" not in options


def test_diloco_is_the_best_where_latency_or_bandwidth_are_worst():
    for observed in (replace(run(0.99), link=FAR), run(0.999)):
        assert next(iter(expected_gains(observed))).startswith("--mode diloco")
    assert "--compress chunked" in expected_gains(run(mode="diloco"))
    assert "--delay 10" in expected_gains(run(0.5, mode="diloco", every=30, fragments=3, delay=0))


def test_dgc_is_only_named_where_it_keeps_the_optimiser():
    assert "--compress dgc" in expected_gains(run(optimizer="lars"))
    assert "--compress dgc" not in expected_gains(run())


@pytest.mark.parametrize("options", [{"mode": "my.py:Mine"}, {"mode": dict}, {"compress": "mine"}])
@pytest.mark.thorough(but="options0")
def test_what_the_model_does_not_know_gets_only_the_share(options):
    (line,) = advice(run(**options))
    assert line.startswith("communication took 80%")


def steps(computing, exchange_s):
    """The times of ranks that compute for so long in each step, and then exchange."""
    ends = [max(every) + exchange_s for every in zip(*computing, strict=True)]
    return [[Step(end, end - own) for own, end in zip(rank, ends, strict=True)] for rank in computing]


def test_waiting_for_a_slow_rank_is_not_the_network():
    times = summarise_times(steps([[1.0] * 9, [1.0] * 9, [5.0] * 9, [1.0] * 9], 0.2))
    assert advice(replace(run(), times=times)) == [
        "the ranks waited for each other 62% of the time, and only 4% is the exchange itself: rank 2 is the slowest, "
        "so sending less would gain little"
    ]


@pytest.mark.parametrize("exchange_s", [0.1, 20.0])
@pytest.mark.thorough(but="0.1")
def test_nor_is_waiting_for_another_rank_in_each_step(exchange_s):
    slow = random.Random(0).choices(range(4), k=400)
    times = summarise_times(steps([[9.0 if each == rank else 1.0 for each in slow] for rank in range(4)], exchange_s))
    assert times.exchange_s == pytest.approx(exchange_s) and times.slowest is None
    assert ("--compress" in "".join(advice(replace(run(), times=times)))) == (exchange_s > 1)


def test_where_waiting_cannot_be_told_apart_the_link_decides():
    waiting = replace(run(mode="backup-workers"), times=Times(5.0, 4.0, None))
    assert advice(waiting)[0].startswith("communication took about 80%")
    assert advice(replace(waiting, link=Link(1e-5, 8 / 100e9, 0))) == []


def test_only_exposed_communication_is_counted(monkeypatch):
    """A step computes for 3 s and waits for 2, and backward hides another 2."""
    monkeypatch.setattr("hpcdl.train.callbacks.advice.MAX_OPTIONS", 99)
    observed = replace(run(), times=Times(5.0, 2.0, 2.0, hidden_s=2.0))
    assert advice(observed)[0].startswith("communication took 40% of the time")
    gains = expected_gains(observed)
    assert gains["--wire-dtype bfloat16"] == pytest.approx(5 / 3, rel=0.02)  # backward hides all that remains
    assert gains["--batch-size 512"] == pytest.approx(5 / 3)
    assert gains["--mode local"] == pytest.approx(5 / (3 + 4 / 8), rel=0.01)  # every 8 steps, and nothing hidden
    assert advice(replace(observed, times=Times(5.0, 0.1, 0.1, hidden_s=4.0))) == []
