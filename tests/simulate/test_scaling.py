"""Training on paper: tables that add up to the published totals, all-reduces beside backward, published runs."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.cli.main import main
from hpcdl.collectives import Link, clock
from hpcdl.simulate.architectures import MODELS
from hpcdl.simulate.headline import RUNS, predict
from hpcdl.simulate.layers import Layer, Model, read
from hpcdl.simulate.training import MIB, Fusion, fuse, padded, train_step


@pytest.mark.parametrize(
    ("name", "parameters", "work"),
    [
        # torchvision's documentation; it calls multiply-adds FLOPS.
        ("resnet50", 25_557_032, "4.09"),
        ("alexnet", 61_100_840, "0.71"),
        ("vgg16", 138_357_544, "15.47"),
        # GPT-2's smallest as it is published; GPT-3 XL is given as 1.3 billion.
        ("gpt2", 124_439_808, None),
        ("transformer-1b", 1_315_723_264, None),
    ],
)
def test_a_table_adds_up_to_what_is_published(name: str, parameters: int, work: str | None) -> None:
    model = MODELS[name]()
    assert model.name == name
    assert model.parameters == parameters
    assert work is None or f"{model.work / 1e9:.2f}" == work


def test_a_transformers_work_is_that_of_its_weights_and_its_attention() -> None:
    model, tokens, width = MODELS["gpt2"](), 1024, 768
    weights = 12 * 12 * width**2 + 50257 * width  # the blocks', and the scores
    assert model.work == tokens * weights + 12 * 2 * tokens**2 * width


LAYERS = (Layer("conv", (9408, 64), 118013952), Layer("attention", (), 5.5), Layer("fc", (10,), 0))
FILES = {
    "plain": "layer,parameters,work\nconv,9408+64,118013952\nattention,,5.5\nfc,10,0",
    "sheet": "My net;;\n\nWork; Layer ;Parameters;note\n"
    '1.18013952E+08;conv;9408 + 64;"a;b"\n5.5;attention;0\n0;fc;10.0\n;;\n',
    "json": json.dumps([layer._asdict() | {"layer": layer.name} for layer in LAYERS]),
}


@pytest.mark.parametrize("form", FILES)
def test_a_model_is_the_same_from_any_form_of_file(tmp_path: Path, form: str) -> None:
    (tmp_path / "net.txt").write_text(FILES[form])
    assert read(tmp_path / "net.txt")[:2] == ("net", LAYERS)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("layer,parameters\nconv,64", "with the columns layer, parameters, work, but no line names them"),
        ("layer,parameters,work\nconv,64,1\nfc,6", "line 3 has no work"),
        ("layer,parameters,work\nconv,9,408,1", "line 2 has 4 cells, but the header has 3"),
        ("layer,parameters,work\nconv,9.408,1", "line 2: parameters must be whole numbers"),
        ("layer,parameters,work\nconv,64,nan", "line 2: work must be a number from 0"),
        ("layer,parameters,work\nconv,64,1e400", "line 2: work must be a number from 0"),
        ("layer,parameters,work\nconv,,1", "1 layers without"),
        ("layer,parameters,work\nconv,64,1\nTotal,64,1", "would count all layers twice"),
        ("{}", "a list of rows, got a dict"),
        ("[1]", "row 1 has no layer"),
        ('[{"layer": ', "incomplete or invalid JSON"),
    ],
)
def test_a_wrong_file_is_refused_with_its_place(tmp_path: Path, text: str, why: str) -> None:
    (tmp_path / "net.csv").write_text(text)
    with pytest.raises(ValueError, match=why):
        read(tmp_path / "net.csv")


@pytest.mark.parametrize("name", MODELS)
def test_every_parameter_is_in_one_bucket_and_none_is_too_long(name: str) -> None:
    elements = [count for layer in MODELS[name]().layers for count in layer.parameters]
    fusion = Fusion()
    buckets = fuse(elements, fusion)
    assert [number for members in buckets for number in members] == list(reversed(range(len(elements))))
    for place, members in enumerate(buckets):
        nbytes = sum(padded(elements[number], 4) for number in members)
        assert nbytes <= (fusion.cap_bytes if place else fusion.first_bytes) or len(members) == 1


NET = Model("net", tuple(Layer(f"{number}", (MIB, 1024), 10 + number) for number in range(8)), "a test")
HEADLESS = Model("headless", (Layer("input", (), 100), *NET.layers), "a test")
FREE = Link(0, 0, 0)


@pytest.mark.parametrize("name", MODELS)
def test_one_gpu_and_links_that_cost_nothing_are_fully_efficient(name: str) -> None:
    model = MODELS[name]()
    alone = clock("ring", (1,))
    many = clock("by_node:ring", (8,) * 4)
    for step in (
        train_step(model, 32, 100, lambda nbytes: alone.time(nbytes, Link(1, 1, 1))),
        train_step(model, 32, 100, lambda nbytes: many.time(nbytes, FREE, FREE)),
    ):
        assert (step.compute, step.efficiency, step.communication, step.step) == (0.32, 1, 0, 0.32)


@pytest.mark.parametrize("model", [NET, HEADLESS, MODELS["resnet50"]()], ids=lambda model: model.name)
@pytest.mark.parametrize("seconds", [1e-6, 1e-3, 0.1, 1.0, 30.0])
def test_all_reduces_come_one_after_the_other_when_their_gradients_are_there(model: Model, seconds: float) -> None:
    step = train_step(model, 10, 10, lambda nbytes: seconds)
    free = 0.0
    for reduction in step.reductions:
        assert reduction.started == max(reduction.ready, free)
        assert step.compute / 3 < reduction.ready <= step.compute * (1 + 1e-12)
        free = reduction.ended
    assert step.step == max(step.compute, free)
    assert sum(reduction.nbytes for reduction in step.reductions) >= 4 * model.parameters
    # Nothing can be reduced ahead of the first gradient, nor can more be hidden than there is to hide.
    assert step.step <= step.compute + step.communication * (1 + 1e-12)
    assert 0 <= (step.step - step.compute) / step.communication <= 1 + 1e-12 and 0 < step.efficiency <= 1


def test_a_long_backward_pass_hides_all_but_the_last_bucket() -> None:
    step = train_step(NET, 10, 10, lambda nbytes: 1e-3)
    assert step.step == pytest.approx(step.compute + 1e-3, rel=1e-12)
    assert step.step - step.compute == pytest.approx(step.communication / len(step.reductions), rel=1e-9)
    # And that one, too, where something is computed behind the last gradient.
    assert train_step(HEADLESS, 10, 10, lambda nbytes: 1e-3).efficiency == 1


def test_backward_takes_two_thirds_in_the_layers_shares_of_the_work() -> None:
    step = train_step(NET, 30, 10, lambda nbytes: 0, Fusion(4, 1, 1))  # a bucket for each parameter
    work = [layer.work for layer in NET.layers]
    for place, layer in enumerate(reversed(range(8))):
        expected = 1 + 2 * sum(work[layer:]) / sum(work)
        assert step.reductions[2 * place].ready == pytest.approx(expected, rel=1e-12)


def test_more_gpus_are_less_efficient_and_a_quicker_network_more() -> None:
    def efficiency(nodes: int, beta: float) -> float:
        played = clock("by_node:halving", (8,) * nodes)
        link = Link(5e-6, beta, 1e-11)
        return train_step(MODELS["vgg16"](), 32, 150, lambda nbytes: played.time(nbytes, link, link)).efficiency

    assert efficiency(2, 1e-9) > efficiency(8, 1e-9) > efficiency(64, 1e-9)
    assert efficiency(64, 1e-10) > efficiency(64, 1e-9)


def test_no_published_training_was_quicker_than_its_prediction() -> None:
    for run in RUNS:
        minutes, images, efficiency = predict(run)
        assert run.minutes or run.images or run.efficiency
        assert not run.minutes or minutes <= run.minutes
        assert run.images <= images <= run.devices * run.single_device_speed[0] and run.efficiency <= efficiency <= 1


def test_a_step_is_what_the_options_say(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # Backward ends at 3 s with the only gradient, of 1 GB in 16 bits. A ring of 2 sends 1 GB and adds half of that.
    (tmp_path / "net.csv").write_text("layer,parameters,work\nall,500000000,1")
    given = "--batch 6 --speed 2 --bits 16 --gpus 1,2 --algorithm ring"
    given += " --latency 0s --bandwidth 1GB/s --sum-rate 0.25GB/s"
    assert main(["simulate", "--model", str(tmp_path / "net.csv"), *given.split()]) == 0
    one, two = (" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[-2:])
    assert (one, two) == ("1 3.00 s 100.0% 2 0.00 us 0.00 us ring", "2 6.00 s 50.0% 2 3.00 s 3.00 s ring")


def test_buckets_are_as_large_as_the_options_say(capsys: pytest.CaptureFixture[str]) -> None:
    for given, buckets in (("--first-bucket 1GiB", 1), ("--first-bucket 0 --bucket 1GiB", 2)):
        assert main(["simulate", "--model", "vgg16", "--nodes", "2x4", *given.split()]) == 0
        assert f"\n{buckets} buckets " in capsys.readouterr().out


def test_published_runs_are_printed_with_their_sources(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--headline"]) == 0
    said = capsys.readouterr().out
    assert all(run.source in said for run in RUNS) and "60 / " in said


def test_the_benchmark_script_predicts_for_its_own_cluster() -> None:
    words = [sys.executable, ROOT / "benchmarks" / "scaling.py", "--model", "resnet50", "--gpus", "256"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=HANG_S, check=True)
    assert done.stdout.splitlines()[-1].split()[:5] == ["256", "166", "ms", "98.6%", "49,215"]
