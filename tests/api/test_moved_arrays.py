"""A plan whose array has got other memory raises, instead of running on the old memory."""

import numpy as np
import pytest

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

pytestmark = pytest.mark.ranks(2)

MOVES = {
    "data": lambda x: setattr(x, "data", x.clone()),
    "set_": lambda x: x.set_(x.clone()),
    "longer": lambda x: x.resize_(1000),
    "shorter": lambda x: x.resize_(1),
    "transposed": lambda x: x.t_(),
    "another type in the same memory": lambda x: setattr(x, "data", x.view(torch.int32)),
    "storage freed": lambda x: x.untyped_storage().resize_(0),
}
PLANS = {
    "x": lambda x, comm: hpcdl.plan_allreduce(x, comm),
    "x by MPI": lambda x, comm: hpcdl.plan_allreduce(x, comm, algorithm="native"),
    "x that is only read": lambda x, comm: hpcdl.plan_allreduce(x, comm, out=torch.ones(2, 2)),
    "x with counts": lambda x, comm: hpcdl.plan_allgatherv(x, comm),
    "x in a list": lambda x, comm: hpcdl.plan_alltoallw([x, x], [*torch.ones(2, 4)], comm),
    "out": lambda x, comm: hpcdl.plan_allreduce(torch.ones(2, 2), comm, out=x),
    "out with counts": lambda x, comm: hpcdl.plan_gatherv(torch.ones(1, 2), comm, out=x),
    "out in a list": lambda x, comm: hpcdl.plan_alltoallw([*torch.ones(2, 4)], [torch.ones(4), x], comm),
}


class Subclass(torch.Tensor):
    """The C kernel does not know it."""


def assert_refused(plan, name):
    for run in plan, plan.start:
        with pytest.raises(RuntimeError, match=f"of {name} has changed.*make another plan"):
            run()


@pytest.mark.parametrize("kind", [torch.Tensor, Subclass])
def test_every_move_of_every_array_is_refused_and_the_communicator_stays_usable(comm, kind):
    for case, make_plan in PLANS.items():
        for move in MOVES.values():
            x = torch.ones(2, 2).as_subclass(kind)
            with make_plan(x, comm) as plan:
                plan()
                move(x)
                assert_refused(plan, case.split()[0])
    assert hpcdl.allreduce(np.ones(1), comm) == comm.size


def test_strided_tensors_new_results_lists_and_numpy_arrays_are_watched_too(comm):
    with hpcdl.plan_allreduce(strided := torch.ones(4)[::2], comm) as plan:
        strided.data = torch.ones(3)
        assert_refused(plan, "x")
    with hpcdl.plan_alltoall(torch.ones(2), comm) as plan:
        plan().set_(torch.ones(2))
        assert_refused(plan, "out")
    with hpcdl.plan_alltoallw([np.ones(1)] * 2, out := [np.ones(1), np.ones(1)], comm) as plan:
        out[0] = np.ones(1)
        assert_refused(plan, "out")
    with hpcdl.plan_allreduce(array := np.ones(4), comm) as plan:
        array.resize(1000, refcheck=False)
        assert_refused(plan, "x")


def test_a_plan_runs_on_after_a_reshape_and_once_its_memory_is_back(comm):
    x = torch.ones(4)
    with hpcdl.plan_allreduce(x, comm) as plan:
        x.unsqueeze_(0)
        assert plan().tolist() == [[2] * 4]
        memory = x.data
        x.data = torch.zeros(4)
        assert_refused(plan, "x")
        x.data = memory
        assert plan.start().result().tolist() == [[4] * 4]
