"""Which queues of freed communicators a new one takes."""

import random

from hpcdl.comm.queues import Spare, choose

MEMBERS = ("a", "b", "c")


def test_all_ranks_take_the_same_queues_in_whatever_order_they_kept_them():
    for seed in range(200):
        dice = random.Random(seed)
        spares = [Spare(f"0.{n}.7", MEMBERS if n else ("a", "b"), n) for n in range(5)]
        kept = [dice.sample(spares, dice.randint(2, 4)) for _ in MEMBERS]
        offers = [" ".join(spare.name for spare in mine) for mine in kept]
        usable = {spare.queues for spare in spares[1:] if all(spare in mine for mine in kept)}
        (taken,) = {choose(mine, offers, MEMBERS) for mine in kept}
        assert taken in (usable or {None})
        assert all(spare.queues != taken for mine in kept for spare in mine)
