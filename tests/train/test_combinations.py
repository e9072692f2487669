"""Options that cannot be combined are refused by one table, for the command and in Python."""

import runpy

import pytest
from pages import ROOT
from train_lines import request

from hpcdl.train import Recipe
from hpcdl.train.config import (
    ConfigError,
    DGCConfig,
    GossipConfig,
    ParameterServerConfig,
    SameResultFederatedConfig,
    SameResultPipelineConfig,
    SyncConfig,
    TrainConfig,
)
from hpcdl.train.config.combinations import REFUSED
from hpcdl.train.config.flat import from_options

EXAMPLES = {
    "compress": " topk",
    "wire-dtype": " float16",
    "bucket-cap-mb": " 3.0",
    "overlap": " on",
    "grow-batch": " 512",
    "algorithm": " ring",
    "micro-batch": " 8",
    "warmup-epochs": " 1.5",
    "warmup-steps": " 3",
    "clip-norm": " 1.0",
    "clip-value": " 1.0",
    "ema": " 0.9",
    "low-momentum": " 0.5",
    "servers": " 2",
    "split": " 2",
    "audit": " 0.1",
    "shard": " optimizer",
    "compress-masking": " False",
}


@pytest.mark.parametrize(
    ("one", "other", "why"), [(one, other, why) for one, others in REFUSED.items() for other, why in others.items()]
)
@pytest.mark.thorough(but="mode parameter-server-same")
def test_each_pair_is_refused_with_its_reason(one, other, why):
    first, second = (f"--{option}{EXAMPLES.get(option, '')}" for option in (one, other))
    with pytest.raises(ConfigError) as caught:
        request(f"{first} {second}{' --compress dgc' * one.startswith('compress-')}")
    assert str(caught.value) == f"{first} cannot be combined with {second}: {why}"


@pytest.mark.parametrize(
    ("words", "make"),
    [
        (
            "--mode gossip --compress dgc --compress-nesterov",
            lambda: TrainConfig(mode=GossipConfig(compress=DGCConfig(nesterov=True))),
        ),
        (
            "--compress dgc --algorithm native",
            lambda: TrainConfig(mode=SyncConfig(compress="dgc", algorithm="native")),
        ),
        ("--mode parameter-server --compensation 2", lambda: ParameterServerConfig(compensation=2.0)),
        ("--exchange by_node", lambda: SyncConfig(exchange="by_node")),
        *(
            (
                f"--mode pipeline --same-result {words}",
                lambda own=own: TrainConfig(mode=SameResultPipelineConfig(**own)),
            )
            for words, own in (
                ("--split 2", {"split": 2}),
                ("--audit 0.1", {"audit": 0.1}),
                ("--overlap on", {"overlap": True}),
                ("--compress topk", {"compress": "topk"}),
            )
        ),
        ("--resume", lambda: TrainConfig(resume=True)),
        ("--keep-best loss", lambda: TrainConfig(keep_best="loss")),
        ("--gamma 0.5", lambda: Recipe(gamma=0.5)),
    ],
)
@pytest.mark.thorough(but="--mode gossip --compress dgc --compress")
def test_python_gets_the_refusal_of_the_command(words, make):
    with pytest.raises(ConfigError) as of_command:
        request(words)
    with pytest.raises(ConfigError) as of_python:
        make()
    assert str(of_python.value) == str(of_command.value)


@pytest.mark.parametrize(
    "words",
    [
        "--mode pipeline --precision fp32",
        "--mode pipeline --same-result --overlap off --shard optimizer",
        "--mode pipeline --split 2 --shard optimizer",
        "--survive --same-result",
        "--same-result --overlap off",
        "--mode parameter-server --worker-timeout 0",
        "--mode local --overlap auto --schedule constant",
        *(f"--mode {mode} --device cuda" for mode in ("gossip", "parameter-server", "federated", "pipeline")),
        "--survive --device cuda",
        "--survive --compare",
        "--compress dgc --compress-nesterov --optimizer lars",
    ],
)
@pytest.mark.thorough(but="--mode pipeline --precision fp32")
def test_harmless_combinations_are_accepted(words):
    request(words)


@pytest.mark.parametrize("variant", ["--same-result --audit 0.5", "--survive --replace"])
@pytest.mark.thorough(but="--same")
def test_federated_rounds_may_be_reproducible_and_compressed_but_not_sharded_or_compared(variant):
    words = f"--mode federated --clients 7 {variant} --compress topk --wire-dtype float16"
    config = request(words).config
    assert isinstance(config.mode, SameResultFederatedConfig) and config.mode.clients == 7
    assert from_options(config.options()) == config
    for more in ("--shard optimizer", "--compare", "--overlap on"):
        with pytest.raises(ConfigError, match=f"--mode federated cannot be combined with {more}: "):
            request(f"{words} {more}")


def test_the_pages_of_the_options_are_up_to_date():
    made = runpy.run_path(str(ROOT / "docs" / "reference.py"))
    for page, function in (("combinations.md", "combinations_page"), ("train-options.md", "options_page")):
        assert (ROOT / "docs" / "reference" / page).read_text() == made[function](), "make reference"
