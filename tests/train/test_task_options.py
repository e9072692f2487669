"""A task's function gets what was typed, in the type of its annotation or default."""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Optional

import pytest
from train_lines import request

from hpcdl.cli.train.argv import OPTIONS, YIELDING
from hpcdl.train.config import ConfigError, SurviveConfig, TrainConfig

if TYPE_CHECKING:
    from torch import dtype


class Norm(Enum):
    BATCH = "batch"


def data(augment=True, version="1", sizes=(8, 8), names=["a"], dropout=0, rate=0.5, free=None, root=Path()):  # noqa: B006
    pass


def model(
    width: int = 1,
    limit: Optional[int] = None,  # noqa: UP045
    name: str | None = None,
    kind: Literal["mlp", "cnn", 3] = "mlp",
    pair: tuple[int, str] = (1, "a"),
    rates: list[float] | None = None,
    padding: int | str = 0,
    norm: Norm = Norm.BATCH,
    unknown: dtype | None = None,
):
    pass


VALUES = {
    "--augment false": False,
    "--augment No": False,
    "--no-augment": False,
    "--augment": True,
    "--version 1.10": "1.10",
    "--version 2024_01": "2024_01",
    "--version True": "True",
    "--version other.py": "other.py",
    "--version='--a b=c'": "--a b=c",
    "--version=": "",
    "--version \"'1.10'\"": "1.10",
    "--sizes 4": (4,),
    "--sizes 4,5": (4, 5),
    "--sizes 4 5": (4, 5),
    "--sizes '[4, 5]'": (4, 5),
    "--sizes '()'": (),
    "--names 1.10,b": ["1.10", "b"],
    "--names \"['a,b', 'c']\"": ["a,b", "c"],
    "--dropout 0.25": 0.25,
    "--dropout -08": -8,
    "--dropout None": None,
    "--dropout 3,5": (3, 5),
    "--dropout same": "same",
    "--sizes same": "same",
    "--rate True": True,
    "--rate 1": 1.0,
    "--rate -1e-3": -0.001,
    "--free 3": 3,
    "--free false": False,
    "--free a/b": "a/b",
    "--root 2024": Path("2024"),
    "--width 1e3": 1000,
    "--width 007": 7,
    "--limit none": None,
    "--name none": "none",
    "--name 12": "12",
    "--kind 3": 3,
    "--pair 1,2": (1, "2"),
    "--rates 1 0.5": [1.0, 0.5],
    "--padding 2": 2,
    "--padding same": "same",
    "--norm batch": Norm.BATCH,
    "--unknown float16": "float16",
}


@pytest.mark.parametrize("words", VALUES)
@pytest.mark.thorough(but="--augment false")
def test_a_value_arrives_in_its_type(words):
    found = request(f"task.py {words}", data=data, model=model)
    assert [*map(repr, found.task_options.values())] == [repr(VALUES[words])]


@pytest.mark.parametrize("words", ["--augment task.py", "--sizes 1 2 task.py", "--version a.py task.py --width 1"])
@pytest.mark.thorough(but="--augment task.py")
def test_the_task_may_follow_its_options(words):
    assert request(words, data=data, model=model).task == "task.py"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--augment maybe", "--augment must be true or false, got 'maybe'"),
        ("--width 0.5", "--width must be an integer, got '0.5'"),
        ("--width 1 2", "--width must be an integer, got '1 2'"),
        ("--width", "--width must be an integer, got no value"),
        ("--width None", "--width must be an integer, got 'None'"),
        ("--rate 0.5x", "--rate must be a number, got '0.5x'"),
        ("--width wide", "--width must be an integer, got 'wide'"),
        ("--kind rnn", "--kind must be mlp, cnn or 3, got 'rnn'"),
        ("--sizes 1,x", r"--sizes must be a list \(each an integer\), got '1,x'"),
        ("--pair 1", "--pair must be a list of 2 values"),
        ("--widht 1", "unrecognised option --widht: .* did you mean --width"),
    ],
)
@pytest.mark.thorough(but="--augment maybe")
def test_a_wrong_value_is_refused_by_name(words, message):
    with pytest.raises(ConfigError, match=message):
        request(f"task.py {words}", data=data, model=model)


def test_a_word_in_place_of_a_numeric_default_is_noted():
    assert request("task.py --rate auto", data=data).notes == [
        "--rate auto goes to the task as a word; its default is 0.5"
    ]
    assert not request("task.py --rate 1 --dropout None", data=data).notes


def test_an_argument_without_a_default_is_required_unless_hpcdl_passes_it():
    functions = {
        "data": lambda file: None,
        "loss": lambda model, batch: None,
        "scheduler": lambda it, total_steps: None,
    }
    with pytest.raises(ConfigError, match=r"task.py requires --file, an argument of its data\(\)"):
        request("task.py", **functions)
    assert request("task.py --file a.txt", **functions).task_options == {"file": "a.txt"}


