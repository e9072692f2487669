"""--mode pipeline --same-result: the bits of --same-result, on any number of stages and replicas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import watched
from hpcdl.torch.exact.staged import StageGradients
from hpcdl.torch.exact.sums import dense
from hpcdl.torch.pipeline.stages import PassHooks, shared
from hpcdl.torch.random_states import random_states, restore_random, seed_all
from hpcdl.torch.versions import VERSION
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.layouts.pipeline import calls
from hpcdl.train.layouts.pipeline.layout import PipelineLayout
from hpcdl.train.ranks.placement import sum_losses
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.sums.algorithm import algorithm_state, initial_allreduce
from hpcdl.train.sums.exact import exact_micro_batch
from hpcdl.train.sums.stages import StageSums


class ExactStageSums(StageSums):
    """A micro-batch is computed as by one process, and the gradients of all are summed as integers.

    Each carries from stage to stage what one process would have: the state of the random number generators, the
    memory layout of its tensors, and its gradients of tied weights so far.
    """

    def __init__(self, strategy: Strategy, layout: PipelineLayout) -> None:
        super().__init__(strategy, layout)
        strategy.micro_batch = size = exact_micro_batch(strategy)
        layout.micro_batches = -(-strategy.batch_size // (size * strategy.data_size))

    def _reduction_summary(self) -> str:
        return f"exact sums of micro-batches of {self.strategy.micro_batch}, "

    def start(self) -> None:
        """Create this stage's exact reduction, which must know the tied weights and the shared buffers."""
        stage = cast("nn.Sequential", self.strategy.module)
        names: dict[Tensor, str] = {parameter: name for name, parameter in self.strategy.model.named_parameters()}
        self.tied = {
            names[parameter]: parameter for parameter in shared([self.strategy.model]) if not parameter.is_meta
        }
        self._has_ties = bool(shared([self.strategy.model]))
        layer_stages = zip(self.strategy.model, self.layout.pipeline.stage_of, strict=True)  # type: ignore[call-overload]
        stages_by_buffer = Counter(
            buffer for buffer, _ in {(buffer, number) for layer, number in layer_stages for buffer in layer.buffers()}
        )
        self.layout.pipeline.link.keeps_strides = True
        self.layout.pipeline.stage = stage  # the same layers, in the module whose calls the sums may repeat
        replicas = self.layout.replicas_comm
        self._sum_algorithm = initial_allreduce(self.config, replicas)
        with raise_on_all_ranks(self.comm):
            passed_on = [parameter for parameter in self.tied.values() if not self.layout.pipeline.owns(parameter)]
            shared_buffers = [name for name, buffer in stage.named_buffers() if stages_by_buffer[buffer] > 1]
            self.exact = StageGradients(
                stage,
                replicas,
                self.comm,
                passed_on=passed_on,
                shared=shared_buffers,
                seed=self.strategy.config.seed,
                algorithm=self._sum_algorithm,
            )
        buffer_names = {buffer: name for name, buffer in self.strategy.model.named_buffers()}
        self._scaled_names = [names[parameter] for parameter in stage.parameters() if parameter.requires_grad]
        """The name in the whole model of each tensor that has a fixed-point scale here."""
        self._scaled_names += [buffer_names[buffer] for buffer in stage.buffers()]

    # ---- training ------------------------------------------------------------------------------------------------

    def _run_passes(self, batch: GlobalBatch) -> tuple[float, float]:
        exact = self.exact
        losses = list[Tensor]()
        for numbers in exact.attempts(len(batch.sizes), batch.own):
            losses = self._run_micro_batches(batch, numbers)
        self.layout.pipeline.sum_tied()
        return sum_losses(losses if exact.counted else []), exact.weight * (self.layout.mesh.replica == 0)

    def _run_micro_batches(self, batch: GlobalBatch, numbers: list[int]) -> list[Tensor]:
        """Run these micro-batches through the stages. The last one returns their weighted losses."""
        exact = self.exact
        scaler = self.strategy.learner.scaler
        losses = list[Tensor]()
        micro_batches = [batch.micro_batch(number) for number in numbers] if self.layout.pipeline.last else []

        def weighted(number: int, micro: MicroBatch, model: Any) -> tuple[Tensor, float]:
            seed_all(exact.seed_of(numbers[number]))
            return self.strategy.loss.weighted(model, micro, batch.samples)

        def loss(number: int, output: Any) -> Tensor:
            after_model = partial(restore_random, random_states(self.strategy.module), self.strategy.module)
            value, count = weighted(
                number, micro_batches[number], calls.proxy_returning(output, self.strategy.model, after_model)
            )
            exact.weigh(count)
            losses.append(value.detach())
            return scaler.scale(value) if scaler else value

        prepared: list[tuple[Any, Any]] = []
        for number, micro in enumerate(micro_batches):
            with self.strategy.learner.autocast():  # on a copy, as the loss may change its batch
                inputs = calls.capture_model_input(partial(weighted, number, deepcopy(micro)), self.strategy.model)
            prepared.append((inputs, random_states(self.strategy.module)))
        prepared = [entry or (None, None) for entry in self.layout.to_first_stage(prepared, len(numbers))]
        hooks = _CarryOverHooks(self, numbers, [states for _, states in prepared])
        self.layout.pipeline.passes([inputs for inputs, _ in prepared], loss, self._autocast, hooks)
        return losses

    @contextmanager
    def _autocast(self, number: int) -> Iterator[None]:
        with self.strategy.learner.autocast():
            # The uses of one cached cast would add their gradients in 16 bits, but only if they are on one stage.
            if self._has_ties and self.config.precision != "fp32":
                torch.set_autocast_cache_enabled(False)  # until autocast ends
            yield

    # ---- checkpoints ---------------------------------------------------------------------------------------------

    def settings(self) -> dict[str, Any]:
        """Return the micro-batch size, on which the bits depend."""
        return {"micro_batch": self.strategy.micro_batch}

    def state(self) -> State:
        """Return the fixed-point scales of the next step by name: of a tied weight, those of its first stage."""
        state = self.exact.state_dict()
        gathered = watched(self.comm).allgather(dict(zip(self._scaled_names, state["grids"], strict=True)))
        grids = {name: grid for rank_grids in reversed(gathered) for name, grid in rank_grids.items()}
        return State(
            {"version": VERSION, "steps": state["steps"], "grids": grids} | algorithm_state(self._sum_algorithm), {}
        )

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the fixed-point scales by name, so that any number of stages can resume."""
        grids = [replicated["grids"].get(name, 0) for name in self._scaled_names]
        self.exact.load_state_dict(replicated | {"grids": grids, "seconds": {}})


class _CarryOverHooks(PassHooks):
    """Carries a micro-batch's random state and the gradients of tied weights from stage to stage."""

    def __init__(self, sums: ExactStageSums, numbers: list[int], states: list[Any]) -> None:
        self._exact, self._tied = sums.exact, sums.tied
        self._stage, self._numbers, self._states = sums.strategy.module, numbers, states

    @contextmanager
    def forward(self, number: int, note: dict[str, Any]) -> Iterator[None]:
        with self._exact.forward(self._numbers[number]), self._continuing_random_state(number, note):
            yield

    @contextmanager
    def backward(self, number: int, note: dict[str, Any], inputs: list[Tensor]) -> Iterator[list[Any]]:
        """Enclose a backward pass: yield later stages' gradients of tied weights, and then pass on the new totals."""
        tied_gradients = note.setdefault("tied", {})
        input_gradients = dict[Tensor, Tensor]()
        for tensor in inputs:  # autograd would give `.grad` the layout of the input
            tensor.register_hook(partial(input_gradients.__setitem__, tensor))  # type: ignore[no-untyped-call]
        with self._exact.backward(self._numbers[number]), self._continuing_random_state(number, note):
            yield [(tensor, tied_gradients.pop(name)) for name, tensor in self._tied.items() if name in tied_gradients]
        while input_gradients:
            tensor, gradient = input_gradients.popitem()
            tensor.grad = gradient
        for name, tensor in self._tied.items():
            if tensor.grad is not None:
                tied_gradients[name], tensor.grad = dense(tensor.grad), None

    @contextmanager
    def _continuing_random_state(self, number: int, note: dict[str, Any]) -> Iterator[None]:
        """Continue the random numbers of the stage before, or else this stage's own."""
        restore_random(note.get("random") or self._states[number], self._stage)
        yield
        note["random"] = self._states[number] = random_states(self._stage)
