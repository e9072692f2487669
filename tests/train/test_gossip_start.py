"""Gossip's first step may follow its constructor at once."""

from types import SimpleNamespace

import pytest
from torch import nn

from hpcdl.sgd import Gossip


@pytest.mark.ranks(2)
def test_a_rank_that_leaves_the_first_check_late_does_not_refuse_its_partner(comm):
    class Late(Gossip):
        def _check_ranks_agree(self, what):
            tensors = super()._check_ranks_agree(what)
            if what == "begin" and comm.rank == 0:
                polls = iter([False] * 200)
                self._wait(SimpleNamespace(Test=lambda: next(polls, True)))
            return tensors

    gossip = Late(model := nn.Linear(1, 1), comm)
    nn.init.constant_(model.weight, comm.rank)
    gossip.step()
    assert model.weight.item() == 0.5
