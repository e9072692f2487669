"""Model parallelism: layers in stages on several ranks, one layer split among several."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from time import perf_counter
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, ParallelStyle, RowwiseParallel, parallelize_module

from hpcdl.arrays.device import HOST, Device, device_of
from hpcdl.compress.guards import UpdateGuard, guard_updates
from hpcdl.compress.updates import Compress, UpdateCompression
from hpcdl.torch.backend.group import ProcessGroupHpcdl
from hpcdl.torch.checkpoint.attached import declare_per_rank
from hpcdl.torch.ddp.buckets import MIB
from hpcdl.torch.meshes import group_mesh
from hpcdl.torch.pipeline.link import Link, Message, Packed, pack
from hpcdl.torch.pipeline.replica_sum import ReplicaSum
from hpcdl.torch.pipeline.replica_sum import local_part as local_part

SCHEDULES = ("gpipe", "1f1b")
ELEMENTWISE = (nn.ReLU, nn.GELU, nn.Tanh, nn.Sigmoid, nn.Dropout, nn.Identity)
"""Between two layers of which one is split by columns and the other by rows, each rank keeps its own part."""


class Pace(Protocol):
    """What makes a rank's passes last longer, such as `hpcdl.sgd.Pace`."""

    def wait(self, rank: int, step: int, began: float, share: float) -> None:
        """Sleep until the fraction `share` of the step has passed since `began`."""


class Mesh(NamedTuple):
    """Where a rank stands among replicas, stages, and the parts of split layers."""

    mesh: DeviceMesh
    replica: int
    stage: int
    part: int

    @property
    def shape(self) -> tuple[int, ...]:
        """How many there are of each."""
        return tuple(self.mesh.shape)


