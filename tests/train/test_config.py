"""The configuration dataclasses, and the flags and files that make them."""

import re
import subprocess
import sys
from dataclasses import fields
from inspect import signature
from random import Random

import pytest
from limits import HANG_S
from train_lines import request

from hpcdl.cli.main import UsageError, main
from hpcdl.cli.train.argv import OPTIONS, YIELDING
from hpcdl.survive import Fault
from hpcdl.train import Recipe
from hpcdl.train.config import (
    COMPRESSIONS,
    BackupWorkersConfig,
    ConfigError,
    CustomConfig,
    DGCConfig,
    ElasticConfig,
    LocalConfig,
    PaceConfig,
    ParameterServerConfig,
    PipelineConfig,
    SurviveConfig,
    SyncConfig,
    TernGradConfig,
    TrainConfig,
)
from hpcdl.train.config.flat import from_options

MEANINGS = {
    "": TrainConfig(),
    "--epochs=08 --lr 1e-3 --max-steps 1e3": TrainConfig(recipe=Recipe(epochs=8, lr=0.001, max_steps=1000)),
    "--mode easgd --every 3": TrainConfig(mode=ElasticConfig(every=3)),
    "--mode my.py:Slow": TrainConfig(mode=CustomConfig("my.py:Slow")),
    "--compress dgc --compress-masking false": TrainConfig(mode=SyncConfig(compress=DGCConfig(masking=False))),
    "--compress dgc --compress-nesterov text": TrainConfig(mode=SyncConfig(compress=DGCConfig(nesterov=True))),
    "--compress terngrad --compress-clip None": TrainConfig(mode=SyncConfig(compress=TernGradConfig(clip=None))),
    "--survive --fault 3:120 --fault=0:1:after:delay:2.5s": TrainConfig(
        mode=SurviveConfig(fault=(Fault(3, 120), Fault(0, 1, "after", "delay", 2.5)))
    ),
    "--schedule step --milestones 2,3": TrainConfig(recipe=Recipe(schedule="step", milestones=(2, 3))),
    "--step-time 20ms --slow-rank 1": TrainConfig(pace=PaceConfig(step_time=0.02, slow_rank=1)),
    "--checkpoint 1.10 --resume task.py --log-dir None": TrainConfig(checkpoint="1.10", resume=True, log_dir="None"),
    "--drop-last digits --seed 1 --seed 2": TrainConfig(drop_last=True, seed=2),
}


@pytest.mark.parametrize("words", MEANINGS)
@pytest.mark.thorough(but="")
def test_flags_make_the_configuration_and_its_options_make_it_again(words):
    assert request(words).config == MEANINGS[words] == from_options(MEANINGS[words].options())


REFUSALS = {
    "--batch-size 0": "--batch-size must be a positive integer, got '0'",
    "--epochs 1.5": "--epochs must be a positive integer, got '1.5'",
    "--epochs": "--epochs must be a positive integer, got no value",
    "--lr nan": "--lr must be a finite number above 0, got 'nan'",
    "--seed -1": "--seed must be an integer from 0 to 4294967295, got '-1'",
    "--step-time 20": "--step-time must be a time such as 20ms",
    "--mode async": "--mode must be sync, parameter-server, ",
    "--device tpu": "--device must be cpu, cuda, cuda:N or auto, got 'tpu'",
    "--output=": "--output must be the path of a directory, got ''",
    "--resume=maybe": "--resume must be true or false, got 'maybe'",
    "--schedule step --milestones 3,2": "--milestones must be ascending positive integers",
    "--compress qsgd --compress-bits 3": "--compress-bits must be 2, 4 or 8, got '3'",
    "--resume": "--resume requires --checkpoint",
    "--checkpoint-every 5": "--checkpoint-every requires --checkpoint",
    "--compress qsgd --compress-density 0.1": "--compress-density requires --compress dgc, topk, chunked or randomk",
    "--every 3": "--every requires --mode elastic, gossip, local or diloco",
    "--audit 0.1": "--audit requires --same-result or --survive",
    "--slow-rank 1": "--slow-rank requires --step-time",
    "--max-steps 3 --warmup-steps 4": "--warmup-steps must be at most --max-steps (3), got 4",
    "--mode my.py:Slow --survive": "--survive cannot be combined with --mode my.py:Slow",
    "--epoch 3": "unrecognised option --epoch: neither hpcdl train nor the task digits has it; did you mean --epochs?",
    "a.py b.py": "unrecognised argument b.py",
    "-n 2 a.py": "unrecognised argument -n; the launcher starts the ranks, as in mpiexec",
    "-x": "unrecognised argument -x",
}


