"""Which options cannot be combined, and why. The errors and the reference page are made from this table.

An option may stand with one of its values, as in "precision fp16".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcdl.train.config.fields import ConfigError

PACKED = ("dgc", "topk", "chunked", "onebit", "qsgd", "signsgd")
ADAPTIVE = ("adam", "rmsprop", "adagrad")
STARTS_LOW = "the schedule starts at its lowest learning rate"
OWN_STEPS = {
    "same-result": "each rank steps on its own share of the batch, so the result depends on the world size",
    "survive": "a failed rank's own steps cannot be completed by the others",
    "shard": "only ranks that all take the same step can divide it among them",
    "bucket-cap-mb": "buckets serve to reduce gradients during backward, and the mode exchanges after the step",
    "overlap": "there is nothing to send during backward, as the mode exchanges after the step",
    "compare": "a single rank would train differently",
}
SERVED = OWN_STEPS | {
    "same-result": "which gradients count, and in which order, depends on the workers' speeds",
    "survive": "the mode continues without a failed worker anyway, and has no fixed result to complete",
    "shard": "the servers hold the optimiser, and --servers shards it",
    "bucket-cap-mb": "buckets are those of an all-reduce, and a gradient is pushed as one message",
    "overlap": "a server needs the whole gradient for an update, and no other worker waits for it",
    "algorithm": "the mode has no all-reduce",
}
NO_MOMENTUM = dict.fromkeys(
    ("compress-nesterov", "compress-masking"), "distances between models are sent, and DGC keeps no momentum for them"
)
BY_SAMPLES = "depends on which samples it has, and so on the world size, except with --mode federated"
INTEGER_SUMS = {
    "compress": f"what a rank leaves out {BY_SAMPLES}",
    "wire-dtype": f"how a rank's sum is rounded {BY_SAMPLES}",
    "bucket-cap-mb": "buckets only serve to overlap, and exact sums start after the last micro-batch",
    "overlap on": "the ranks can only agree on the fixed-point scale once all micro-batches are done",
}

REFUSED: dict[str, dict[str, str]] = {
    "mode parameter-server": SERVED,
    "mode backup-workers": SERVED,
    "mode elastic": OWN_STEPS | NO_MOMENTUM,
    "mode gossip": OWN_STEPS | NO_MOMENTUM | {"algorithm": "the mode has no all-reduce"},
    "mode local": OWN_STEPS,
    "mode diloco": OWN_STEPS | NO_MOMENTUM,
    "mode federated": {name: why for name, why in OWN_STEPS.items() if name not in ("same-result", "survive")},
    "mode pipeline": {
        "survive": "a failed rank's stage and the activations in flight would be lost: use --checkpoint and --resume",
        "shard model": "the stages divide the model, and its shards would be gathered again for each micro-batch: use "
        "more --stages, or --split",
        "audit": "a wrong activation spoils the gradients of all stages, so they cannot tell which rank is faulty",
        "compare": "no rank has the whole model to train alone",
    },
    "split": {
        "same-result": "the order of the sums inside a split layer depends on its number of parts: use more --stages",
    },
    "same-result": INTEGER_SUMS,
    "survive": INTEGER_SUMS | {"shard": "a failed rank's shard would be lost"},
    "shard model": {
        **{
            f"compress {name}": "its residual is as large as the whole gradient, on every rank: use --compress qsgd or "
            "bf16, or --shard optimizer"
            for name in ("dgc", "topk", "chunked", "randomk", "onebit", "powersgd")
        },
        "compress signsgd": "a vote needs each rank's gradient of the whole step, and feedback a residual as large: "
        "use --compress qsgd, or --shard optimizer",
        "compress terngrad": "it has a scale for each parameter, and a block's gradients are reduced as one vector: "
        "--compress qsgd --compress-bits 2 also sends -1, 0 or 1",
        "exchange by_node": "each shard goes straight to its owner, so no node has a sum to compress: use --exchange "
        "flat, or --wire-dtype",
        "bucket-cap-mb": "gradients are reduced block by block, not in buckets",
        "compare": "no rank has the whole model to train alone",
    },
    "algorithm native": {
        **{f"compress {name}": "MPI's own all-reduce cannot add packed payloads" for name in PACKED},
        **dict.fromkeys(("compress fp16", "compress bf16", "wire-dtype"), "MPI has no 16-bit floats"),
    },
    "compress fp16": {"wire-dtype bfloat16": "both set the dtype of all that is sent"},
    "compress bf16": {"wire-dtype float16": "both set the dtype of all that is sent"},
    "compress signsgd": {"clip-norm": "all majority votes have the same norm: add --compress-feedback"},
    "compress-nesterov": {f"optimizer {name}": "only SGD and LARS have Nesterov momentum" for name in ADAPTIVE},
    "compress-masking": {f"optimizer {name}": "DGC keeps no momentum for it, so none is masked" for name in ADAPTIVE},
    "schedule cyclic": {"warmup-epochs": STARTS_LOW, "warmup-steps": STARTS_LOW},
    "schedule onecycle": {"warmup-epochs": STARTS_LOW, "warmup-steps": STARTS_LOW},
    "warmup-steps": {"warmup-epochs": "both set the length of the warm-up"},
}
UNLESS = {
    ("compress signsgd", "clip-norm"): ("compress-feedback", "mode"),
    **{(one, other): ("mode federated",) for one in ("same-result", "survive") for other in ("compress", "wire-dtype")},
}
"""The options that give a refused pair a meaning."""


def check_combinations(options: Mapping[str, Any]) -> None:
    """Raise ConfigError for the first two options that cannot be combined. None of them has its default value."""
    for one, others in REFUSED.items():
        if first := _typed(options, one):
            for other, why in others.items():
                has_meaning = any(_typed(options, each) for each in UNLESS.get((one, other), ()))
                if (second := _typed(options, other)) and not has_meaning:
                    raise ConfigError(f"{first} cannot be combined with {second}: {why}", _name(other), _name(one))


def _name(entry: str) -> str:
    return entry.partition(" ")[0].replace("-", "_")


def _typed(options: Mapping[str, Any], entry: str) -> str | None:
    """Return an entry of the table as it is typed on a command line, if it is among the options."""
    name, _, wanted = entry.partition(" ")
    value = options.get(_name(entry))
    if value is None or wanted not in ("", value):
        return None
    return f"--{name}" if value is True else f"--{name} {value}"
