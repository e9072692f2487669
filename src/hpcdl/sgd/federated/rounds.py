"""Federated averaging: clients train on their local data, and the model becomes their weighted mean."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpcdl.arrays.device import HOST
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.compress.guards import guarding_updates
from hpcdl.compress.updates import Compress, UpdateCompression
from hpcdl.errors import HpcdlError
from hpcdl.sgd.averaging.base import is_averaged, parameters_in, tensors_of
from hpcdl.sgd.delays import Pace
from hpcdl.sgd.federated.clients import Numbers, asked, assign_clients, batches, dropped
from hpcdl.sgd.federated.uploads import Uploads
from hpcdl.sgd.models import check_shards, require_separate_meshes, require_unwrapped, shards_state, whole_tensors_of
from hpcdl.torch.finite import is_finite
from hpcdl.torch.grouped import grouped_allreduce
from hpcdl.torch.learner import Learner
from hpcdl.torch.local_shards import holds_on_all_shards, require_same_parts
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.versions import VERSION, version_of

if TYPE_CHECKING:
    from mpi4py import MPI

type Train = Callable[[int, list[Numbers]], tuple[float, ...]]


class Round(NamedTuple):
    """The outcome of one round, the same on all ranks."""

    number: int
    """The number of the round, from 0."""
    asked: tuple[int, ...]
    """The sampled clients."""
    dropped: tuple[int, ...]
    """The sampled clients that dropped out."""
    samples: int
    """The total samples of the clients that reported, by which the mean is weighted."""
    steps: int
    """The largest number of steps that a client took."""
    loss: float
    """The mean training loss over all samples; NaN if there were none, or if the update was not finite."""


class Work(NamedTuple):
    """One round's description, for the methods that train its clients."""

    number: int
    client_sizes: dict[int, int]  # the number of samples of each reporting client
    total_samples: int  # in all their batches
    train: Callable[[int], tuple[float, ...]]  # trains a client; returns its loss sum and its weight first
    initial: dict[str, Tensor]  # the model at the round's start, without its frozen parameters
    compressed_names: list[str]  # the names of the tensors whose changes are compressed