@pytest.mark.parametrize("words", REFUSALS)
@pytest.mark.thorough(but="--batch-size 0")
def test_a_wrong_line_is_refused_by_name(words):
    with pytest.raises((ConfigError, UsageError), match=f"^{re.escape(REFUSALS[words])}"):
        request(words)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.exhaustive(but="0")
def test_any_line_is_understood_or_refused_in_one_line(seed):
    random = Random(seed)
    values = [
        "",
        "0",
        "1",
        "-1",
        "0.5",
        "1e999",
        "nan",
        "9" * 5000,
        "[1,",
        "'",
        "a.py",
        "None",
        "1,2",
        "é",
        "{[]}",
        "1s",
    ]
    for _ in range(200):
        words = [f'--{name} "{random.choice(values)}"' for name in random.sample([*OPTIONS, "size", "sizes"], 2)]
        try:
            request(" ".join(words), data=lambda size=1, sizes=(1,): None)
        except (ConfigError, UsageError) as error:
            assert "\n" not in str(error)  # noqa: PT017 - either outcome is right


@pytest.mark.parametrize(
    "make",
    [
        lambda: TrainConfig(batch_size="8"),
        lambda: LocalConfig(every=True),
        lambda: TrainConfig(mode="local"),
        lambda: Recipe(lr=-1),
    ],
)
@pytest.mark.thorough(but="<lambda>0")
def test_a_wrong_type_or_value_is_refused_in_python(make):
    with pytest.raises(ConfigError, match="must be"):
        make()


