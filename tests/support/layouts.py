"""The layouts and sums of synchronous training as options, and a run of an oracle's case in them."""

from oracle import generate
from safetensors.torch import load_file

from hpcdl.train import fit
from hpcdl.train.config.flat import from_options

LAYOUTS = {
    "replicated": {},
    "sharded optimiser": {"shard": "optimizer"},
    "sharded model": {"shard": "model"},
    "stages": {"mode": "pipeline", "stages": 2},
    "replicas of a stage": {"mode": "pipeline", "stages": 1},
    "sharded replicas": {"mode": "pipeline", "stages": 1, "shard": "optimizer"},
    "split layers": {"mode": "pipeline", "stages": 1, "split": 2},
}
SUMS = {
    "floats": {},
    "buckets": {"bucket_cap_mb": 2e-4, "overlap": "on"},
    "compressed": {"compress": "topk", "compress_density": 1.0},
    "exact": {"same_result": True},
}


def case_for(seed, layout, **fixed):
    """Stages need a Sequential and cannot split tied layers."""
    if "mode" in LAYOUTS[layout]:
        fixed |= {"batches": ("pair", "counted", "class weights")[seed % 3]}
    return generate(seed, **fixed | ({"tied": False} if "split" in LAYOUTS[layout] else {}))


def trained(case, comm, folder, options, callbacks=(), task=None):
    """Return the result, with the model of --output."""
    given = {name: value for name, value in case.options().items() if value is not None}
    config = from_options({"epochs": 2, "device": "cpu", "output": folder / "output", **given, **options})
    result = fit(task or case.task(), config, comm, callbacks=callbacks)
    assert result.status == 0, result.problem
    result.model = case.model()
    result.model.load_state_dict(load_file(folder / "output" / "model.safetensors"))
    return result
