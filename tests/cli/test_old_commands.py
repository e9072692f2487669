"""Command lines of release 8368694 and its spellings in hpcdl.collectives do what they did."""

import json
from dataclasses import replace

import numpy as np
import pytest

import hpcdl
from hpcdl import collectives
from hpcdl.cli.main import main, parse
from hpcdl.collectives import Schedule, draw
from hpcdl.tuning import table

LINKS = "--latency 5us --bandwidth 10GB/s --sum-rate 20GB/s --node-latency 5us --node-bandwidth 10GB/s"
SAME = {
    "draw ring 4 --nodes 4": "draw ring 4 --nodes 1x4",
    "explain --bytes 25M --nodes 8 --kind device": "explain --bytes 25MiB --ranks 8 --buffers device",
    "simulate --ranks 6,8 --bytes 64KB --alpha 5us": f"simulate --nodes 6x1,8x1 --bytes 64KiB {LINKS}",
    "simulate --ranks 10 --node 4": f"simulate --nodes 4+4+2 {LINKS}",
    "simulate --ranks 4 --jitter 0.5 --seed 1": f"simulate --nodes 4x1 {LINKS} --latency-jitter 0.5 --seed 1",
    "simulate --ranks 4 --jitter 0 --seed 1": f"simulate --nodes 4x1 {LINKS}",
    "simulate --ranks 4 --node 2 --alpha-node 1us --beta-node 50GB/s --gamma 1GB/s": (
        f"simulate --nodes 2x2 {LINKS} --node-latency 1us --node-bandwidth 50GB/s --sum-rate 1GB/s"
    ),
    "simulate --model vgg16 --gpus 16 --node 8 --beta 1GB/s": "simulate --model vgg16 --nodes 2x8 --bandwidth 1GB/s",
    # Beside an option of the later release, the defaults are that release's.
    "simulate --nodes 2x2 --alpha 7us": "simulate --nodes 2x2 --latency 7us",
}


@pytest.mark.parametrize(("old", "new"), SAME.items())
@pytest.mark.thorough
def test_an_old_command_line_prints_what_its_translation_does(old, new, capsys, monkeypatch):
    monkeypatch.setenv("HPCDL_DETECT", "0")
    said = [(main(line.split()), capsys.readouterr()) for line in (old, new)]
    assert said[0] == said[1] and said[0][0] == 0


def test_the_predictions_are_those_of_the_release(capsys):
    assert main(["simulate", "--ranks", "600", "--bytes", "64KB,25M", "--alpha", "5us", "--beta", "10GB/s"]) == 0
    assert main(["simulate", "--model", "resnet50", "--gpus", "64", "--node", "8", "--batch", "32"]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert "ring 6.01 ms 12.5 ms" in lines and lines[-1].startswith("64 149 ms 98.1% 13,756 28.3 ms")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("bench --seconds 0.5 --max 1G --in-place", "bench --time 500ms --max 1GiB"),
        ("tune --budget 600 --kinds shared", "tune --time 10min --buffers shared"),
        ("tune --kinds shared,private", "tune --buffers both"),
        ("selftest --seconds 5 --limit 30", "selftest --time 5s --limit 30s"),
    ],
)
def test_old_options_set_what_todays_do_and_stay_out_of_the_help(old, new, capsys):
    assert vars(parse(old.split())) | {"run": None} == vars(parse(new.split())) | {"run": None}
    with pytest.raises(SystemExit):
        main([old.split()[0], "--help"])
    assert old.split()[1] not in capsys.readouterr().out


@pytest.mark.ranks(2)
@pytest.mark.parametrize("dtype", ["bool", "complex64"])
@pytest.mark.thorough
def test_every_numpy_type_can_be_tuned(command, comm, folder, dtype):
    done = command("tune", "--dtype", dtype, "--max", "8", "--budget", "0.01", "--output", folder / "table.json")
    comm.Barrier()
    assert done.returncode == 0, done.stderr
    assert {rule.dtype for rule in table.read(folder / "table.json").rules} == {dtype}


@pytest.mark.ranks(2)
def test_the_selftest_has_its_totals(command):
    found = json.loads(command("selftest", "--json", "--only", "ring,int8,sum,strided,allreduce").stdout)
    assert [found[key] for key in ("passed", "refused", "failed")] == [1, 0, 0] and "strided" in found["layouts"]


@pytest.mark.ranks(2)
def test_a_plan_can_be_run(comm):
    x = np.ones(3)
    with hpcdl.plan_allreduce(x, comm) as plan:
        plan.run()
    assert x.tolist() == [2, 2, 2]


def test_the_algorithm_may_be_passed_as_name():
    assert collectives.schedule(name="ring", size=3) == collectives.schedule(algorithm="ring", size=3)
    assert collectives.find(name="tree") is collectives.find("tree")
    assert draw.evenly(name="ring", size=3) == draw.evenly("ring", 3)
    assert collectives.clock(name="ring", sizes=(3,)).schedule.size == 3
    with pytest.raises(TypeError, match="multiple values"):
        collectives.find(name="tree", algorithm="ring")


def test_a_schedule_takes_and_equals_its_algorithms_name():
    ring = Schedule("allreduce", "ring", range(3), 7)
    assert ring == collectives.schedule("ring", 3) and ring.algorithm == "ring" != collectives.find("tree")
    assert replace(ring, algorithm="tree") == collectives.schedule("tree", 3)
    assert f"{ring.algorithm}" == "ring" and collectives.find(ring.algorithm) is ring.algorithm


def test_an_algorithm_hashes_like_its_name_and_differs_from_a_namesake():
    ring = collectives.find("ring")
    assert {"ring": 1}[ring] == {ring: 1}["ring"] == {ring: 1}[replace(ring)]
    assert len({collectives.find("by_node", 2, nodes=nodes) for nodes in (((0, 1),), ((0,), (1,)))}) == 2


def test_the_old_module_paths_hide_no_function():
    from hpcdl.collectives.clock import Wire
    from hpcdl.collectives.cost import counts

    assert (Wire, counts) == (collectives.Wire, collectives.counts)
    assert callable(collectives.clock) and callable(collectives.schedule)
    assert collectives.ring.ring is collectives.find("ring").gather


def test_the_rounds_of_a_subclass_are_what_is_verified():
    class Shortened(Schedule):
        def rounds(self, rank):
            return super().rounds(rank)[:-1]

    with pytest.raises(collectives.ScheduleError):
        collectives.verify(Shortened("allreduce", "ring", range(3), 6))