def mesh_of(stages: int, split: int = 1) -> Mesh:
    """Return the default process group's ranks as a mesh of replicas x stages x tensor-parallel ranks."""
    size = dist.get_world_size()
    if stages < 1 or split < 1 or size % (stages * split):
        raise ValueError(
            f"{size} ranks are not a multiple of {stages} stages x {split} parts of a layer: start a multiple of "
            f"{max(1, stages) * max(1, split)} ranks"
        )
    mesh = init_device_mesh(
        HOST.type, (size // (stages * split), stages, split), mesh_dim_names=("data", "stage", "part")
    )
    replica, stage, part = mesh.get_coordinate() or [0, 0, 0]
    return Mesh(mesh, replica, stage, part)


# ---- stages ------------------------------------------------------------------------------------------------------


def layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers of an nn.Sequential in order. Raise ValueError for any other model."""
    if isinstance(model, nn.Sequential):
        return list(model)
    raise ValueError(f"a {type(model).__name__} is not a sequence of layers: make it an nn.Sequential")


def shared(parts: Sequence[nn.Module]) -> set[Tensor]:
    """Return the parameters that these layers use in more than one place."""
    uses = Counter(each for layer in parts for _, each in layer.named_parameters(remove_duplicate=False))
    return {each for each, count in uses.items() if count > 1}


def cut(parts: Sequence[nn.Module], stages: int) -> list[nn.Sequential]:
    """Group consecutive layers into stages, so that the largest stage has as few parameters as possible.

    A layer without parameters stays with the previous one, and each stage has at least one layer with parameters.
    """
    units: list[list[nn.Module]] = [[]]
    for layer in parts:
        learns = any(True for _ in layer.parameters())
        if learns and any(True for each in units[-1] for _ in each.parameters()):
            units.append([])
        units[-1].append(layer)
    if not 1 <= stages <= len(units):
        raise ValueError(f"{len(units)} layers with parameters make 1 to {len(units)} stages, not {stages}")
    sizes = [sum(each.numel() for layer in unit for each in layer.parameters()) for unit in units]
    ends = _ends(sizes, stages)
    return [
        nn.Sequential(*(layer for unit in units[lo:hi] for layer in unit))
        for lo, hi in zip([0, *ends], ends, strict=False)
    ]


def _ends(sizes: Sequence[int], stages: int) -> list[int]:
    """Where each stage ends."""
    n = len(sizes)
    # Of the first `hi` units in so many stages: the largest, and where the stages end.
    best: dict[int, tuple[int, list[int]]] = {hi: (sum(sizes[:hi]), [hi]) for hi in range(1, n + 1)}
    for stage in range(2, stages + 1):
        best = {
            hi: min((max(best[lo][0], sum(sizes[lo:hi])), [*best[lo][1], hi]) for lo in range(stage - 1, hi))
            for hi in range(stage, n + 1)
        }
    return best[n][1]


# ---- split layers ------------------------------------------------------------------------------------------------


def split_plan(module: nn.Module, parts: int, tied: Collection[Tensor] = frozenset()) -> dict[str, ParallelStyle]:
    """How each linear layer of the sequences in a module is split among so many ranks, by name.

    Two with nothing but functions of single numbers between them are a pair: the first by columns, the second by rows,
    with one sum behind it (Shoeybi et al. 2019, Megatron-LM, arXiv 1909.08053, section 3). One without a partner is
    split by its outputs, as were the layers of AlexNet (Krizhevsky et al. 2012), or where these cannot be dealt out
    evenly by its inputs, and all ranks get its whole result. A layer with a tied parameter, shared within the module or
    named in `tied`, stays whole. ValueError: there is none to split, or one cannot be split evenly.
    """
    plan: dict[str, ParallelStyle] = {}
    unsplit = {*tied, *shared([module])}
    for prefix, part in module.named_modules():
        if isinstance(part, nn.Sequential):
            waiting: tuple[str, nn.Linear] | None = None
            for name, layer in part._modules.items():  # named_children leaves out a layer's second use
                path = f"{prefix}.{name}" if prefix else name
                if isinstance(layer, nn.Linear) and unsplit.isdisjoint(layer.parameters()):
                    if waiting is not None and waiting[1].out_features % parts == 0:
                        plan[waiting[0]], plan[path], waiting = ColwiseParallel(), RowwiseParallel(), None
                    else:
                        plan[path], waiting = _unpaired_style(path, layer, parts), (path, layer)
                elif not isinstance(layer, ELEMENTWISE):
                    waiting = None
    if not plan:
        raise ValueError(f"{module} has no linear layer to be split: use fewer stages, or do not split")
    return plan


def _unpaired_style(path: str, layer: nn.Linear, parts: int) -> ParallelStyle:
    if layer.out_features % parts == 0:
        return ColwiseParallel(output_layouts=Replicate())
    if layer.in_features % parts == 0:
        return RowwiseParallel(input_layouts=Replicate())
    raise ValueError(
        f"layer {path}, from {layer.in_features} to {layer.out_features} features, cannot be split evenly among "
        f"{parts} ranks: use a number that divides one of them"
    )


def split(module: nn.Module, mesh: DeviceMesh, tied: Collection[Tensor] = frozenset()) -> None:
    """Shard a module's linear layers among the ranks of a one-dimensional mesh, in place (tensor parallelism)."""
    plan = split_plan(module, mesh.size(), tied)
    device = _device(module)
    if not device.is_host and mesh.device_type != device.type:  # torch would move the layers to the mesh's device
        mesh = group_mesh(mesh.get_group(), device.type)
    with device.using_stream(device.current_stream()):
        parallelize_module(module, mesh, plan)


def _device(module: nn.Module) -> Device:
    return device_of(next(module.parameters(), None))


def is_split(tensor: Tensor) -> bool:
    """Return whether several ranks each have a different part of the tensor."""
    return isinstance(tensor, DTensor) and not tensor.placements[0].is_replicate()


# ---- training ----------------------------------------------------------------------------------------------------


class PassHooks:
    """Contexts around a stage's passes. What they leave in `note` goes to the micro-batch's next pass."""

    def forward(self, number: int, note: dict[str, Any]) -> AbstractContextManager[object]:
        """Enclose a micro-batch's forward pass, and on the last stage its loss."""
        return nullcontext()

    def backward(
        self, number: int, note: dict[str, Any], inputs: list[Tensor]
    ) -> AbstractContextManager[list[tuple[Tensor, Tensor]]]:
        """Enclose its backward pass to these inputs. Give further tensors to start from, each with its gradient."""
        return nullcontext([])


class _Overlap(PassHooks):
    def __init__(self, replicas: ReplicaSum | None, last: int) -> None:
        self._replicas, self._last = replicas, last

    @contextmanager
    def backward(self, number: int, note: dict[str, Any], inputs: list[Tensor]) -> Iterator[list[Any]]:
        with self._replicas.overlapping() if self._replicas and number == self._last else nullcontext():
            yield []


class Pipeline:
    """One rank's stage of a pipeline-parallel model. Together the stages train as the whole model would on one rank.

    Pass the whole `model`, the same on all ranks. This rank keeps only its stage, in `stage`, and moves it to `device`
    if that is given. A batch is split into `micro_batches`, which pass through the stages according to `schedule`:

    - "gpipe" runs all forward passes, then all backward passes (Huang et al. 2018, arXiv 1811.06965).
    - "1f1b" alternates them, which keeps fewer activations (PipeDream-Flush, Narayanan et al. 2020, arXiv 2006.09503).

    `loss(output, labels)` must return a sum, so that the gradients are those of the whole batch. They are also summed
    over replicas, and over the stages that share a parameter. Raises ValueError on all ranks for an invalid argument,
    or for a model that cannot be partitioned as requested.

    The sum over replicas uses buckets of up to `bucket_cap_mb` MiB, which with `overlap` start during the last
    micro-batch's backward pass. `compress` and `wire_dtype` apply to it, with error feedback (see `UpdateCompression`),
    except for sparse gradients and those of shared parameters. They require the backend "hpcdl".
    """

    def __init__(
        self,
        model: nn.Module,
        mesh: Mesh,
        *,
        loss: Any,
        micro_batches: int,
        schedule: str = "1f1b",
        pace: Pace | None = None,
        device: str | torch.device | None = None,
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
        bucket_cap_mb: float = 25.0,
        overlap: bool = False,
    ) -> None:
        replicas, stages, parts = mesh.shape
        if schedule not in SCHEDULES:
            raise ValueError(f"schedule must be one of {', '.join(SCHEDULES)}, got {schedule!r}")
        if not 0 < bucket_cap_mb < math.inf:
            raise ValueError(f"bucket_cap_mb must be a positive number, got {bucket_cap_mb}")
        if not isinstance(overlap, bool):
            raise ValueError(f"overlap must be True or False, got {overlap!r}")
        least = stages if schedule == "1f1b" else 1
        if micro_batches < least:
            raise ValueError(f"{schedule} on {stages} stages needs {least} micro-batches or more, not {micro_batches}")
        data = mesh.mesh.get_group("data")
        algorithm = data.algorithm("allreduce") if isinstance(data, ProcessGroupHpcdl) else None
        self.compression = UpdateCompression.of(compress, wire_dtype, algorithm)
        if self.compression and replicas == 1:
            raise ValueError(
                f"compress and wire_dtype apply to the sum over replicas, and {stages * parts} ranks are one replica: "
                "leave them out, or start a multiple of these ranks"
            )
        if self.compression and algorithm is None:
            raise ValueError('compress and wire_dtype require MPI: make the group by init_process_group("hpcdl")')
        self.loss_scale = 1.0
        """The factor by which the loss is scaled. Residuals are stored unscaled, since it may change."""
        self.mesh, self.micro_batches = mesh, micro_batches
        self._loss, self._schedule, self._pace, self._steps = loss, schedule, pace, 0
        self.computed_s = 0.0
        """The seconds that this rank has spent computing; it spent the rest of its steps waiting for others."""
        self.between: Callable[[range], Iterator[int]] = iter
        """Creates an iterator that is advanced whenever no message is in flight, so stages may synchronise or raise."""
        cuts = cut(layers(model), stages)
        tied = shared([model])
        _check_whole(model, cuts)
        for each in cuts if parts > 1 else ():  # so that all ranks refuse what one of them would have to
            split_plan(each, parts, tied)
        self.stage = cuts[mesh.stage]
        declare_per_rank(self.stage)
        self._guard = guard_updates(UpdateGuard, self.compression, self.stage)
        self.stage_of = [number for number, each in enumerate(cuts) for _ in each]
        """The stage of each layer."""
        parameters_by_stage = [set(each.parameters()) for each in cuts]
        names = {each: name for name, each in self.stage.named_parameters()}
        holders = {}
        for parameter in model.parameters():  # in one order on all stages, or their messages would cross
            if parameter in tied and parameter in names:
                holders[names[parameter]] = [
                    number for number, of_stage in enumerate(parameters_by_stage) if parameter in of_stage
                ]
        if device is not None:
            self.stage.to(device)
        self._tied: dict[Tensor, list[int]] = {
            self.stage.get_parameter(name): holding_stages for name, holding_stages in holders.items()
        }
        if parts > 1:
            split(self.stage, group_mesh(mesh.mesh.get_group("part"), HOST.type), self._tied)
        self.link = Link(mesh.mesh.get_group("stage"), torch.device(_device(self.stage).name))
        """The connection to the other stages of this replica."""
        across = [each for each, holding_stages in self._tied.items() if len(holding_stages) > 1]
        options: dict[str, Any] = {"bucket_bytes": int(bucket_cap_mb * MIB), "overlap": overlap}
        self._replicas = ReplicaSum(self.stage, data, across, self.compression, **options) if replicas > 1 else None

    @property
    def first(self) -> bool:
        """Whether this rank's stage gets the inputs."""
        return self.mesh.stage == 0

    @property
    def last(self) -> bool:
        """Whether this rank's stage gets the labels, and has the output."""
        return self.mesh.stage == self.mesh.shape[1] - 1

    def owns(self, parameter: Tensor) -> bool:
        """Return whether this rank's copy of a parameter is the canonical one, so that a replica counts it once."""
        first_holder = self._tied.get(parameter, [self.mesh.stage])[0]
        return first_holder == self.mesh.stage and (is_split(parameter) or self.mesh.part == 0)

    def step(self, inputs: Tensor, labels: Tensor) -> list[Tensor]:
        """Run forward and backward on this replica's batch. The last stage returns the micro-batches' losses.

        Gradients must be None or zero beforehand; afterwards they are summed over all replicas' batches. All ranks pass
        both arguments, but only the first stage uses `inputs`, and only the last uses `labels`.
        """
        count = self.micro_batches
        targets = labels.tensor_split(count) if self.last else ()
        pieces = inputs.tensor_split(count) if self.first else [None] * count
        return self.run(pieces, lambda number, output: self._loss(output, targets[number]))

    def run(
        self,
        inputs: Sequence[Any],
        loss: Callable[[int, Any], Tensor],
        within: Callable[[int], AbstractContextManager[Any]] = lambda number: nullcontext(),
    ) -> list[Tensor]:
        """Like `step`, but for any number of micro-batches, each of any shape and structure.

        All stages must pass the same number of `inputs`, which only the first one uses. The last one calls
        `loss(number, output)`. A micro-batch's forward pass and loss run in the context `within(number)`.
        """
        if self._replicas:
            self._replicas.begin(self.loss_scale)
        losses = self.passes(inputs, loss, within, _Overlap(self._replicas, len(inputs) - 1))
        self.sum_tied()
        if self._replicas:
            self._replicas.finish()
        return losses

    def passes(
        self,
        inputs: Sequence[Any],
        loss: Callable[[int, Any], Tensor],
        within: Callable[[int], AbstractContextManager[Any]],
        hooks: PassHooks,
    ) -> list[Tensor]:
        """Run the forward and backward passes of `run`, each inside these hooks, without reducing the gradients."""
        count = len(inputs)
        stage_index = self.mesh.stage
        warm_up_count = count if self._schedule == "gpipe" else min(count, self.mesh.shape[1] - stage_index - 1)
        pending: deque[tuple[int, list[Tensor], list[Tensor]]] = deque()  # what each forward pass got and gave
        losses: list[Tensor] = []
        # Before each forward pass, and before each backward pass if all stages run those without another between.
        points = self.between(range(count * (2 if self._schedule == "gpipe" else 1)))

        def forward(number: int, sending: Packed | None) -> Packed | None:
            next(points)
            got = Message((inputs[number], {}), []) if self.first else self.link.receive(stage_index - 1, sending)
            value, note = got.value
            with self._computing(1 / 3 / count), within(number), hooks.forward(number, note):
                output = self.stage(value)
                output = loss(number, output) if self.last else output
            packed = pack(output if self.last else (output, note))
            pending.append((number, got.differentiable, packed.differentiable))
            if self.last:
                losses.append(packed.tensors[0].detach())
            return None if self.last else packed

        def backward(sending: Packed | None) -> Packed | None:
            number, got, gave = pending.popleft()
            came: Any = (
                ([*map(torch.ones_like, gave)], {}) if self.last else self.link.receive(stage_index + 1, sending).value
            )
            gradients, note = came
            with self._computing(2 / 3 / count), hooks.backward(number, note, got) as more:
                if used := [pair for pair in (*zip(gave, gradients, strict=True), *more) if pair[1] is not None]:
                    torch.autograd.backward([each for each, _ in used], [gradient for _, gradient in used])
            return None if self.first else pack(([each.grad for each in got], note))

        for number in range(warm_up_count):
            if output := forward(number, None):
                self.link.send(stage_index + 1, output)
        gradient = None
        for number in range(warm_up_count, count):
            gradient = backward(forward(number, gradient))
        if gradient:
            self.link.send(stage_index - 1, gradient)
        for _ in range(warm_up_count):
            next(points, None)
            if gradient := backward(None):
                self.link.send(stage_index - 1, gradient)
        next(points, None)  # a replica without micro-batches has not begun them
        self._steps += 1
        return losses

    @torch.no_grad()
    def look(self, inputs: Tensor, labels: Tensor) -> Tensor | None:
        """Run the forward pass without gradients. Return the output on the last stage, and None on the others."""
        count, outputs = self.micro_batches, []
        for piece in inputs.tensor_split(count) if self.first else [None] * count:
            output = self.stage(piece if self.first else self.link.receive(self.mesh.stage - 1).value)
            if self.last:
                outputs.append(output)
            else:
                self.link.send(self.mesh.stage + 1, pack(output))
        if outputs and isinstance(outputs[0], tuple):
            return tuple(map(torch.cat, zip(*outputs, strict=True)))  # type: ignore[return-value]
        return torch.cat(outputs) if outputs else None

    @contextmanager
    def _computing(self, share: float) -> Iterator[None]:
        """Time a pass, which lasts at least this share of a step of the pace."""
        began = perf_counter()
        yield
        if self._pace:
            self._pace.wait(dist.get_rank(), self._steps, began, share)
        self.computed_s += perf_counter() - began

    @torch.no_grad()
    def sum_tied(self) -> None:
        """Sum each shared parameter's gradients on the first stage that has it, so that all get the same bits."""
        for each, (first, *others) in self._tied.items():
            if not others or not each.requires_grad:
                continue
            mine = None if each.grad is None else each.grad.to_dense()
            if first != self.mesh.stage:
                self.link.send(first, pack(mine))
                each.grad = self.link.receive(first).value
                continue
            for other in others:
                if (theirs := self.link.receive(other).value) is not None:
                    mine = theirs if mine is None else mine.add_(theirs)
            each.grad = mine
            for other in others:
                self.link.send(other, pack(mine))


def _check_whole(model: nn.Module, cuts: Sequence[nn.Module]) -> None:
    """Refuse a model that is more than its layers, or whose stages would each update their own running statistics."""
    name = type(model).__name__
    if type(model).forward is not nn.Sequential.forward:
        raise ValueError(f"{name} has a forward of its own, and a pipeline runs only its layers: make that a layer")
    if [*model.parameters(recurse=False)] or model._forward_hooks or model._forward_pre_hooks:
        raise ValueError(f"this {name} has parameters or hooks outside its layers: a pipeline runs only the layers")
    norms = Counter(each for stage in cuts for each in stage.modules() if getattr(each, "track_running_stats", False))
    if twice := [each for each, count in norms.items() if count > 1]:
        raise ValueError(f"{twice[0]} is used on several stages, which cannot share its statistics: use fewer stages")