class FederatedAveraging:
    """FedAvg: in each round some clients train the model on their local samples, and it becomes their weighted mean.

    A round samples `fraction` of the clients. Each starts from the current model with a fresh optimiser, and makes
    `local_epochs` passes over its samples in batches of `batch_size` (None: all at once). A single leftover sample
    joins the previous batch. The model then changes by the mean of the clients' changes, weighted by their numbers of
    samples. Each client drops out with probability `drop_out`, and is then left out. If all drop out, or any result is
    not finite, the model is unchanged.

    Each rank simulates several clients. Sampling and dropout depend only on the seed and the round, and a client's
    shuffles on the seed, the client and the round.

    - `loss`: takes a model and sample indices, and returns their mean loss as a tensor.
    - `clients`: each client's sample indices, as `hpcdl.sgd.deal` returns them; the same on all ranks.
    - `optimizer`: takes a module, and returns a client's optimiser.
    - `drop_last`: a client skips its incomplete last batch, unless that is its only one.
    - `compress`, `wire_dtype`: a method of `hpcdl.compress`, its name or an `UpdateCompression`, and a 16-bit dtype,
      for the clients' parameter changes. Each client has a separate residual, and so always runs on the same rank.

    Floating-point buffers (running statistics) are averaged like parameters; others, such as counters, keep their
    initial values. If all clients take one full-batch step of plain SGD, a round equals a step of synchronous SGD up to
    rounding. An exception in a client raises HpcdlError on all ranks, and leaves the model unchanged. An invalid
    argument raises ValueError on all ranks. See McMahan et al. 2017, Communication-Efficient Learning of Deep Networks
    from Decentralized Data, arXiv 1602.05629, algorithm 1.

    A model may be sharded, as by `fully_shard`. Then the ranks of its mesh train a client together, `comm` must connect
    the ranks that hold the same shards, and `state_dict()` differs between ranks.
    """

    def __init__(
        self,
        model: nn.Module,
        clients: Sequence[Numbers],
        loss: Callable[[nn.Module, Numbers], Tensor],
        comm: MPI.Intracomm | None = None,
        *,
        optimizer: Callable[[nn.Module], Optimizer],
        fraction: float = 0.1,
        local_epochs: int = 1,
        batch_size: int | None = 32,
        drop_out: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
        pace: Pace | None = None,
        algorithm: str = "auto",
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
        **learning: Any,
    ) -> None:
        """`learning` are further options of each client's `Learner`, such as `clip_norm`."""
        from hpcdl.comm.channel import channel

        comm_channel = channel(comm)
        with raise_on_all_ranks(comm_channel.wire, ValueError):
            _check_arguments(clients, fraction, local_epochs, batch_size, drop_out)
            require_unwrapped(model)
            self.compression = compression = UpdateCompression.of(compress, wire_dtype, algorithm)
        settings = (fraction, local_epochs, batch_size, drop_out, drop_last, seed, algorithm, [*map(len, clients)])
        require_equal(
            comm_channel.wire, "FederatedAveraging", (*settings, compression.settings()) if compression else settings
        )
        self.model, self.clients, self._loss, self._optimizer = model, clients, loss, optimizer
        self.fraction, self.local_epochs, self.batch_size, self.drop_out = fraction, local_epochs, batch_size, drop_out
        self.seed, self.pace, self._learner_options = seed, pace or Pace(), learning
        self.rank, self.size = comm_channel.rank, comm_channel.size
        self.rounds = self.steps = 0
        """The rounds run so far, and the optimiser steps that this rank has taken in them."""
        self.weight = 0.0
        """The sum of the clients' weights in the last round."""
        self.waited_s = 0.0
        """The seconds that this rank has spent summing the changes, including waits for other ranks."""
        self._done_at = 0.0
        """When this rank finished training its last client."""
        self._shares_errors = True
        """Whether a client's exception is raised on all ranks."""
        self.around: Callable[[list[int]], AbstractContextManager[object]] = nullcontext
        """Takes this rank's clients, and returns a context manager for their training. All ranks enter it together."""
        require_same_parts(comm_channel.wire, whole_tensors_of(model).items())
        require_separate_meshes(comm_channel.wire, model)
        broadcast_parameters(model, comm)
        self._wire = comm_channel.wire
        self._comm, self.algorithm, self.drop_last = comm, algorithm, drop_last
        self.uploads = (
            Uploads(compression, [*map(len, clients)], comm_channel.other("uploads")) if compression else None
        )

    def __iter__(self) -> Iterator[Round]:
        """Run rounds indefinitely, and yield the outcome of each."""
        while True:
            yield self.round()

    def batch_sizes(
        self, number: int, max_steps: int | None = None, batch_size: int | None = None
    ) -> dict[int, list[int]]:
        """Return each reporting client's batch sizes in round `number`. `batch_size` overrides the configured one."""
        sizes = {}
        _, _, reporting = self._sample_clients(number)
        for client in reporting:
            epoch = [span.stop - span.start for span in self._batch_slices(client, batch_size)]
            sizes[client] = (epoch * self.local_epochs)[:max_steps]
        return sizes

    def _sample_clients(self, round_number: int) -> tuple[list[int], list[int], list[int]]:
        """Return the clients that are sampled in this round, those of them that drop out, and the others."""
        sampled = asked(len(self.clients), self.fraction, round_number, self.seed)
        dropouts = dropped(sampled, self.drop_out, round_number, self.seed)
        return sampled, dropouts, sorted({*sampled} - {*dropouts})

    def _batch_slices(self, client: int, batch_size: int | None = None) -> list[slice]:
        return batches(len(self.clients[client]), batch_size or self.batch_size, drop_last=self.drop_last)

    def _batches(self, client: int, round_number: int) -> list[Numbers]:
        """Return the sample indices of each of a client's batches in this round, shuffled anew for each epoch."""
        seeds = ([self.seed, client, round_number, epoch, 4] for epoch in range(self.local_epochs))
        orders = (np.random.default_rng(seed).permutation(self.clients[client]) for seed in seeds)
        return [order[span] for order in orders for span in self._batch_slices(client)]

    def round(self, *, max_steps: int | None = None, train: Train | None = None) -> Round:
        """Run one round (a collective call), in which no client takes more than `max_steps` steps.

        `train(client, batches)` replaces a client's training. It must return the sum of the losses and their count,
        such as the number of valid targets. That count is then the client's weight.
        """
        number, self.rounds = self.rounds, self.rounds + 1
        sampled, dropouts, reporting = self._sample_clients(number)
        client_sizes = {client: len(self.clients[client]) for client in reporting}
        planned = self.batch_sizes(number, max_steps).values()
        total_samples = sum(map(sum, planned))
        tensors = tensors_of(self.model)
        frozen = {
            name for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter) and not tensor.requires_grad
        }
        initial = {name: tensor.detach().clone() for name, tensor in tensors.items() if name not in frozen}
        changes = {name: torch.zeros_like(initial[name]) for name, tensor in tensors.items() if is_averaged(tensor)}
        uploads = self.uploads
        compressed_names = [name for name in parameters_in(tensors) if uploads and name in changes]

        def train_one(client: int) -> tuple[float, ...]:
            return (train or self._train_client)(client, self._batches(client, number)[:max_steps])

        work = Work(number, client_sizes, total_samples, train_one, initial, compressed_names)
        with guarding_updates(self.compression, self.model):
            loss_sum, self.weight = self._train_and_sum(work, changes)
        tensors = tensors_of(self.model)  # a module may have replaced a buffer
        finite = holds_on_all_shards(all(map(is_finite, changes.values())), self.model.parameters())
        if finite and self.weight:
            with torch.no_grad():
                for name, change in changes.items():
                    tensors[name].add_(change, alpha=total_samples / self.weight)
            if uploads:
                uploads.commit()
        self.waited_s += time.perf_counter() - self._done_at
        loss = loss_sum / self.weight if self.weight and finite else math.nan
        steps = max(map(len, planned), default=0)
        return Round(number, tuple(sampled), tuple(dropouts), sum(client_sizes.values()), steps, loss)

    def _train_and_sum(self, work: Work, changes: dict[str, Tensor]) -> tuple[float, float]:
        """Train the clients, and return the sums of their losses and of their weights (a collective call).

        Add each client's change of the model, times its weight / `work.total_samples`, to the zeros in `changes`.
        """
        uploads, initial, total_samples = self.uploads, work.initial, work.total_samples
        uncompressed = {name: change for name, change in changes.items() if name not in work.compressed_names}
        # The loss, the weight, and with compression each client's weight.
        sums = torch.zeros(2 + len(self.clients) * bool(uploads), dtype=torch.float64, device=HOST.name)
        if uploads:
            local_clients = uploads.begin([*work.client_sizes])
        else:
            local_clients = assign_clients(work.client_sizes, self.size)[self.rank]
        with raise_on_all_ranks(self._wire, HpcdlError), self.around(local_clients):
            for client in local_clients:
                with self._lend_model(work, client):
                    loss, weight = work.train(client)
                    sums[:2] += sums.new_tensor([loss, weight])
                    tensors = tensors_of(self.model)
                    if uploads and weight:
                        sums[2 + client] = weight / max(1, total_samples)
                        uploads.send(
                            client, {name: tensors[name].detach() - initial[name] for name in work.compressed_names}
                        )
                    with torch.no_grad():
                        for name, change in uncompressed.items():
                            # A sum of changes has less rounding error than one of parameters, and is 0 if none report.
                            change.add_(change_of(tensors[name], initial[name]), alpha=weight / max(1, total_samples))
            self._done_at = time.perf_counter()
        grouped_allreduce([*uncompressed.values(), sums], self._comm, algorithm=self.algorithm)
        loss_sum, weight, *weights = sums.tolist()
        if uploads:
            uploads.add({name: changes[name] for name in work.compressed_names}, weights, self.algorithm)
        return loss_sum, weight

    @contextmanager
    def _lend_model(self, work: Work, client: int) -> Iterator[None]:
        """Lend the model to a client, and restore it afterwards. An error for all ranks names the client."""
        try:
            yield
        except Exception as error:
            if not self._shares_errors:
                raise
            raise HpcdlError(
                f"round {work.number} has failed, and the model is unchanged: client {client} of "
                f"{work.client_sizes[client]} samples: {type(error).__name__}: {error}"
            ) from error
        finally:
            tensors = tensors_of(self.model)  # a module may have replaced a buffer
            with torch.no_grad():
                for name, values in work.initial.items():
                    tensors[name].copy_(values)

    def _train_client(self, client: int, client_batches: list[Numbers]) -> tuple[float, float]:
        """Train a client on its batches. Return the sum of its samples' losses, and their number."""
        learner = Learner(self.model, self._optimizer(self.model), self._loss, **self._learner_options)
        loss_sum = 0.0
        self.model.train()
        for batch in client_batches:
            began = time.perf_counter()
            learner.optimizer.zero_grad()
            loss = float(learner.backward(batch))
            self.pace.wait(self.rank, self.steps, began)
            learner.update(loss)
            loss_sum += loss * len(batch)
            self.steps += 1
        return loss_sum, sum(map(len, client_batches))

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a checkpoint needs, so that a resumed run samples the same clients."""
        clients = {"ranks": self.size, "clients": self.uploads.states} if self.uploads else {}
        return {"version": VERSION, "rounds": self.rounds, "steps": self.steps, **clients} | shards_state(self.model)

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the state with all clients' residuals, for any number of ranks (a collective call)."""
        clients = {"ranks": None, "clients": self.uploads.gathered(self.uploads.states)} if self.uploads else {}
        return self.state_dict() | clients

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format, or if residuals would be lost."""
        version_of(state, "the state of FederatedAveraging")
        check_shards(state, self.model)
        if "clients" in state and not self.uploads:
            raise ValueError("the state is of a run with compression: pass the same compress and wire_dtype")
        if state.get("ranks") not in (None, self.size):
            raise ValueError(
                f"the state has the clients of one of {state['ranks']} ranks, and these are {self.size}: start as "
                "many, or save shared_state_dict()"
            )
        if self.uploads:
            self.uploads.load(state.get("clients", {}))
        self.rounds, self.steps = state["rounds"], state["steps"]


def change_of(current: Tensor, initial: Tensor) -> Tensor:
    """Return `current - before`. A buffer's unchanged elements give 0, even if they are infinite, as in a mask."""
    if isinstance(current, nn.Parameter):
        return current - initial
    return torch.where(current == initial, 0, current - initial)


def _check_arguments(
    clients: Sequence[Numbers], fraction: float, local_epochs: int, batch_size: int | None, drop_out: float
) -> None:
    """Raise ValueError if an argument of `FederatedAveraging` is out of range."""
    if not clients:
        raise ValueError("there are no clients: give each one's samples, by number")
    if not 0 < fraction <= 1:
        raise ValueError(f"fraction must be above 0 and at most 1, got {fraction}")
    if local_epochs < 1:
        raise ValueError(f"local_epochs must be at least 1, got {local_epochs}")
    if batch_size is not None and batch_size < 1:
        raise ValueError(f"batch_size must be at least 1, or None for all of a client's samples, got {batch_size}")
    if not 0 <= drop_out < 1:
        raise ValueError(f"drop_out must be at least 0 and below 1, got {drop_out}")
