"""Names, arguments and flags of earlier releases, in terms of today's.

Nothing in hpcdl imports from here; `hpcdl/__init__.py` only calls `install`. A file of this package is named after the
module that it extends, with underscores for dots: `cli_bench.py` is imported right after `hpcdl.cli.bench`, and adds
the old spellings to it. So a program loads only the spellings of the modules that it uses.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

from hpcdl.compat import moved_strategies

MOVED = {
    **moved_strategies.MOVED,
    "hpcdl.choosing": "hpcdl.tuning",
    "hpcdl.choosing.choice": "hpcdl.tuning.choice",
    "hpcdl.choosing.model": "hpcdl.tuning.model",
    "hpcdl.choosing.table": "hpcdl.tuning.table",
    "hpcdl.choosing.units": "hpcdl.tuning.units",
    "hpcdl.ranks": "hpcdl.comm",
    "hpcdl.ranks.agreement": "hpcdl.comm.agreement",
    "hpcdl.ranks.channel": "hpcdl.comm.channel",
    "hpcdl.ranks.cores": "hpcdl.comm.cores",
    "hpcdl.ranks.cuda": "hpcdl.comm.cuda",
    "hpcdl.ranks.descriptors": "hpcdl.comm.descriptors",
    "hpcdl.ranks.exit_status": "hpcdl.comm.exit_status",
    "hpcdl.ranks.launch": "hpcdl.comm.launch",
    "hpcdl.ranks.meeting": "hpcdl.comm.meeting",
    "hpcdl.ranks.memory": "hpcdl.comm.memory",
    "hpcdl.ranks.nodes": "hpcdl.comm.nodes",
    "hpcdl.ranks.pending": "hpcdl.comm.pending",
    "hpcdl.ranks.verdict": "hpcdl.comm.errors",
    "hpcdl.ranks.workers": "hpcdl.comm.workers",
    "hpcdl.run.blocked": "hpcdl.launch.blocked",
    "hpcdl.run.carry": "hpcdl.launch.spawn.pickling",
    "hpcdl.run.children": "hpcdl.launch.children",
    "hpcdl.run.definitions": "hpcdl.launch.spawn.definitions",
    "hpcdl.run.ending": "hpcdl.launch.ending",
    "hpcdl.run.environment": "hpcdl.launch.environment",
    "hpcdl.run.launcher": "hpcdl.launch.launcher",
    "hpcdl.run.node": "hpcdl.launch.node",
    "hpcdl.run.options": "hpcdl.launch.options",
    "hpcdl.run.patching": "hpcdl.launch.patching",
    "hpcdl.run.script": "hpcdl.launch.script",
    "hpcdl.running": "hpcdl.runtime",
    "hpcdl.running.arguments": "hpcdl.runtime.arguments",
    "hpcdl.running.by_node": "hpcdl.runtime.by_node",
    "hpcdl.running.call": "hpcdl.runtime.call",
    "hpcdl.running.compiled": "hpcdl.runtime.compiled",
    "hpcdl.running.device": "hpcdl.runtime.device",
    "hpcdl.running.execution": "hpcdl.runtime.execution",
    "hpcdl.running.host": "hpcdl.runtime.host",
    "hpcdl.running.in_memory": "hpcdl.runtime.in_memory",
    "hpcdl.running.ipc": "hpcdl.runtime.ipc",
    "hpcdl.running.ipc_lane": "hpcdl.runtime.ipc_lane",
    "hpcdl.running.lanes": "hpcdl.runtime.lanes",
    "hpcdl.running.messages": "hpcdl.runtime.messages",
    "hpcdl.running.native": "hpcdl.runtime.native",
    "hpcdl.running.on_host": "hpcdl.runtime.on_host",
    "hpcdl.running.persistent": "hpcdl.runtime.persistent",
    "hpcdl.running.plan": "hpcdl.runtime.plan",
    "hpcdl.running.relay": "hpcdl.runtime.relay",
    "hpcdl.running.script": "hpcdl.runtime.script",
    "hpcdl.running.shared_arrays": "hpcdl.runtime.shared_arrays",
    "hpcdl.running.shortcut": "hpcdl.runtime.shortcut",
    "hpcdl.running.signature": "hpcdl.runtime.signature",
    "hpcdl.running.turn": "hpcdl.runtime.turn",
    "hpcdl.running.uneven": "hpcdl.runtime.uneven",
    "hpcdl.scale": "hpcdl.simulate",
    "hpcdl.scale.architectures": "hpcdl.simulate.architectures",
    "hpcdl.scale.headline": "hpcdl.simulate.headline",
    "hpcdl.scale.layers": "hpcdl.simulate.layers",
    "hpcdl.scale.training": "hpcdl.simulate.training",
    "hpcdl.seat": "hpcdl.launch.spawn",
    "hpcdl.seat.departed": "hpcdl.launch.spawn.departed",
    "hpcdl.seat.fresh": "hpcdl.launch.spawn.fresh",
    "hpcdl.seat.groups": "hpcdl.launch.torch_patches",
    "hpcdl.seat.spawn": "hpcdl.launch.spawn.processes",
    "hpcdl.seat.worker": "hpcdl.launch.spawn.worker",
    "hpcdl.sgd.pipeline": "hpcdl.torch.pipeline.stages",
    "hpcdl.sgd.replica_sum": "hpcdl.torch.pipeline.replica_sum",
    "hpcdl.sgd.stage_link": "hpcdl.torch.pipeline.link",
    "hpcdl.train.advice": "hpcdl.train.callbacks.advice",
    "hpcdl.train.averaged": "hpcdl.train.classes.averaged",
    "hpcdl.train.checks": "hpcdl.train.task.checks",
    "hpcdl.train.consistency": "hpcdl.train.ranks.consistency",
    "hpcdl.train.description": "hpcdl.train.checkpoint.description",
    "hpcdl.train.evaluate": "hpcdl.train.evaluation.evaluate",
    "hpcdl.train.exact": "hpcdl.train.classes.exact",
    "hpcdl.train.fields": "hpcdl.train.config.fields",
    "hpcdl.train.fingerprint": "hpcdl.train.data.fingerprint",
    "hpcdl.train.group": "hpcdl.train.ranks.group",
    "hpcdl.train.helpers": "hpcdl.train.task.functions",
    "hpcdl.train.labels": "hpcdl.train.task.labels",
    "hpcdl.train.loss": "hpcdl.train.task.loss",
    "hpcdl.train.metrics": "hpcdl.train.evaluation.metrics",
    "hpcdl.train.migrate_8368694": "hpcdl.train.migrations.from_8368694",
    "hpcdl.train.migrate_b8bc976": "hpcdl.train.migrations.from_b8bc976",
    "hpcdl.train.observed": "hpcdl.train.task.cross_entropy",
    "hpcdl.train.optimizers": "hpcdl.train.optim.optimizers",
    "hpcdl.train.output": "hpcdl.train.export.output",
    "hpcdl.train.overrides": "hpcdl.train.classes.overrides",
    "hpcdl.train.pipelined": "hpcdl.train.classes.pipelined",
    "hpcdl.train.placement": "hpcdl.train.ranks.placement",
    "hpcdl.train.played": "hpcdl.train.classes.played",
    "hpcdl.train.process_group": "hpcdl.train.ranks.process_group",
    "hpcdl.train.randomness": "hpcdl.train.ranks.randomness",
    "hpcdl.train.recipe": "hpcdl.train.config.recipe",
    "hpcdl.train.released": "hpcdl.train.migrations.released",
    "hpcdl.train.safetensors": "hpcdl.train.export.safetensors",
    "hpcdl.train.schedulers": "hpcdl.train.optim.schedulers",
    "hpcdl.train.served": "hpcdl.train.classes.served",
    "hpcdl.train.staging": "hpcdl.train.export.staging",
    "hpcdl.train.state": "hpcdl.train.checkpoint.state",
    "hpcdl.train.surviving": "hpcdl.train.classes.surviving",
    "hpcdl.train.synchronous": "hpcdl.train.classes.synchronous",
    "hpcdl.train.task_options": "hpcdl.train.task.options",
    "hpcdl.train.trainer": "hpcdl.train.classes.trainer",
    "hpcdl.train.training_mode": "hpcdl.train.task.training_mode",
    "hpcdl.train.values": "hpcdl.train.config.values",
    "hpcdl.watching": "hpcdl.diagnostics",
    "hpcdl.watching.addresses": "hpcdl.diagnostics.addresses",
    "hpcdl.watching.client": "hpcdl.diagnostics.client",
    "hpcdl.watching.counts": "hpcdl.diagnostics.counts",
    "hpcdl.watching.deadlock": "hpcdl.diagnostics.deadlock",
    "hpcdl.watching.ends": "hpcdl.diagnostics.ends",
    "hpcdl.watching.exits": "hpcdl.diagnostics.exits",
    "hpcdl.watching.record": "hpcdl.diagnostics.record",
    "hpcdl.watching.relay": "hpcdl.diagnostics.relay",
    "hpcdl.watching.server": "hpcdl.diagnostics.server",
    "hpcdl.watching.survey": "hpcdl.diagnostics.survey",
    "hpcdl.watching.trace": "hpcdl.diagnostics.trace",
    "hpcdl.watching.watch": "hpcdl.diagnostics.watch",
    "hpcdl.choice": "hpcdl.tuning.choice",
    "hpcdl.execute": "hpcdl.runtime.plan",
    "hpcdl.sgd.backup": "hpcdl.sgd.server.roles",
    "hpcdl.sgd.clients": "hpcdl.sgd.federated.clients",
    "hpcdl.sgd.downpour": "hpcdl.sgd.server.roles",
    "hpcdl.sgd.letters": "hpcdl.sgd.server.messages",
    "hpcdl.sgd.local": "hpcdl.sgd.averaging.base",
    **{f"hpcdl.sgd.{name}": f"hpcdl.sgd.averaging.{name}" for name in ("elastic", "gossip", "pairs")},
    **{
        f"hpcdl.sgd.{name}": f"hpcdl.sgd.server.{name}"
        for name in ("order", "remedies", "roles", "serving", "shard", "worker")
    },
    "hpcdl.sgd.stream": "hpcdl.sgd",
    "hpcdl.survive.training": "hpcdl.train.classes.surviving",
    "hpcdl.torch.recipe": "hpcdl.torch.optim.light",
    "hpcdl.torch.seat": "hpcdl.launch.torch_patches",
    "hpcdl.train.options": "hpcdl.compat._train_options",
    "hpcdl.torch.states": "hpcdl.torch.checkpoint.states",
    **{
        f"hpcdl.torch.{name}": f"hpcdl.torch.{package}.{name}"
        for package, names in (
            ("ddp", "buckets hooks optimizer parallel reducer"),
            ("exact", "audit sums"),
            ("optim", "decay growth lars light scaler schedules"),
        )
        for name in names.split()
    },
    **{
        f"hpcdl.collectives.{name}": f"hpcdl.collectives.algorithms.{name}"
        for name in ("binary_blocks", "by_node", "direct", "doubling", "halving", "ring", "tree")
    },
}
"""Old import paths, and the modules that they give."""

_FILES = {module.name for module in iter_modules(__path__) if not module.name.startswith("cli_")}


def _extension(name: str) -> str | None:
    """Return the module of this package that extends the named one, if there is one."""
    package, _, inside = name.partition(".")
    file = inside.replace(".", "_")
    return f"{__name__}.{file}" if package == "hpcdl" and file in _FILES else None


class _Moved:
    """The loader of an old import path."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])


class _Extending:
    """A module's own loader, which imports the module's extension after it."""

    def __init__(self, loader: Any, extension: str) -> None:
        self.loader, self.extension = loader, extension

    def exec_module(self, module: ModuleType) -> None:
        self.loader.exec_module(module)
        import_module(self.extension)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)


class _Finder:
    """Finds the modules that have moved or have an extension, and leaves all others to Python."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in MOVED:
            return ModuleSpec(name, _Moved())  # type: ignore[arg-type]
        if (extension := _extension(name)) and (spec := PathFinder.find_spec(name, path, target)):
            spec.loader = _Extending(spec.loader, extension)  # type: ignore[assignment]
            return spec
        return None


def install() -> None:
    """Make the old spellings available, in the modules that are loaded and in those that are imported later."""
    sys.meta_path.insert(0, _Finder())
    for extension in filter(None, map(_extension, list(sys.modules))):
        import_module(extension)