def test_a_class_has_the_options_that_it_passes_on():
    class Base:
        def __init__(self, width=1):
            pass

    class Model(Base):
        def __init__(self, depth=1, **options):
            pass

    assert request("task.py --width 2 --depth 3", model=Model).task_options == {"width": 2, "depth": 3}


# ---- names that hpcdl has too ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", YIELDING)
@pytest.mark.parametrize(("typed", "value"), [("3", 3), ("many", "many"), ("a.toml", "a.toml"), ("", True)])
@pytest.mark.thorough(but="3-3-config")
def test_a_task_keeps_an_argument_that_is_named_like_a_newer_flag(name, typed, value):
    found = request(f"task.py --{name} {typed}", data=eval(f"lambda {name}=None: None"))
    assert (found.task_options, found.config) == ({name: value}, TrainConfig())
    assert f"--hpcdl.{name.replace('_', '-')}" in found.notes[0]


NOT_YIELDING = """
algorithm audit backups base_batch batch_size bucket_cap_mb checkpoint checkpoint_every clients clip_norm compare
compensate compensation compress compress_bits compress_block compress_bucket compress_clip compress_column
compress_density compress_feedback compress_masking compress_nesterov compress_rank compress_warmup_epochs
cycle_epochs device drop_out epochs every exchange exclude_lr fault fetch_every fraction gamma grow_batch jitter
local_epochs log_dir low_momentum lr micro_batch milestones min_lr mode momentum moving_rate optimizer overlap
pipeline_schedule precision push_every replace resume same_result schedule seed servers skew slow_factor slow_rank
softsync split stages stale_rate staleness_bound status step_time survive target_accuracy threads warm_start
warmup_epochs weight_decay wire_dtype worker_timeout
"""
"""The flags that hpcdl takes even from a task with such an argument. A new one would break that task."""


def test_every_new_flag_yields_to_a_task():
    assert OPTIONS.keys() - {*YIELDING} == {*NOT_YIELDING.split()}


@pytest.mark.parametrize("task", ["task.py", "text", "digits"])
@pytest.mark.thorough(but="task.py")
def test_the_word_after_survive_may_be_the_task(task):
    found = request(f"--survive {task} --width 3", model=model)
    assert (found.task, found.task_options, found.config) == (task, {"width": 3}, TrainConfig(mode=SurviveConfig()))


def test_a_folder_named_by_a_number_stays_a_name():
    def data(data: str | None = None):
        pass

    assert request("--data 2024", data=data).task_options == {"data": "2024"}


@pytest.mark.parametrize(
    ("words", "shorter"),
    [
        ("--mode local --every 08", "--mode local --every 8"),
        ("--mode federated --schedule constant --overlap auto --warmup-epochs 0", "--mode federated"),
        ("--mode pipeline --precision fp32", "--mode pipeline"),
    ],
)
def test_a_default_or_a_leading_zero_changes_nothing(words, shorter):
    assert request(words).config == request(shorter).config


@pytest.mark.parametrize("words", ["--survive=all", "--worker-timeout -1 --mode backup-workers", "--accumulate 2"])
def test_a_flag_that_cannot_be_honoured_is_refused_by_name(words):
    with pytest.raises(ConfigError, match=words.split()[0].partition("=")[0]):
        request(words)


def clashing(seed=0, split=0.5, gamma=2.0, checkpoint="gpt2", max_steps=1, device="phone"):
    pass


@pytest.mark.parametrize(
    ("words", "theirs", "ours", "note"),
    [
        ("--seed 7", {"seed": 7}, {"seed": 7}, None),
        ("--seed 7 --task.seed 8", {"seed": 8}, {"seed": 7}, None),
        ("--hpcdl.seed 7", {}, {"seed": 7}, None),
        ("--max-steps 2 --hpcdl.max-steps 3", {"max_steps": 2}, {"max_steps": 3}, "goes to the task"),
        ("--split 0.8", {"split": 0.8}, {}, "--split goes to the task alone"),
        ("--gamma 0.5", {"gamma": 0.5}, {}, "--gamma goes to the task alone"),
        ("--checkpoint saved", {}, {"checkpoint": "saved"}, "set that by --task.checkpoint"),
        ("--device tablet", {"device": "tablet"}, {"device": "cpu"}, "--device goes to the task alone"),
        ("--device cpu", {}, {"device": "cpu"}, None),
    ],
)
@pytest.mark.thorough(but="--seed 7")
def test_a_shared_name_is_forwarded_or_reported(words, theirs, ours, note):
    found = request(f"task.py {words}", data=clashing)
    assert (found.task_options, found.config.options()) == (theirs, ours)
    assert note in found.notes[0] if note else not found.notes
