"""Where the modules and names of earlier releases are today. All paths are below `hpcdl`."""

from hpcdl.compat import moved_strategies

PACKAGES = {
    "choosing": "tuning",
    "ranks": "comm",
    "run": "launch",
    "running": "runtime",
    "scale": "simulate",
    "seat": "launch.spawn",
    "train.classes": "compat.train_classes",
    "watching": "diagnostics",
}
"""Packages that have moved as a whole. Their modules have kept their names, unless MODULES has a row."""


def _moved_rows(old: str, new: str, names: str) -> dict[str, str]:
    """Return the rows of modules that have gone to another package under the same name."""
    return {f"{old}.{name}": f"{new}.{name}" for name in names.split()}


MODULES = {
    "choice": "tuning.choice",
    "execute": "runtime.plan",
    "ranks.verdict": "comm.errors",
    "run.carry": "launch.spawn.pickling",
    "run.definitions": "launch.spawn.definitions",
    "seat.groups": "launch.torch_patches",
    "seat.spawn": "launch.spawn.processes",
    "survive.training": "compat.train_classes.surviving",
    "compress.migrations": "compat.compress_states",
    "sgd.averaging.migrations": "compat.averaging_states",
    "torch.checkpoint.migrations": "compat.checkpoint_kinds",
    # collectives
    **_moved_rows("collectives", "collectives.algorithms", "binary_blocks by_node direct doubling halving ring tree"),
    **_moved_rows("collectives", "collectives.timing", "cost predict"),
    "collectives.clock": "collectives.timing.simulator",
    "collectives.entry": "collectives.algorithm_spec",
    "collectives.own": "collectives.custom",
    "collectives.play": "collectives.verifier",
    "collectives.timing.clock": "collectives.timing.simulator",
    "collectives.timing.wire": "collectives.timing.measured_link",
    "collectives.whole": "collectives.compose",
    # cli
    "cli.agreed": "cli.collective_errors",
    "cli.bench.compete": "cli.bench.host_cases",
    # comm
    "comm.backlog": "comm.flush",
    "comm.introduction": "comm.peer_info",
    "comm.jobs": "comm.background_jobs",
    "comm.meeting": "comm.start_and_wait",
    "comm.opening": "comm.setup",
    # compress
    "compress.foreign": "compress.torch_ddp",
    # diagnostics
    "diagnostics.ends": "diagnostics.job_abort",
    "diagnostics.survey": "diagnostics.stall_report",
    # launch
    **_moved_rows("launch", "launch.torchrun", "agent launcher logs nodes rendezvous supervisor tee"),
    # runtime
    **_moved_rows("runtime", "runtime.compile", "by_node in_memory messages pipeline radix relay rounds"),
    **_moved_rows("runtime", "runtime.compile", "script signature streamed"),
    **_moved_rows("runtime", "runtime.counts", "parts rooted uneven"),
    **_moved_rows("runtime", "runtime.device", "ipc ipc_lane kernels lanes nccl_launch nccl_order nccl_setup on_host"),
    **_moved_rows("runtime", "runtime.device", "routes turn"),
    **_moved_rows("runtime", "runtime.host", "rebalancing shared_arrays shortcut"),
    "runtime.ballot": "runtime.compile.straggler_votes",
    "runtime.compile.ballot": "runtime.compile.straggler_votes",
    "runtime.compile.places": "runtime.compile.buffer_layout",
    "runtime.counts.exchanged": "runtime.counts.two_step",
    "runtime.device_call": "runtime.device.call",
    "runtime.exchanged": "runtime.counts.two_step",
    "runtime.host.contests": "runtime.host.segment_trials",
    "runtime.places": "runtime.compile.buffer_layout",
    "runtime.proof.promise": "runtime.proof.expected_results",
    # sgd
    **_moved_rows("sgd", "sgd.averaging", "elastic gossip pairs"),
    **_moved_rows("sgd", "sgd.server", "roles serving shard worker"),
    "sgd.backup": "sgd.server.roles",
    "sgd.clients": "sgd.federated.clients",
    "sgd.downpour": "sgd.server.roles",
    "sgd.letters": "sgd.server.messages",
    "sgd.local": "sgd.averaging.base",
    "sgd.order": "sgd.server.scheduling",
    "sgd.pace": "sgd.delays",
    "sgd.pipeline": "torch.pipeline.stages",
    "sgd.remedies": "sgd.server.staleness",
    "sgd.replica_sum": "torch.pipeline.replica_sum",
    "sgd.server.order": "sgd.server.scheduling",
    "sgd.server.remedies": "sgd.server.staleness",
    "sgd.stage_link": "torch.pipeline.link",
    "sgd.stream": "sgd",
    # torch
    **_moved_rows("torch", "torch.checkpoint", "kinds states"),
    **_moved_rows("torch", "torch.ddp", "buckets hooks optimizer parallel reducer"),
    **_moved_rows("torch", "torch.exact", "audit sums"),
    **_moved_rows("torch", "torch.optim", "decay growth lars scaler schedules"),
    **_moved_rows("torch.sharded", "torch.sharded.drop_in", "access copies heap independence probe replicated view"),
    "torch.backend.direct": "torch.backend.dispatch",
    "torch.backend.moves": "torch.backend.gather_scatter",
    "torch.backend.named": "torch.backend.group_base",
    "torch.backend.posted": "torch.backend.p2p_work",
    "torch.checkpoint.fitting": "torch.checkpoint.compatibility",
    "torch.ddp.ahead": "torch.ddp.optimizer_overlap",
    "torch.ddp.changes": "torch.ddp.parameter_changes",
    "torch.ddp.culprit": "torch.optim.nonfinite_source",
    "torch.ddp.kept": "torch.ddp.user_gradients",
    "torch.ddp.passes": "torch.ddp.optimizer_reducer",
    "torch.ddp.points": "torch.ddp.extension_points",
    "torch.ddp.steps": "torch.ddp.step_hook",
    "torch.exact.among": "torch.exact.members",
    "torch.exact.reducer": "torch.ddp.exact",
    "torch.light": "torch.optim.fast_import",
    "torch.optim.culprit": "torch.optim.nonfinite_source",
    "torch.optim.light": "torch.optim.fast_import",
    "torch.recipe": "torch.optim.fast_import",
    "torch.seat": "launch.torch_patches",
    "torch.sharded.drop_in.incoming": "torch.sharded.drop_in.pending_parameters",
    "torch.sharded.incoming": "torch.sharded.drop_in.pending_parameters",
    "torch.sharded.table": "torch.sharded.embedding",
    # train
    **_moved_rows("train", "train.callbacks", "advice"),
    **_moved_rows("train", "train.checkpoint", "description state"),
    **_moved_rows("train", "compat.train_classes", "averaged exact overrides pipelined played served surviving"),
    **_moved_rows("train", "compat.train_classes", "synchronous trainer"),
    **_moved_rows("train", "train.config", "fields recipe values"),
    **_moved_rows("train", "train.data", "fingerprint"),
    **_moved_rows("train", "train.evaluation", "evaluate metrics"),
    **_moved_rows("train", "train.export", "output safetensors staging"),
    **_moved_rows("train", "train.migrations", "released"),
    **_moved_rows("train", "train.optim", "optimizers schedulers"),
    **_moved_rows("train", "train.ranks", "consistency group placement process_group randomness"),
    **_moved_rows("train", "train.task", "checks labels loss training_mode"),
    "train.helpers": "train.task.functions",
    "train.migrate_8368694": "train.migrations.from_8368694",
    "train.migrate_b8bc976": "train.migrations.from_b8bc976",
    "train.observed": "train.task.loss_calls",
    "train.options": "compat._train_options",
    "train.task_options": "train.task.options",
    **{old.removeprefix("hpcdl."): new.removeprefix("hpcdl.") for old, new in moved_strategies.MOVED.items()},
    # compat, as in release b33d3a6
    **{f"compat.cli_{name}": "compat.cli_flags" for name in ("bench", "draw", "explain", "selftest", "tune")},
    **{f"compat.sgd_{name}": "compat.sgd" for name in ("averaging", "federated", "federated_clients", "server")},
    **{f"compat.torch_optim_{name}": "compat.torch_optim" for name in ("growth", "light", "scaler")},
    "compat._values": "compat.cli_arguments",
    "compat.collectives_draw": "compat.collectives",
    "compat.running_plan": "compat.runtime_plan",
    "compat.torch": "compat.torch_optim",
    "compat.train_surviving": "compat.train_classes",
    "compat.train_trainer": "compat.train_classes",
}
"""Old import paths, and the modules that they give."""

