"""Local SGD, and the base classes of modes in which ranks train independently and average periodically."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from zlib import crc32

import torch
from torch import Tensor, nn

from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.compress.guards import LocalStepGuard, guard_updates
from hpcdl.compress.updates import Compress, UpdateCompression
from hpcdl.compress.wire import Wire
from hpcdl.sgd.models import check_shards, shards_state, whole_tensors_of
from hpcdl.torch.checkpoint.attached import declare_per_rank
from hpcdl.torch.grouped import grouped_allreduce
from hpcdl.torch.local_shards import local, require_same_parts, reshard
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.versions import VERSION, version_of

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.comm.start_and_wait import Waitable


def tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers by name; for a DTensor, this rank's shard."""
    return {name: local(tensor) for name, tensor in whole_tensors_of(model).items()}


def is_averaged(tensor: Tensor) -> bool:
    """Return whether a tensor is a trainable parameter or a floating-point buffer, such as running statistics."""
    return tensor.requires_grad if isinstance(tensor, nn.Parameter) else tensor.is_floating_point()


def parameters_in(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that are parameters, without the buffers."""
    return {name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)}


def difference(minuend: Tensor, subtrahend: Tensor) -> Tensor:
    """Return one - other, in at least float32."""
    return minuend.detach().to(torch.promote_types(minuend.dtype, torch.float32)) - subtrahend


class Averaging:
    """Averages a model over the ranks every `every` steps. Call `step()` after each `optimizer.step()`.

    All ranks start from rank 0's parameters and buffers, and must take the same number of steps. The average covers the
    parameters that require gradients, or did at an earlier average, and the floating-point buffers (running
    statistics). Other buffers and the optimiser's state stay local to each rank. Layers may be unfrozen, frozen,
    replaced or converted during training, provided that all ranks do so after the same step.

    A model may be sharded, as by `fully_shard`. Then `comm` must connect the ranks that hold the same shards. Shards
    are averaged and compressed separately, and `state_dict()` differs between ranks.

    Raises ValueError on all ranks for an invalid argument, and MismatchError on all ranks if their models, arguments or
    step counts differ.
    """

    def __init__(
        self, model: nn.Module, comm: MPI.Intracomm | None, *, every: int, algorithm: str = "auto", **settings: Any
    ) -> None:
        from hpcdl.comm.channel import channel

        self._channel = channel(comm)
        self.model, self.comm, self.every, self.algorithm = model, comm, every, algorithm
        self.rank, self.size = self._channel.rank, self._channel.size
        self.steps = 0
        with raise_on_all_ranks(self._channel.wire, ValueError):
            if type(every) is not int or every < 1:
                raise ValueError(f"every must be a positive number of steps, got {every!r}")
            self._check_arguments()
        algorithm_name = "a function" if callable(algorithm) else algorithm  # a function may not pickle
        require_equal(self._channel.wire, type(self).__name__, settings | {"every": every, "algorithm": algorithm_name})
        require_same_parts(self._channel.wire, whole_tensors_of(model).items())
        self._broadcast_initial_model()
        declare_per_rank(model)
        self._averaged_names: set[str] = set()
        """The tensors that were ever averaged. One that is frozen later may have diverged, and so stays included."""
        self._check_ranks_agree("begin")

    def _broadcast_initial_model(self) -> None:
        """Give all ranks the model of rank 0."""
        broadcast_parameters(self.model, self.comm)

    def _check_arguments(self) -> None:
        """A hook in which a subclass raises ValueError for its invalid arguments."""

    def _averaged_tensors(self) -> tuple[dict[str, Tensor], int]:
        """Return the current model's averaged tensors by name, and a digest of their names, dtypes and shapes."""
        all_tensors = tensors_of(self.model)
        self._averaged_names.update(name for name, tensor in all_tensors.items() if is_averaged(tensor))
        tensors = {name: tensor for name, tensor in all_tensors.items() if name in self._averaged_names}
        layout = [(name, tensor.dtype, tensor.shape, tensor.device.type) for name, tensor in tensors.items()]
        return tensors, crc32(repr(layout).encode())

    def never_averaged(self) -> set[str]:
        """Return every name of the parameters that have always been frozen, and so are the same on all ranks."""
        averaged_ids = {id(tensor) for tensor in self._averaged_tensors()[0].values()}
        parameters = self.model.named_parameters(remove_duplicate=False)
        return {name for name, parameter in parameters if id(local(parameter)) not in averaged_ids}

    def _check_ranks_agree(self, action: str) -> dict[str, Tensor]:
        """Run the check on the action, the step count and the model's layout, and return the averaged tensors."""
        from hpcdl.comm.agreement import agree
        from hpcdl.runtime.plan import finish

        tensors, digest = self._averaged_tensors()
        call = f"{type(self).__name__}: {action} after {self.steps} steps, of {len(tensors)} tensors"
        finish(agree(self._channel, f"{call} (names, types and shapes: {digest:08x})"), self._wait)
        return tensors

    def _wait(self, request: Waitable) -> None:
        """Block until the check's request completes. A subclass may do other work meanwhile."""
        from hpcdl.comm.progress import wait

        wait(request)

    def step(self) -> bool:
        """Count an optimiser step, and average if that is due. Return whether it was. All ranks must call it."""
        self.steps += 1
        due = self.steps % self.every == 0
        if due:
            self.average()
        return due

    def average(self) -> None:
        """Average the ranks' models now (a collective call)."""
        self.settle()

    def _apply_consensus(self, tensors: dict[str, Tensor]) -> None:
        """Overwrite the tensors with the consensus model, by default the ranks' mean (a collective call)."""
        grouped_allreduce(list(tensors.values()), self.comm, op="mean", algorithm=self.algorithm)

    def settle(self) -> None:
        """Permanently replace every rank's model by the consensus model, such as the mean (a collective call)."""
        self._apply_consensus(self._check_ranks_agree("settle"))

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily replace every rank's model by the consensus model, to evaluate or save it.

        That is the mean of the ranks' models, or the centre for ElasticAveraging. Entering the context is a collective
        call; leaving it restores this rank's model.
        """
        tensors = self._check_ranks_agree("consensus")
        unsharded = whole_tensors_of(self.model)
        saved = [(unsharded[name], tensor.detach().clone()) for name, tensor in tensors.items()]
        self._apply_consensus(tensors)
        try:
            yield
        finally:
            reshard(self.model)
            with torch.no_grad():
                for tensor, local_values in saved:
                    local(tensor).copy_(local_values)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's averaging state, for a checkpoint."""
        return {"version": VERSION, "steps": self.steps} | shards_state(self.model)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format."""
        version_of(state, f"the state of {type(self).__name__}")
        check_shards(state, self.model)
        self.steps = state["steps"]


class CompressedAveraging(Averaging):
    """Averaging that can compress the parameter updates. Buffers and `settle()` are never compressed.

    - `compress`: a method of `hpcdl.compress`, its name, or an `UpdateCompression`.
    - `wire_dtype`: torch.bfloat16 or torch.float16.
    """

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Intracomm | None,
        *,
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
        **settings: Any,
    ) -> None:
        from hpcdl.comm.channel import channel

        with raise_on_all_ranks(channel(comm).wire, ValueError):
            self.compression = UpdateCompression.of(compress, wire_dtype, settings.get("algorithm"))
        self._wire: Wire | None = None
        super().__init__(model, comm, compression=self.compression and self.compression.settings(), **settings)

    def _compressed_mean(self, updates: dict[str, Tensor]) -> None:
        """Replace the updates by the mean of all ranks' compressed updates (a collective call)."""
        assert self.compression is not None
        if self._wire is None or self._wire.algorithm != self.algorithm:
            self._wire = Wire(self._channel.other("updates"), self.algorithm)
        self.compression.mean(updates, self._wire)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's averaging state, for a checkpoint. With compression it differs between ranks."""
        return super().state_dict() | self.own_state_dict()

    def own_state_dict(self) -> dict[str, Any]:
        """Return the part of `state_dict()` that differs between ranks."""
        return {"compression": self.compression.state_dict()} if self.compression else {}

    def shared_state_dict(self) -> dict[str, Any]:
        """Return a state from which any number of ranks can resume without losing an update (a collective call).

        Save it together with the model of `consensus()`.
        """
        mean = {"compression": self.compression.mean_state_dict(self.comm)} if self.compression else {}
        return self.state_dict() | mean

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format or another compression."""
        super().load_state_dict(state)
        if state.get("compression") is not None:
            if self.compression is None:  # the residuals would be lost
                raise ValueError("the state is of a run with compression: pass the same compress and wire_dtype")
            self.compression.load_state_dict(state["compression"])


class LocalSGD(CompressedAveraging):
    """Local SGD: every `every` steps, all ranks continue from the mean of their parameters.

    It communicates once where synchronous SGD does so `every` times. With `every=1`, plain SGD and equal batch sizes it
    equals synchronous SGD up to rounding. Momentum stays local to each rank. See `Averaging` for what is averaged, and
    Stich 2018, Local SGD Converges Fast and Communicates Little, arXiv 1805.09767, algorithm 1.

    With `compress` or `wire_dtype`, each rank sends its change since the last average, with error feedback, and all
    continue from the last average plus the mean of the compressed changes (Basu et al. 2019, Qsparse-local-SGD).
    """

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Intracomm | None = None,
        *,
        every: int = 8,
        algorithm: str = "auto",
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__(model, comm, every=every, algorithm=algorithm, compress=compress, wire_dtype=wire_dtype)
        self._guard = guard_updates(LocalStepGuard, self.compression, model)
        self._save_start(self._averaged_tensors()[0])

    def _save_start(self, tensors: dict[str, Tensor]) -> None:
        """With compression, copy the parameters: they are equal on all ranks, and the next updates start from them."""
        self._known_parameters = parameters_in(tensors) if self.compression else {}
        self._start = {name: parameter.detach().clone() for name, parameter in self._known_parameters.items()}

    @torch.no_grad()
    def average(self) -> None:
        """Average the ranks' models now (a collective call). A new layer's first average is not compressed."""
        if self.compression is None:
            self.settle()
            return
        if self._guard:
            self._guard.before_compressing()
        tensors = self._check_ranks_agree("average")
        starts = {
            name: self._start[name].to(tensor)
            for name, tensor in tensors.items()
            if name in self._start and self._known_parameters.get(name, tensor) is tensor
        }
        updates = {name: difference(tensors[name], start) for name, start in starts.items()}
        self._compressed_mean(updates)
        for name, update in updates.items():
            tensors[name].copy_(update.add_(starts[name]))
        if rest := {name: tensor for name, tensor in tensors.items() if name not in updates}:
            self._apply_consensus(rest)
        self._save_start(tensors)

    def settle(self) -> None:
        """Give all ranks the exact mean of their models (a collective call). Residuals stay for later averages."""
        super().settle()
        self._save_start(self._averaged_tensors()[0])
        if self._guard:
            self._guard.problem = None

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, for a checkpoint. With compression it includes the last average."""
        return super().state_dict() | ({"start": dict(self._start)} if self.compression else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format or another compression."""
        super().load_state_dict(state)
        self._start = {name: start.clone() for name, start in state.get("start", {}).items()}
        self._averaged_names.update(self._start)
