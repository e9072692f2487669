"""Streaming DiLoCo for a user's training loop: fragments of the model are exchanged in the background."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.compress.guards import LocalStepGuard, guard_updates
from hpcdl.compress.updates import UpdateCompression
from hpcdl.sgd.averaging.base import Averaging, tensors_of
from hpcdl.sgd.diloco import defaults
from hpcdl.sgd.diloco.fragments import Fragments
from hpcdl.sgd.diloco.outer import OuterOptimizer, host_copy, outer_dtype
from hpcdl.sgd.models import check_shards, whole_tensors_of
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.objects import check_consistent
from hpcdl.torch.versions import version_of

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.compress.updates import Compress


@dataclass
class Exchange:
    """A fragment that was sent after `step` and is not merged yet. `sent` holds this rank's values as sent."""

    step: int
    sent: dict[str, Tensor]
    future: Future[None] | None = None


class DiLoCo(Averaging):
    """Local SGD with an outer Nesterov step, whose exchanges overlap the next steps. Call `step()` after each step.

    The model is split into `fragments` of whole tensors, which are sent in turn, each once in `every` steps. With the
    outer parameters W and a rank's local parameters w, a background thread computes for a fragment

        D = mean over the ranks of (W - w),    u <- outer_momentum u + D,    W <- W - outer_lr (D + outer_momentum u)

    `delay` steps later, each rank continues from W plus its unsent changes: the steps that it has taken in the
    meantime, and the compression error.

    - `fragments`, `delay`: at most `every`. By default up to 3 fragments, each merged when the next is sent.
    - `mixing`: continue from `mixing * w + (1 - mixing) * W` instead, as Streaming DiLoCo does, and keep the
      compression error in a residual, as SparseLoCo does.
    - `compress`, `wire_dtype`: how W - w is sent, with error feedback; as for `LocalSGD`. Beside an outer momentum
      DGC keeps none.

    Buffers, and parameters that were frozen or replaced during training, get a plain mean if they have changed. The
    outer state is kept in host memory, in at least float32. The result does not depend on how long an exchange takes.
    Call `settle()` at the end of training. See `Averaging` for what is averaged, and for the errors. Based on DiLoCo,
    arXiv 2311.08105, Streaming DiLoCo, 2501.18512, and SparseLoCo, 2508.15706.
    """

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Intracomm | None = None,
        *,
        every: int = defaults.EVERY,
        fragments: int | None = None,
        delay: int | None = None,
        outer_lr: float = defaults.OUTER_LR,
        outer_momentum: float = defaults.OUTER_MOMENTUM,
        mixing: float | None = None,
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
        algorithm: str = "auto",
    ) -> None:
        from hpcdl.comm.errors import raise_on_all_ranks
        from hpcdl.sgd.diloco.background import background_of

        self._background = background_of(comm)
        self._background.drain()
        background_comm = self._background.comm
        with raise_on_all_ranks(background_comm, ValueError):
            _check_options(every, fragments, delay, outer_lr, outer_momentum, mixing)
            self.compression = UpdateCompression.of(compress, wire_dtype, algorithm)
        if self.compression and outer_momentum:
            self.compression.keeps_momentum = False
        self._guard = guard_updates(LocalStepGuard, self.compression, model)
        self.fragments, self.delay = defaults.fragments_and_delay(every, fragments, delay)
        self.outer_lr, self.outer_momentum, self.mixing = outer_lr, outer_momentum, mixing
        self._fragments = Fragments(self.fragments, every)
        self._outer = OuterOptimizer(background_comm, outer_lr, outer_momentum, self.compression)
        self._exchanges: deque[Exchange] = deque()
        self._fingerprints: dict[str, tuple[nn.Parameter | None, torch.Size, torch.dtype]] = {}
        """The tensors for which the outer state is kept. A buffer may be replaced, a parameter may not."""
        self._consensus: tuple[list[int], dict[str, Tensor]] | None = None
        """The checksums of this rank's tensors, and their consensus; kept until the next step."""
        self._is_in_consensus = False
        settings: dict[str, Any] = {"fragments": self.fragments, "delay": self.delay, "mixing": mixing}
        settings |= {"outer_lr": outer_lr, "outer_momentum": outer_momentum}
        settings["compression"] = self.compression.settings() if self.compression else None
        # Run the check on the thread's communicator, so that it detects a rank that settles while another sends.
        super().__init__(model, background_comm, every=every, algorithm=algorithm, **settings)
        self.comm = comm
        # This raises now if the algorithm does not support the number of ranks.
        hpcdl.allreduce(np.zeros(1), background_comm, algorithm=algorithm)
        with _outside_autograd():
            self._outer.values = {name: host_copy(tensor) for name, tensor in self._track_tensors().items()}

    def _broadcast_initial_model(self) -> None:
        """Broadcast rank 0's model only if the ranks' models differ."""
        if check_consistent(self.model, self.comm):
            super()._broadcast_initial_model()

    @property
    def outer_parameters(self) -> dict[str, Tensor]:
        """The outer parameters and buffers by name, the same bits on all ranks. Waits for pending exchanges."""
        self.wait()
        return dict(self._outer.values)

    def begin_epoch(self, epoch: int) -> None:
        """Notify the compression method of the start of an epoch, counted from 0."""
        if self.compression and self._exchanges:  # pending exchanges must keep the old epoch
            self._background.submit(partial(self.compression.begin_epoch, epoch))
        elif self.compression:
            self._background.drain()
            self.compression.begin_epoch(epoch)

    # ---- steps -------------------------------------------------------------------------------------------------------

    def step(self) -> bool:
        """Count an optimiser step, and merge and send the fragments that are due. Return whether any was merged."""
        self.steps += 1
        self._consensus = None
        has_merged = self._merge_due()
        if (fragment := self._fragments.fragment_after(self.steps)) is not None:
            with _outside_autograd():
                self._send_fragment(fragment)
        return self._merge_due() or has_merged

    def _send_fragment(self, fragment: int) -> None:
        """Copy a fragment's tensors to the host and start their exchange, in the background unless `delay` is 0."""
        if self._guard:
            self._guard.before_compressing()
        self._drop_replaced()
        tensors = self._track_tensors()
        digest = self._averaged_tensors()[1]
        members = {name: tensor for name, tensor in tensors.items() if self._fragments.numbers[name] == fragment}
        parameters = {name: tensor for name, tensor in members.items() if isinstance(tensor, nn.Parameter)}
        trained = {
            name: tensor.dtype
            for name, tensor in parameters.items()
            if tensor.requires_grad and name in self._outer.values
        }
        call = f"{type(self).__name__}: fragment {fragment} after {self.steps} steps, with {len(trained)} trained of "
        call += f"{len(tensors)} tensors (names, types and shapes: {digest:08x})"
        exchange = Exchange(self.steps, {name: host_copy(tensor) for name, tensor in members.items()})
        previous = self._exchanges[-1].future if self._exchanges else None
        task = partial(self._run_exchange, call, exchange.sent, trained, previous)
        if self.delay:
            exchange.future = self._background.submit(task)
        else:
            self._background.drain()
            task()
        self._exchanges.append(exchange)

    def _run_exchange(
        self, call: str, sent: dict[str, Tensor], trained: dict[str, torch.dtype], previous: Future[None] | None
    ) -> None:
        """Update a fragment's outer values, which nothing else accesses meanwhile. Remove constants from `sent`.

        `call` describes the exchange for the check, and `trained` has the dtype of each trained parameter.
        """
        from hpcdl.comm.agreement import agree
        from hpcdl.runtime.plan import finish

        if previous is not None:
            previous.result()  # after its error, other ranks may not take part
        finish(agree(self._channel, call))
        parameters = {name: sent[name] for name in trained}
        self._outer.step(parameters, trained, self.algorithm)
        if self.mixing is None:  # keep the error in the model, or the rank would relearn it and send it twice
            self._outer.take_back_residuals(parameters)
        untrained = {name: tensor for name, tensor in sent.items() if name not in trained}
        for name in untrained.keys() - self._outer.average(untrained, self.algorithm):
            del sent[name]

    def _merge_due(self) -> bool:
        """Wait for and merge the exchanges that are `delay` steps old. Return whether there were any."""
        has_merged = False
        while self._exchanges and self._exchanges[0].step + self.delay <= self.steps:
            self._wait_for(self._exchanges[0])
            self._drop_replaced()
            self._merge(self._exchanges.popleft(), tensors_of(self.model))
            has_merged = True
        return has_merged

    def _merge(self, exchange: Exchange, tensors: Mapping[str, Tensor]) -> None:
        """Apply a finished exchange to the model: the new outer values plus the local changes since, or `mixing`."""
        for name, sent in exchange.sent.items():
            tensor = tensors[name]
            with torch.inference_mode(tensor.is_inference()), torch.no_grad():
                value = tensor.detach().to(sent.dtype)
                outer_value = self._outer.values[name].to(tensor.device)
                if not isinstance(tensor, nn.Parameter):
                    value = _merged_buffer(value, sent.to(tensor.device), outer_value)
                elif self.mixing is None:
                    value.sub_(sent.to(tensor.device)).add_(outer_value)
                else:
                    value.lerp_(outer_value, 1 - self.mixing)
                tensor.detach().copy_(value)

    def _wait_for(self, exchange: Exchange) -> None:
        """Wait for an exchange, and raise its exception if it failed."""
        if exchange.future is not None:
            self._background.wait(exchange.future)
            exchange.future.result()

    def wait(self) -> None:
        """Wait until the pending exchanges have completed. Their results are still merged only when they are due."""
        self._background.drain()
        for exchange in self._exchanges:
            self._wait_for(exchange)

    # ---- a model that changes ----------------------------------------------------------------------------------------

    def _track_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are averaged, after giving each new one a fragment."""
        tensors = self._averaged_tensors()[0]
        self._fingerprints = {name: _fingerprint(tensor) for name, tensor in tensors.items()}
        whole = whole_tensors_of(self.model)  # all shards of a tensor must be due after the same step
        self._fragments.assign({name: whole[name] for name in tensors})
        return tensors

    def _drop_replaced(self) -> None:
        """Discard the outer state of tensors that were removed, replaced or converted."""
        current = {name: _fingerprint(tensor) for name, tensor in tensors_of(self.model).items()}
        for name, known in list(self._fingerprints.items()):
            if name not in current or current[name][0] is not known[0] or current[name][1:] != known[1:]:
                self.wait()
                self._outer.reset(name)
                del self._fingerprints[name]
                for table in (self._outer.values, *(exchange.sent for exchange in self._exchanges)):
                    table.pop(name, None)

    # ---- the consensus -----------------------------------------------------------------------------------------------

    def _check_ranks_agree(self, action: str) -> dict[str, Tensor]:
        """Finish the pending exchanges, then run the check."""
        self.wait()
        self._drop_replaced()
        return super()._check_ranks_agree(action)

    def _apply_consensus(self, tensors: dict[str, Tensor]) -> None:
        """Set the tensors to the ranks' mean, including pending exchanges and residuals (a collective call)."""
        # The mean sends the whole model, so it is cached: an evaluation and a checkpoint often follow one step.
        checksums = read([checksum(tensor) for tensor in tensors.values()])
        is_stale = self._consensus is None or self._consensus[0] != checksums or [*self._consensus[1]] != [*tensors]
        if hpcdl.allreduce(np.array([is_stale]), self.comm)[0]:
            if not self._is_in_consensus:
                for exchange in self._exchanges:
                    self._merge(exchange, tensors)
                for name, tensor in tensors.items():
                    if (residual := self._outer.residual(name)) is not None:
                        tensor.detach().sub_(residual.to(tensor.device))
            super()._apply_consensus(tensors)
            self._consensus = checksums, {name: host_copy(tensor) for name, tensor in tensors.items()}
            return
        assert self._consensus is not None
        for name, tensor in tensors.items():
            with torch.inference_mode(tensor.is_inference()):
                tensor.detach().copy_(self._consensus[1][name])

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily replace the model by the ranks' mean, including pending exchanges and unsent residuals.

        Entering the context is a collective call, which sends the whole model uncompressed. Training is not affected.
        """
        was_inside = self._is_in_consensus
        with super().consensus():
            self._is_in_consensus = True
            try:
                yield
            finally:
                self._is_in_consensus = was_inside

    def settle(self) -> None:
        """Permanently replace the model by the consensus (a collective call). No exchange or residual remains."""
        super().settle()
        self._clear_pending()
        if self._guard:
            self._guard.problem = None

    def _clear_pending(self) -> None:
        """Discard the pending exchanges, the cached consensus and the residuals."""
        self._exchanges.clear()
        self._consensus = None
        if self.compression:
            self.compression.residuals.clear()

    # ---- checkpoints -------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Wait for pending exchanges, and return the state to save with the current model.

        Outside `consensus()`, the entry "own" holds this rank's local state, and a run resumes bit for bit. Inside,
        there is no such entry, and any number of ranks can resume from the state and the consensus model.
        """
        self.wait()
        self._drop_replaced()
        outer = self._outer
        state: dict[str, Any] = super().state_dict() | {"every": self.every, "fragments": self.fragments}
        state |= {"numbers": dict(self._fragments.numbers), "velocities": _copies(outer.velocities)}
        state["outer"] = _copies(dict(sorted(outer.values.items())))
        state["parameters"] = [name for name in state["outer"] if self._fingerprints[name][0] is not None]
        if not self._is_in_consensus:
            exchanges = [{"step": exchange.step, "sent": _copies(exchange.sent)} for exchange in self._exchanges]
            compression = self.compression.state_dict() if self.compression else None
            state["own"] = {"exchanges": exchanges, "compression": compression}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format, another model or other fragments."""
        version_of(state, "the state of DiLoCo")
        tensors = tensors_of(self.model)
        local_state = state.get("own")
        self._check_state(state, tensors)
        self.wait()
        self._clear_pending()
        super().load_state_dict(state)
        shapes = {name: tensor.shape for name, tensor in tensors.items()}
        matching_names = {name for name, tensor in state["outer"].items() if shapes.get(name) == tensor.shape}

        def to_outer(saved: Mapping[str, Tensor]) -> dict[str, Tensor]:
            return {
                name: host_copy(tensor).to(outer_dtype(tensors[name].dtype))
                for name, tensor in saved.items()
                if name in matching_names
            }

        with _outside_autograd():
            self._fragments.numbers = dict(state["numbers"])
            self._averaged_names.update(state["numbers"])
            self._fingerprints = {
                name: _fingerprint(tensor) for name, tensor in tensors.items() if name in matching_names
            }
            self._outer.values, self._outer.velocities = to_outer(state["outer"]), to_outer(state["velocities"])
            if local_state:
                self._exchanges.extend(
                    Exchange(exchange["step"], to_outer(exchange["sent"])) for exchange in local_state["exchanges"]
                )
            if local_state and self.compression and local_state["compression"]:
                self.compression.load_state_dict(local_state["compression"])

    def _check_state(self, state: dict[str, Any], tensors: Mapping[str, Tensor]) -> None:
        """Raise ValueError unless a saved state fits this model, these fragments and this compression."""
        if "outer" not in state:
            raise ValueError("the state is not DiLoCo's: it has no outer parameters")
        check_shards(state, self.model)
        for name in ("every", "fragments"):
            if state[name] != getattr(self, name):
                raise ValueError(f"the state is of DiLoCo with {name}={state[name]}, got {getattr(self, name)}")
        for name in state["parameters"]:
            saved = state["outer"][name].shape
            if name not in tensors or tensors[name].shape != saved:
                raise ValueError(f"the state is of another model, with a parameter {name} of shape {tuple(saved)}")
        unsent = state.get("own") and state["own"]["compression"]
        if unsent and not self.compression:
            raise ValueError("the state holds updates that compression has not sent yet: pass the same compress")
        if unsent and unsent["velocities"] and self.compression and not self.compression.keeps_momentum:
            raise ValueError(
                "the state is of a run in which DGC applied momentum, which it does not beside an outer momentum. To "
                "go on with both, set diloco.compression.keeps_momentum = True before you load it; to drop DGC's, "
                'call state["own"]["compression"]["velocities"].clear()'
            )


def _check_options(every: Any, fragments: Any, delay: Any, outer_lr: Any, outer_momentum: Any, mixing: Any) -> None:
    """Raise ValueError if an option of `DiLoCo` has a wrong type or is out of range."""
    if type(every) is not int or every < 1:
        raise ValueError(f"every must be a positive number of steps, got {every!r}")
    for name, value, least in (("fragments", fragments, 1), ("delay", delay, 0)):
        if value is not None and (type(value) is not int or not least <= value <= every):
            raise ValueError(f"{name} must be an integer from {least} to every ({every}), got {value!r}")
    if not (isinstance(outer_lr, Real) and 0 < float(outer_lr) < math.inf):
        raise ValueError(f"outer_lr must be a finite number above 0, got {outer_lr!r}")
    for name, value in (("outer_momentum", outer_momentum), ("mixing", 0 if mixing is None else mixing)):
        if not (isinstance(value, Real) and 0 <= float(value) < 1):
            raise ValueError(f"{name} must be at least 0 and below 1, got {value!r}")


def _merged_buffer(current: Tensor, sent: Tensor, mean: Tensor) -> Tensor:
    """Return the mean plus the change since `sent`; only the mean where that would make a variance negative."""
    moved = current - sent + mean
    takes_mean = current == sent  # also for an infinity
    if not current.is_complex():
        takes_mean |= (moved < 0) & (current >= 0) & (mean >= 0)
    return torch.where(takes_mean, mean, moved)


def _fingerprint(tensor: Tensor) -> tuple[nn.Parameter | None, torch.Size, torch.dtype]:
    """Return what must stay the same for a tensor's outer state to be valid. A buffer's identity may change."""
    parameter = tensor if isinstance(tensor, nn.Parameter) else None
    return parameter, tensor.shape, outer_dtype(tensor.dtype)


def _copies(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in tensors.items()}


@contextmanager
def _outside_autograd() -> Iterator[None]:
    """Create tensors that any thread may later modify in place: no gradients, and no inference mode."""
    with torch.inference_mode(False), torch.no_grad():
        yield
