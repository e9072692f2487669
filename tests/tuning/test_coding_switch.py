"""The switch of the lossless code, on made-up timings."""

import random

import pytest

from hpcdl.tuning.coding import CodingSwitch

SEGMENT = 60 << 10
GBIT_NS = 8.4


def receive(switch, mebibytes, ns_per_byte, share_of_core=1.0):
    """Return whether the code was on after each MiB."""
    states = []
    for _ in range(mebibytes):
        ns = ns_per_byte() if callable(ns_per_byte) else ns_per_byte
        switch.received(ns, share_of_core * ns)
        states.append(switch.is_on)
    return states


def send(switch, segments, left, *, computing=False, pack_ns=0.4):
    """Return how many of the segments were coded."""
    coded = 0
    for _ in range(segments):
        if switch.wants_next(computing=computing):
            switch.packed(SEGMENT, int(left * SEGMENT), int(pack_ns * SEGMENT))
            coded += 1
    return coded


@pytest.mark.parametrize(("gbit", "is_slow"), [(0.2, True), (1, True), (5, False), (10, False), (200, False)])
def test_it_follows_the_link_within_a_few_mebibytes_from_either_state(gbit, is_slow):
    switch = CodingSwitch()
    assert receive(switch, 5, GBIT_NS / gbit)[-1] == is_slow
    receive(switch, 20, GBIT_NS / (20 if is_slow else 0.1))
    assert switch.is_on != is_slow
    assert receive(switch, 16, GBIT_NS / gbit)[-1] == is_slow


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("gbit", [0.5, 1, 2, 3.5, 5, 10])
def test_noise_does_not_flip_it(gbit, seed):
    dice = random.Random(seed)

    def noisy():  # now and then a peer is 50 ms late
        return dice.uniform(0.8, 1.2) * GBIT_NS / gbit + (50 if dice.random() < 0.03 else 0)

    assert receive(CodingSwitch(), 60, noisy)[3:] == [gbit < 3] * 57


def test_a_slow_link_is_seldom_tested_again():
    assert 4 < receive(CodingSwitch(), 10_000, GBIT_NS).count(False) < 30


def test_a_code_that_only_its_own_cost_keeps_on_is_soon_off():
    switch = CodingSwitch()
    receive(switch, 4, 4.0)
    states = receive(switch, 200, lambda: 4.0 if switch.is_on else 1.2)
    assert states[0] and not any(states[64:])


def test_waiting_for_a_core_does_not_pass_for_a_slow_link():
    assert not any(receive(CodingSwitch(), 50, 5.0, share_of_core=0.3))


def test_what_waited_in_the_sockets_does_not_pass_for_a_fast_link():
    switch = CodingSwitch()
    receive(switch, 5, GBIT_NS)
    for _ in range(5):
        assert all(receive(switch, 6, 0.5) + receive(switch, 4, GBIT_NS))


def test_a_code_that_is_slower_than_the_link_is_turned_off():
    switch = CodingSwitch()
    receive(switch, 5, GBIT_NS)
    send(switch, 300, 0.4, pack_ns=5)
    assert not any(receive(switch, 100, GBIT_NS)[64:])


@pytest.mark.parametrize(("left", "pays"), [(0.38, True), (0.87, False)])
def test_a_slow_core_codes_if_that_leaves_it_much_less_to_send(left, pays):
    switch = CodingSwitch()
    receive(switch, 5, GBIT_NS)
    send(switch, 300, left, pack_ns=1.8)
    assert receive(switch, 100, GBIT_NS)[-1] == pays


def test_data_that_does_not_shrink_is_only_sampled_until_other_data_comes():
    switch = CodingSwitch()
    receive(switch, 5, GBIT_NS)
    assert send(switch, 1000, 1.0) < 50
    assert send(switch, 1000, 0.87) > 900


@pytest.mark.parametrize(("gbit", "left", "codes"), [(1, 0.87, False), (1, 0.37, True), (0.2, 0.87, True)])
def test_beside_a_computation_only_a_large_gain_is_worth_the_core(gbit, left, codes):
    switch = CodingSwitch()
    receive(switch, 5, GBIT_NS / gbit)
    coded = send(switch, 1000, left, computing=True)
    assert coded == 1000 if codes else coded < 20  # only until it knows the data: there are no trials
    assert send(switch, 1000, left) == 1000
