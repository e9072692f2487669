"""Import paths that earlier releases had under `hpcdl.train.strategies`, and the modules that they give."""

MOVED: dict[str, str] = {
    **{
        f"hpcdl.train.strategies.{name}": f"hpcdl.train.sums.{name}"
        for name in ("algorithm", "compressed", "compressed_updates", "compression_rules")
    },
    **{
        f"hpcdl.train.strategies.{name}": "hpcdl.compat.strategies"
        for name in ("exact", "pipeline", "pipeline_exact", "sharded.exact", "sharded.model", "sharded.optimizer")
    },
    "hpcdl.train.strategies.sharded": "hpcdl.train.layouts.sharded_model",
    "hpcdl.train.strategies.sharded.step": "hpcdl.train.layouts.sharded",
    "hpcdl.train.strategies.members": "hpcdl.train.ranks.members",
    "hpcdl.train.strategies.pipeline_calls": "hpcdl.train.layouts.pipeline.calls",
    "hpcdl.train.strategies.pipeline_sharded": "hpcdl.train.layouts.pipeline.sharded",
    "hpcdl.train.strategies.pipeline_state": "hpcdl.train.layouts.pipeline.state",
    "hpcdl.train.strategies.sharded.blocks": "hpcdl.train.layouts.sharded_model.blocks",
    "hpcdl.train.strategies.sharded.building": "hpcdl.train.layouts.sharded_model.building",
    "hpcdl.train.strategies.sharded.casts": "hpcdl.train.layouts.sharded_model.casts",
    "hpcdl.train.strategies.sharded.exact_update": "hpcdl.train.layouts.sharded_model.exact_update",
    "hpcdl.train.strategies.sharded.module": "hpcdl.train.layouts.sharded_model.module",
    "hpcdl.train.strategies.sharded.narrow": "hpcdl.train.layouts.sharded_model.narrow",
    "hpcdl.train.strategies.sharded.overlap": "hpcdl.train.layouts.sharded_model.overlap",
    "hpcdl.train.strategies.sharded.quantised": "hpcdl.train.layouts.sharded_model.quantised",
    "hpcdl.train.strategies.sharded.shards": "hpcdl.train.layouts.sharded_model.shards",
}
