"""The options that each mode, layout and way of summing refuses, with the reason for each.

A mode names its entry as `refuses`, and a compression method declares its own.
"""

OWN_STEPS = {
    "same-result": "each rank steps on its own share of the batch, so the result depends on the world size",
    "survive": "a failed rank's own steps cannot be completed by the others",
    "shard": "only ranks that all take the same step can divide it among them",
    "bucket-cap-mb": "buckets serve to reduce gradients during backward, and the mode exchanges after the step",
    "overlap": "there is nothing to send during backward, as the mode exchanges after the step",
    "compare": "a single rank would train differently",
    "ema": "there is no one model after each step to average",
}
CLIENTS = {name: reason for name, reason in OWN_STEPS.items() if name not in ("same-result", "survive")}
NO_ALLREDUCE = {"algorithm": "the mode has no all-reduce"}
SERVED = OWN_STEPS | {
    "same-result": "which gradients count, and in which order, depends on the workers' speeds",
    "survive": "the mode continues without a failed worker anyway, and has no fixed result to complete",
    "shard": "the servers hold the optimiser, and --servers shards it",
    "bucket-cap-mb": "buckets are those of an all-reduce, and a gradient is pushed as one message",
    "overlap": "a server needs the whole gradient for an update, and no other worker waits for it",
    "background-save": "the servers have no common step at which to complete the checkpoint",
    **NO_ALLREDUCE,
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
    "compile": "which kernels a rank compiles depends on the micro-batches that it has seen, and so on the world size",
}
SURVIVORS = INTEGER_SUMS | {
    "shard": "a failed rank's shard would be lost",
    "ema": "a rank that joins would lack the average",
    "background-save": "a rank that fails meanwhile would leave the checkpoint incomplete",
}

STAGES = {
    "survive": "a failed rank's stage and the activations in flight would be lost: use --checkpoint and --resume",
    "shard model": "the stages divide the model, and its shards would be gathered again for each micro-batch: use "
    "more --stages, or --split",
    "audit": "a wrong activation spoils the gradients of all stages, so they cannot tell which rank is faulty",
    "compare": "no rank has the whole model to train alone",
}
SPLIT_LAYERS = {
    "same-result": "the order of the sums inside a split layer depends on its number of parts: use more --stages",
}
SHARDED_MODEL = {
    "exchange by_node": "each shard goes straight to its owner, so no node has a sum to compress: use --exchange "
    "flat, or --wire-dtype",
    "bucket-cap-mb": "gradients are reduced block by block, not in buckets",
    "compare": "no rank has the whole model to train alone",
}
