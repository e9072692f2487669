"""hpcdl simulate --simgrid and --topology: SimGrid judges the schedules and the cost model."""

from __future__ import annotations

import csv
import shutil
from collections.abc import Callable
from pathlib import Path

import pages
import pytest

from hpcdl.cli.main import main

Times = Callable[[str], dict[str, float]]
LINKS = "--latency 2us --bandwidth 10GB/s"
STAR = """
from hpcdl.collectives import Reduce, Send, Span

def star(group, me, span):
    yield [Reduce(peer, span) for peer in group[1:]] if me == 0 else Send(group[0], span)
    return span if me == 0 else Span(0, 0)

def idle(group, me, span):
    yield ()
    return span
"""
needs_simgrid = pytest.mark.skipif(not shutil.which("smpirun"), reason="SimGrid is not installed")


@pytest.fixture
def times(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Times:
    """The seconds of each algorithm that a command shows; -1 for one that has a note instead."""

    def run(words: str) -> dict[str, float]:
        assert main(f"simulate {LINKS} {words} --csv times.csv".split()) == 0
        rows = csv.DictReader(Path("times.csv").read_text().splitlines())
        return {row["algorithm"]: float(row["seconds"] or -1) for row in rows}

    monkeypatch.setenv("HPCDL_DETECT", "0")
    monkeypatch.chdir(tmp_path)
    Path("racks_star.py").write_text(STAR)
    return run


@needs_simgrid
def test_on_one_switch_simgrid_takes_the_textbooks_time_for_a_users_schedule(times: Times) -> None:
    names = "ring,racks_star.py:star,racks_star.py:idle"
    found = times(f"--simgrid --nodes 5x1 --bytes 1MB --sum-rate 1GB/s --late 2:1ms --algorithms {names}")
    # The late rank's vector comes alone, four are added, and four share the first rank's cable on the way out.
    assert found["racks_star.py:star"] == pytest.approx(1e-3 + (2e-6 + 1e-4) + 4e-3 + (2e-6 + 4e-4), rel=1e-3)
    assert found["ring"] == pytest.approx(1e-3 + 8 * (2e-6 + 2e-5) + 4 * 2e-4, rel=0.02)
    assert found["racks_star.py:idle"] == -1


@pytest.mark.thorough
@needs_simgrid
@pytest.mark.parametrize(
    "network",
    [
        "fat-tree:nodes=12,uplinks=3",
        pytest.param("dragonfly:nodes=2,routers=4,uplinks=2", marks=pytest.mark.thorough),
        pytest.param("torus", marks=pytest.mark.thorough),
    ],
)
def test_on_a_prime_number_of_nodes_auto_beats_open_mpi_and_takes_the_predicted_time(
    times: Times, network: str
) -> None:
    cluster = f"--nodes 47x1 --bytes 1MiB --topology {network} --sum-rate inf"
    simulated, predicted = times(f"{cluster} --simgrid"), times(cluster)
    (chosen, ours), (_, native) = simulated.items()
    # On this dragonfly the cables between groups limit every algorithm.
    assert ours < (1 if "dragonfly" in network else 0.8) * native
    assert 0.7 < ours / predicted[chosen] < 1.4


@needs_simgrid
@pytest.mark.thorough
def test_ranks_of_one_node_use_its_own_link_and_share_its_cable(times: Times) -> None:
    near = "--node-latency 1us --node-bandwidth 100GB/s --sum-rate inf --bytes 1MB --buffers device"
    found = times(f"--simgrid --nodes 2x2 {near} --algorithms doubling,radix,shared")
    assert found["doubling"] == pytest.approx(1e-6 + 1e-5 + 2e-6 + 2e-4, rel=1e-3)
    assert found["radix"] > 0 > found["shared"]


@needs_simgrid
@pytest.mark.thorough
def test_a_reader_verifies_and_simulates_the_pages_algorithm(times: Times, capsys: pytest.CaptureFixture[str]) -> None:
    pages.save(page := pages.ROOT / "docs" / "collectives" / "your-own.md", Path.cwd())
    (shown,) = [block.text for block in pages.blocks(page) if "--simgrid" in block.text]
    for session in shown.split("$ hpcdl ")[1:]:
        command, *lines = session.splitlines()
        assert main(command.split()) == 0
        assert {*lines} - {"..."} <= {line.rstrip() for line in capsys.readouterr().out.splitlines()}


def test_a_topology_slows_what_crosses_it(times: Times, capsys: pytest.CaptureFixture[str]) -> None:
    switch, thin = (
        times(f"--nodes 48x1 --bytes 25MiB --topology {each} --algorithm racks_star.py:star")
        for each in ("switch", "fat-tree:uplinks=1")
    )
    assert thin["circulant"] > 4 * switch["circulant"] and thin["ring"] < 1.1 * switch["ring"]
    assert thin["racks_star.py:star"] >= switch["racks_star.py:star"] > 2 * 47 * 25e6 / 1e10
    assert "Predicted for fat-tree:nodes=24,uplinks=1" in capsys.readouterr().out
    efficiencies = []
    for network in ("switch", "dragonfly"):
        assert main(f"simulate --model vgg16 --gpus 600 --algorithm circulant --topology {network}".split()) == 0
        efficiencies.append(float(capsys.readouterr().out.partition("%")[0].split()[-1]))
    assert efficiencies[0] > 1.5 * efficiencies[1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("simulate --simgrid", "--simgrid requires the cluster"),
        ("simulate --simgrid --model vgg16", "--simgrid cannot be combined with --model"),
        ("simulate --simgrid --nodes 4x1 --slow 1:2", "--slow cannot be combined with --simgrid"),
        ("simulate --topology torus --nodes 4x1 --late 1:2ms", "requires --simgrid"),
        ("simulate --headline --topology torus", "--topology has no effect"),
        ("simulate --topology torus:2x2 --nodes 5x1", "torus:2x2 has 4 nodes, fewer than the 5"),
        ("explain --bytes 1MB --topology torus", "add --nodes, or set HPCDL_TOPOLOGY"),
        ("simulate --simgrid --nodes 4x1", "apt install libsimgrid-dev"),
        pytest.param("simulate --simgrid --nodes 2048x1 --topology dragonfly", "raise routers", marks=needs_simgrid),
        pytest.param("simulate --simgrid --nodes 4x1 --bytes 2GiB", "less than 2 GiB", marks=needs_simgrid),
        pytest.param("simulate --simgrid --nodes 4x1 --bandwidth inf", "finite bandwidths", marks=needs_simgrid),
        pytest.param("simulate --simgrid --nodes 4x1 --late 4:1ms", "not among the 4 ranks", marks=needs_simgrid),
    ],
)
def test_what_cannot_be_simulated_is_refused(
    words: str, message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HPCDL_DETECT", "0")
    if "apt" in message:
        monkeypatch.setenv("PATH", "")
    assert main(words.split()) == 2
    assert message in capsys.readouterr().err
