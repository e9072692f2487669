"""The advice reaches a run's last lines in every mode. The steps' times are dictated, not measured."""

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import generate  # noqa: E402

from hpcdl.collectives import Link  # noqa: E402
from hpcdl.train.callbacks import communication  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.loop import Run  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def lines(comm, waited_s, **options):
    case = generate(0, batches="pair", container="tensors", samples=32, frozen=False, tied=False, dtype=torch.float32)
    with on_nodes(comm, "1+1") as among:
        run = Run(case.task(), from_options({"epochs": 1, "batch_size": 2, "device": "cpu", **options}), among)
        steps = run.strategy.steps

        def dictated():
            for result in steps():
                result.sums = {**result.sums, "seconds": 1.0, "worked_s": 1.0, "waited_s": waited_s}
                yield result

        run.strategy.steps = dictated
        return run.fit().lines


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"same_result": True},
        {"shard": "optimizer"},
        {"mode": "federated", "clients": 2},
        *({"mode": name} for name in ("local", "diloco", "gossip", "elastic", "parameter-server")),
        {"mode": "backup-workers", "backups": 0},
        {"mode": "pipeline", "stages": 1},
    ],
    ids=str,
)
@pytest.mark.thorough
def test_a_run_that_communicates_much_is_told_what_helps(comm, monkeypatch, options):
    monkeypatch.setattr(communication.Meter, "read", lambda *_: (0.9, 0.0))  # which times sharded steps
    monkeypatch.setattr(communication, "measure_link", lambda comm: Link(0.1, 1e-3, 0))
    head, best, *_ = (line for line in lines(comm, 0.9, **options) if not line.startswith("exposed"))
    assert head.startswith("communication took") and best.startswith("  --") and best.endswith("times as fast")


@pytest.mark.thorough
def test_others_are_told_of_a_slow_rank_or_nothing(comm):
    assert "rank 1 is the slowest" in lines(comm, [0.9, 0.01][comm.rank])[1]
    exposed, _ = lines(comm, 0.3)
    assert exposed.startswith("exposed communication 300 ms a step (30% of it), hidden by computation ")


def test_all_ranks_get_the_same_link(comm):
    with on_nodes(comm, "1+1") as among:
        (link,) = set(comm.allgather(communication.measure_link(among)))
    assert link.alpha > 0 and link.beta > 0
