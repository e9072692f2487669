"""What the console prints of a run."""

import os
import re
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.cli.train import console  # noqa: E402
from hpcdl.cli.train.bar import progress_bar  # noqa: E402
from hpcdl.train.loop import Result  # noqa: E402
from hpcdl.train.progress import Figures, Progress, StepResult  # noqa: E402
from hpcdl.train.sums.compressed import compression_verdict  # noqa: E402


@pytest.mark.parametrize(
    ("epochs", "said"),
    [
        (  # the first sum counts only where it is the only one
            [(0.03, 5.0), (0.02, 0.004), (0.02, 0.005)],
            "compression takes 20 ms a step, to add up the whole gradient would take 4.5 ms: it costs more time than "
            "it saves here, so leave out --compress",
        ),
        (
            [(0.02, 0.5)],
            "compression takes 20 ms a step, to add up the whole gradient would take 500 ms: it saves 480 ms a step",
        ),
        ([(float("nan"), 0.1)], ""),
        ([], ""),
    ],
)
@pytest.mark.thorough(but="epochs0-said0")
def test_it_is_told_whether_compression_pays(epochs: list[tuple[float, float]], said: str) -> None:
    assert compression_verdict([Figures(reduction_s=took, plain_s=plain) for took, plain in epochs]) == said


def watched(monkeypatch: pytest.MonkeyPatch, width: int | None) -> tuple[console.Console, SimpleNamespace]:
    """A console on a terminal of this width, or in a log, and a run of two epochs that has started."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(console, "terminal", lambda: width and os.terminal_size((width, 24)))
    monkeypatch.setattr(console, "header", lambda run: "head")
    task = SimpleNamespace(train=SimpleNamespace(length=10))
    run = SimpleNamespace(task=task, progress=Progress(epochs=2), history=[], is_main=True, is_interrupted=False)
    run.strategy, run.last_lr = SimpleNamespace(has_joined=False), 0.05
    printer = console.Console()
    printer.on_start(run)
    return printer, run


@pytest.mark.parametrize("width", [None, 100], ids=["log", "terminal"])
@pytest.mark.thorough(but="log")
def test_each_epoch_is_told_once_under_the_names_of_the_columns(
    width: int | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (printer, run), so_far = watched(monkeypatch, width), []
    for number in (1, 2):
        printer.on_step(run, StepResult(10))
        run.history.append(Figures(number=number, batch=64, lr=0.05, loss=0.5, test_loss=0.25, ones=1.0))
        printer.on_epoch(run, run.history[-1])
        so_far.append(capsys.readouterr().out)
    printer.on_end(run, Result(None, run.history, lines=["end"]))
    out = "".join(so_far) + capsys.readouterr().out
    assert out.index("epoch      batch") < out.index(" 1/2         64 ") < out.index(" 2/2         64 ")
    assert [out.count(words) for words in ("test loss  ", " 1/2         64 ", " 2/2         64 ")] == [1, 1, 1]
    assert " 1/2         64 " in so_far[0]


@pytest.mark.skipif(not find_spec("rich"), reason="rich is not installed")
@pytest.mark.parametrize(
    ("width", "bar", "names"),
    [
        (
            120,
            r"━+ +epoch 1/2  step 1  loss 0.7500  lr 0.05  \S+ samples/s  0:00:0\d left",
            "batch lr loss f1 communication",
        ),
        (36, r"step 1  loss 0.7500  0:00:0\d left", "loss f1"),
    ],
)
@pytest.mark.thorough(but="120")
def test_the_bar_and_the_rows_fit_the_terminal(
    width: int, bar: str, names: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    printer, run = watched(monkeypatch, width)
    run.progress.advance(step := StepResult(4, {"loss": 3.0, "counted": 4}))
    printer.on_step(run, step)
    printer.on_epoch(run, Figures(number=1, batch=64, lr=0.05, loss=0.5, f1=0.25, communication=0.1))
    printer.close(None)
    lines = re.split(r"[\r\n]", re.sub(r"\x1b\[[\d;?]*\w", "", capsys.readouterr().out))
    assert any(re.search(bar, line) for line in lines), lines
    assert ["epoch", *names.split()] in map(str.split, lines) and max(map(len, lines)) <= width


@pytest.mark.skipif(not find_spec("rich"), reason="rich is not installed")
def test_the_bar_passes_a_launcher_that_forwards_whole_lines(capsys: pytest.CaptureFixture[str]) -> None:
    with progress_bar(40, by_lines=True) as update:
        update(0.5, [("step 7", 0)])
        forwarded = capsys.readouterr().out.rpartition("\n")[0]
    assert "step 7" in forwarded and forwarded.rfind("\x1b[?25h") > forwarded.rfind("\x1b[?25l")  # the cursor shows


def test_a_log_shows_all_figures_of_a_long_epoch(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    printer, run = watched(monkeypatch, None)
    run.progress.advance(StepResult(4))
    figures = Figures(loss=0.5, loss_kl=0.125, grad_norm=2.0, samples_per_s=1.5, communication=0.1, lr=0.05, batch=4)
    printer.on_log(run, figures)
    assert capsys.readouterr().out == "head\n"
    monkeypatch.setattr(console, "SILENCE_S", 0)
    printer.on_log(run, figures)
    line = r"step 1: loss 0.5000, lr 0.05, loss kl 0.125, grad norm 2, samples/s 1.5, 0:00:0\d left\n"
    assert re.fullmatch(line, capsys.readouterr().out)