@pytest.mark.parametrize(
    ("mode", "ranks", "message"),
    [
        (BackupWorkersConfig(), 2, "--backups must be less than the number of workers (1), got 1"),
        (ParameterServerConfig(servers=2), 2, "--mode parameter-server needs more ranks than servers (2), got 2"),
        (ParameterServerConfig(softsync=3), 3, "--softsync must be at most the number of workers (2), got 3"),
        (PipelineConfig(), 3, "the number of ranks must be a multiple of --stages times --split (2), got 3"),
    ],
)
@pytest.mark.thorough(but="mode0")
def test_a_mode_needs_enough_ranks(mode, ranks, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        TrainConfig(mode=mode).check_ranks(ranks)
    TrainConfig(mode=mode).check_ranks(ranks + 1)


@pytest.mark.parametrize(
    ("metric", "monitor"),
    [
        ("loss", ("test_loss", False)),
        ("f1", ("f1", True)),
        ("rmse", ("rmse", False)),
        ("min:f1", ("f1", False)),
        ("power", ("power", True)),
        *[(name, (name, False)) for name in ("fid", "brier_score", "ece", "val_l1", "LPIPS", "crps", "kl_div")],
        *[(name, (name, True)) for name in ("fidelity", "l2_recall", "piece", "neg_kl")],
        ("max:fid", ("fid", True)),
    ],
)
@pytest.mark.thorough(but="loss-monitor0")
def test_the_direction_of_a_metric(metric, monitor):
    assert TrainConfig(keep_best=metric, output="model").monitor == monitor


def test_each_compression_method_has_the_options_and_defaults_of_its_class():
    pytest.importorskip("torch")
    from hpcdl.compress.catalogue import METHODS, maker

    assert COMPRESSIONS.keys() == METHODS.keys()
    for name, kind in COMPRESSIONS.items():
        taken = {key: each.default for key, each in signature(maker(name)).parameters.items()}
        own = {key: each for key, each in taken.items() if key not in ("seed", "momentum", "clip_norm", "value_dtype")}
        assert {each.name: each.default for each in fields(kind)} == own
    made = request("--compress dgc --compress-masking no --momentum 0.5 --clip-norm 2").config.make_compression()
    assert (made.masking, made.momentum, made.clip_norm) == (False, 0.5, 2)


@pytest.mark.real_start
def test_help_imports_neither_torch_nor_mpi():
    code = "import sys, atexit; from hpcdl.cli.main import main; "
    code += "atexit.register(lambda: print({'torch', 'mpi4py.MPI'} & {*sys.modules})); main(['train', '--help'])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=True)
    assert "--max-steps N" in done.stdout and done.stdout.endswith("set()\n")


def test_the_full_help_has_every_option(capsys):
    with pytest.raises(SystemExit):
        main(["train", "--help-all"])
    words = capsys.readouterr().out.split()
    assert [name for name in OPTIONS if f"--{name.replace('_', '-')}" not in words] == []
    assert "(default: elastic 10, gossip 1, local 8, diloco 30)" in " ".join(words) and set(YIELDING) <= OPTIONS.keys()


# ---- the configuration file ------------------------------------------------------------------------------------------

FILE = """\
task = "task.py"  # größer
max-steps = 20
lr = 1
mode = "parameter-server"
worker_timeout = "2min"
checkpoint = "saved"
resume = true
sizes = [1, 2]
"""


def data(sizes=(8,), version="1", seed=0):
    pass


@pytest.fixture
def configured(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def configured(text, words="", encoding="utf-8"):
        (tmp_path / "run.toml").write_bytes(text.encode(encoding))
        return request(f"--config run.toml {words}", data=data)

    return configured


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
@pytest.mark.thorough(but="utf-8-\\n")
def test_a_file_means_what_its_flags_mean(configured, encoding, end):
    words = "task.py --max-steps 20 --lr 1 --mode parameter-server --worker-timeout 2min --checkpoint saved --resume"
    assert configured(FILE.replace("\n", end), encoding=encoding) == request(f"{words} --sizes 1,2", data=data)


def test_flags_override_the_file(configured):
    found = configured(FILE, "other.py --lr 0.5 --no-resume --sizes 3 --max-steps none")
    assert (found.task, found.task_options) == ("other.py", {"sizes": (3,)})
    assert (found.config.recipe, found.config.resume, found.config.checkpoint) == (Recipe(lr=0.5), False, "saved")


def test_the_table_task_is_the_tasks_alone(configured):
    found = configured('seed = 1\n[task]\nseed = 2\nversion = "1.10"', "task.py")
    assert (found.config.seed, found.task_options) == (1, {"seed": 2, "version": "1.10"})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("epoch = 3", "run.toml: unrecognised option --epoch: .* did you mean --epochs"),
        ("[optimiser]\nlr = 1", "run.toml: unrecognised option --optimiser"),
        ("[optimizer]\nlr = 1", "run.toml: --optimizer must be sgd, "),
        ("[task]\nlr = 1", "run.toml: unrecognised option --task.lr"),
        ('epochs = "3"', "run.toml: --epochs must be a positive integer, got '3'"),
        ("epochs = true", "run.toml: --epochs must be a positive integer, got True"),
        ("resume = 1", "run.toml: --resume must be true or false, got 1"),
        ("output = 2024-01-01", "run.toml: --output must be the path of a directory"),
        ("version = 1.10", "run.toml: --version must be a text or None, got 1.1"),
        ("max_steps = 1\nmax-steps = 2", "run.toml sets max_steps twice"),
        ("lr: 0.1", r"run.toml is not valid TOML: .*line 1"),
        ("task = 3", "task must be a file name or a table"),
    ],
)
@pytest.mark.thorough(but="epoch = 3")
def test_a_wrong_file_is_refused_by_name(configured, text, message):
    with pytest.raises(ConfigError, match=message):
        configured(text)


def test_a_missing_file_is_named():
    with pytest.raises(ConfigError, match=r"--config nowhere\.toml: No such file"):
        request("--config nowhere.toml")


def test_a_method_without_a_dataclass_gets_the_options_of_its_constructor():
    from hpcdl.train.config.compression import config_from_source
    from hpcdl.train.config.fields import options_of

    kind = config_from_source("signsgd")
    assert [(each.name, each.default) for each in options_of(kind)] == [("feedback", False), ("block", 512)]
    assert options_of(kind)[1].help == "the number of consecutive elements that share a mean magnitude"
    assert kind(block=8).make().options == {"block": 8}
    with pytest.raises(ConfigError, match="--compress-block must be an integer"):
        kind(block=0.5)
