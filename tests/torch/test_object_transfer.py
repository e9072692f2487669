"""Objects, and optimiser state of any type, reach all ranks whole."""

import pickle
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

import numpy as np  # noqa: E402
from torch import nn  # noqa: E402
from training import same  # noqa: E402

from hpcdl.torch import allgather_object, average_metrics, broadcast_object, broadcast_optimizer_state  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def test_objects_travel_whole(comm: MPI.Intracomm) -> None:
    for root in range(comm.size):
        mine = {"rank": comm.rank, "array": np.full(7, comm.rank), "tensor": torch.full((2, 0, 3), comm.rank)}
        given = broadcast_object(mine if comm.rank == root else None, comm, root=root)
        assert given["rank"] == root and (given["array"] == root).all() and given["tensor"].shape == (2, 0, 3)
        given["array"] += 1  # a copy may be written to
        assert (given is mine) == (comm.rank == root)
    everybody = allgather_object(("x" * comm.rank, np.arange(comm.rank)), comm)
    assert [(text, array.tolist()) for text, array in everybody] == [
        ("x" * r, list(range(r))) for r in range(comm.size)
    ]


def test_objects_longer_than_one_message_travel_whole(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    from mpi4py.util import pkl5

    monkeypatch.setattr(pkl5._BigMPI, "blocksize", 1 << 10)  # in place of 2 GiB
    data = np.arange(100_000, dtype=np.uint16)
    given = broadcast_object((data.tobytes(), data) if comm.rank == 1 else None, comm, root=1)
    assert given[0] == data.tobytes() and (given[1] == data).all()
    assert all((each == data + rank).all() for rank, each in enumerate(allgather_object(data + comm.rank, comm)))


def test_objects_never_meet_the_users_messages(comm: MPI.Intracomm) -> None:
    peer = 1 - comm.rank
    received = comm.irecv(source=MPI.ANY_SOURCE, tag=MPI.ANY_TAG)
    assert broadcast_object(comm.rank, comm) == 0
    assert allgather_object(comm.rank, comm) == [0, 1]
    request = comm.isend("the user's", peer)
    assert received.wait() == "the user's"
    request.wait()


class Secret:
    """Cannot be pickled."""

    def __reduce__(self) -> Any:
        raise pickle.PicklingError("it is secret")


def fail() -> None:
    raise RuntimeError("not on this rank")


class OnlyOnRank0:
    """Cannot be rebuilt where `fail` fails."""

    def __reduce__(self) -> Any:
        return fail, ()


def test_an_object_that_one_rank_cannot_serve_is_refused_by_all(comm: MPI.Intracomm) -> None:
    last = comm.size - 1
    for call in (
        lambda: broadcast_object(Secret(), comm, root=last),
        lambda: allgather_object(Secret() if comm.rank == last else 1, comm),
    ):
        with pytest.raises(TypeError, match=rf"cannot be pickled: .* it is secret \(on rank {last} of") as raised:
            call()
        assert same(comm, str(raised.value))
    with pytest.raises(TypeError, match="cannot be rebuilt from its pickle: RuntimeError: not on this rank") as raised:
        broadcast_object(OnlyOnRank0() if comm.rank == 0 else None, comm)
    assert same(comm, str(raised.value))
    with pytest.raises(MismatchError, match="the same root: rank 1 has 1, rank 0 has 0"):
        broadcast_object(1, comm, root=min(comm.rank, 1))
    with pytest.raises(ValueError, match=f"root {comm.size} is not a rank"):
        broadcast_object(1, comm, root=comm.size)
    assert broadcast_object(comm.rank, comm) == 0


def test_state_keeps_its_type_where_its_parameter_has_another(comm: MPI.Intracomm) -> None:
    parameter = nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([parameter], lr=0.1)
    if comm.rank == 0:
        optimizer.state[parameter] = {"residual": torch.full((3,), 1 / 3), "count": 3, "name": None, "seen": True}
    broadcast_optimizer_state(optimizer, comm)
    state = optimizer.state[parameter]
    assert state["residual"].dtype == torch.float32 and state["residual"].tolist() == torch.full((3,), 1 / 3).tolist()
    assert (state["count"], state["name"], state["seen"]) == (3, None, True)


def test_each_metric_may_have_its_own_weight(comm: MPI.Intracomm) -> None:
    metrics = {"loss": 4.0 * comm.rank, "accuracy": float(comm.rank)}
    assert average_metrics(metrics, comm, weights={"loss": 1 + 2 * comm.rank, "accuracy": 1}) == {
        "loss": 3,
        "accuracy": 0.5,
    }
    assert average_metrics(metrics, comm, weights=None) == {"loss": 2, "accuracy": 0.5}
    with pytest.raises(ValueError, match="the weight of 'accuracy' must be a number of samples, got -1"):
        average_metrics(metrics, comm, weights=-comm.rank)