ALL = "*"
NAMES = {
    "collectives.timing.cost": {"collectives.compose": "counts"},
    "comm.peer_info": {"comm.rdma": "RDMA_DEVICES"},
    "comm.reporter": {"comm.job_report": "RETRY_S STOPPED listen release_signal report_stopping"},
    "data": {
        "compat.data": "ImageSet load load_together",
        "tasks.images": "CLASSES FASHION Part hold_out read_csv read_folder",
    },
    "run": {"launch": ALL},
    "runtime.call": {"runtime.fast_paths": "QueuedWork barrier run start", "runtime.persistent": "plan plan_bound"},
    "runtime.device": {"runtime.device.by_mpi": ALL},
    "runtime.host": {"runtime.host.programs": ALL},
    "sgd": {"compat.sgd": "Stream"},
    "sgd.averaging": {"sgd.averaging.base": ALL},
    "sgd.federated": {"sgd.federated.rounds": ALL},
    "sgd.federated.clients": {"sgd.averaging.pairs": "matching"},
    "sgd.server": {"sgd.server.servers": ALL, "sgd.server.serving": ALL},
    "tasks.answers": {"tasks.messages": "EXAMPLE ROLES", "tasks.released": "answer_spans"},
    "torch.exact": {"torch.ddp.exact": "ExactReducer"},
    "torch.optim.growth": {"compat.torch_optim": "split"},
    "torch.optim.fast_import": {"compat.torch_optim": "lightened"},
    "torch.optim.scaler": {"compat.torch_optim": "Row"},
    "compat.train_classes.trainer": {"compat.train_classes": "apart diverged evaluate spread"},
    "train.task": {"train.task.definition": ALL},
    "train.config.recipe": {"train.config.recipe_options": ALL},
}
"""Names that a module used to have, by the module that has them now. Its `__getattr__` must call `old_name`."""

RENAMED = {
    "arrays.vector": {"Given": "UserArray"},
    "comm.agreement": {
        "answered": "wait_for_check",
        "highest": "max_over_ranks",
        "refused": "as_argument_error",
        "together": "call_on_all_ranks",
        "together_alike": "call_and_compare",
    },
    "comm.errors": {"together": "raise_on_all_ranks", "alike": "require_equal"},
    "comm.start_and_wait": {"ask": "start_check"},
    "diagnostics.record": {"CAME": "CHECKED"},
    "runtime.call": {"Asked": "CallRequest"},
    "runtime.plan": {"Ground": "Owner"},
}
"""Names that a module used to have, each with today's name there. Its `__getattr__` must call `old_name`."""
