"""What keeps the ranks of a ShardedOptimizer in step: each collective call begins with a meeting of all."""

from __future__ import annotations

import os
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.comm.errors import any_problem, raise_on_all_ranks
from hpcdl.errors import MismatchError, RankEndedError, in_step
from hpcdl.torch.ddp.buffers import Buffers
from hpcdl.torch.memory import keep_freed_memory
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.private import as_plain_tensors
from hpcdl.torch.sharded import agreement
from hpcdl.torch.sharded.agreement import HAS_GRADIENT, IS_WRITTEN, LACKS_GRADIENT, NEEDS_BLOCK, READING
from hpcdl.torch.sharded.block import Block, Entry
from hpcdl.torch.sharded.drop_in.access import StateAccess
from hpcdl.torch.sharded.drop_in.heap import Heap, release_freed_memory
from hpcdl.torch.sharded.drop_in.independence import Trial
from hpcdl.torch.sharded.drop_in.view import StateView
from hpcdl.torch.sharded.gradients import Gradients, Stage
from hpcdl.torch.sharded.parameters import Parameters
from hpcdl.torch.sharded.state import State
from hpcdl.torch.sharded.update import Shards

_open: weakref.WeakSet[Coordinator] = weakref.WeakSet()


class Meeting(NamedTuple):
    """What the ranks have learned from each other at the start of a call."""

    used: dict[Entry, None]
    """The parameters that have a gradient on any rank, in order."""
    partly_used: list[Entry]
    written: list[Entry]
    are_buffers_alike: bool
    is_state_changed: bool
    """Whether any rank has gathered, assigned or removed state."""
    early: dict[Block, int]
    """The flags of the blocks that are reduced early."""

    @property
    def blocks(self) -> list[Block]:
        """The blocks of the used parameters."""
        return [*dict.fromkeys(entry.block for entry in self.used if entry.block)]


def sharded_parameters() -> set[Tensor]:
    """Return the parameters of all of this process's sharded optimisers."""
    return {parameter for each in _open for parameter in each.parameters.entries}


class Coordinator:
    """The parts of one ShardedOptimizer. It has no `gradients` if somebody else reduces them."""

    def __init__(
        self, parameters: Parameters, shards: Shards, buffers: Buffers | None, trial: Trial | None, *, reduced: bool
    ) -> None:
        self.parameters = parameters
        self.shards = shards
        self.buffers = buffers
        self.state = State(parameters, shards)
        self.early = parameters.overlap.early if parameters.overlap else None
        self.gradients = None if reduced else Gradients(weakref.WeakMethod(self._average_for_reader), self.early)
        self.access = StateAccess(parameters, shards, self.state, weakref.WeakMethod(self._gather_for_reader))
        self.steps = 0
        self._heap = Heap()
        self._trial = trial
        self._comm = parameters.comm
        self._wire = parameters.channel.wire
        self._closed_because = ""
        with self.call("ShardedOptimizer()"):
            self.access.begin()
            _open.add(self)

    @contextmanager
    def call(
        self, name: str, *, checks_writes: bool = False, stores_state: bool = False, view: StateView | None = None
    ) -> Iterator[Meeting]:
        """Enclose a collective call. Inside, gradients are plain tensors, autograd is off, and `state` has the pieces.

        With `stores_state` these have what the program has done to the whole state.
        """
        if self._closed_because:
            raise RuntimeError(f"this ShardedOptimizer cannot be used: {self._closed_because}")
        self.wait_for_parameters()
        with torch.inference_mode(False), torch.no_grad(), as_plain_tensors(), self.access.pieces(view):
            met = self._meet(name, checks_writes=checks_writes)
            if stores_state and met.is_state_changed:
                self.access.store()
            yield met

    def wait_for_parameters(self) -> None:
        """Complete the last step's all-gather, which needs no call of the other ranks."""
        if self.parameters.overlap:
            self.parameters.overlap.wait_for_parameters()

    @contextmanager
    def begin_step(self, options: dict[str, Any] | None = None) -> Iterator[Meeting]:
        """As `call`, once the ranks have the same parameters, state and buffers. `options` are those of the step."""
        with self.call("step()", checks_writes=True, stores_state=True) as met:
            if met.written:
                self.parameters.accept_writes(met.written)
            if self.buffers:
                self.buffers.broadcast(same_layout=met.are_buffers_alike)
            if self._trial:
                self._trial.before_step(self.shards, [*met.used], options or {}, self.steps + 1)
            try:
                yield met
            except BaseException as error:
                is_interrupted = isinstance(error, RankEndedError) or not isinstance(error, Exception)
                if is_interrupted and self.parameters.overlap:
                    self.parameters.overlap.abandon_step()
                raise

    @contextmanager
    def updating(self, *, publishes: bool = True) -> Iterator[None]:
        """Enclose an update. It ends with a barrier, at which one rank's error becomes that of all."""
        failure = None
        before = self.access.before_step()
        try:
            yield
        except Exception as error:
            failure = error
        own = np.array([failure is not None, self.access.is_stale(before)])
        has_failed, is_stale = hpcdl.allreduce(own, self._comm, op="max")
        if publishes:
            self.parameters.end_update()
        if is_stale:
            self.access.after_step(before)
        if has_failed:
            with raise_on_all_ranks(self._wire):
                if failure:
                    raise failure

    def _meet(self, call: str, *, checks_writes: bool = False) -> Meeting:
        """Wait for all ranks, and catch up with what the program has changed since their last call."""
        parameters = self.parameters
        gradients = self.gradients
        self.state.settle()
        if gradients:
            gradients.collect()
        new = parameters.discover(self.shards.optimizer.param_groups)
        problem = parameters.converted()
        listed = parameters_of(self.shards.optimizer)
        entries = [*parameters.entries.values(), *new]
        current = {*listed}
        if len(current) < len(listed) and not self.shards.is_replicated:
            problem = _listed_twice(listed, entries)
        written: set[Entry] = set()
        values = 0
        if checks_writes and not problem:
            written, values = parameters.inspect()
            if written or parameters.held:
                problem = parameters.find_held()
        options = agreement.options_of(self.shards.optimizer.param_groups) if checks_writes else {}
        buffers = self.buffers.checksum() if self.buffers and checks_writes else 0
        stage = gradients.stage.value if gradients else 0
        if self.is_at(Stage.WHOLE):  # if the program has since written each rank's own values, they are averaged again
            stage = agreement.checksum_of_buffers(block.gradients for block in parameters.blocks)
        flags: list[int] = [bool(problem), self.access.is_changed]
        flags += [_flags(each, each.parameter in current, each in written) for each in entries]
        early = {each: self.early.flags(each) for each in self.early.order} if self.early else {}
        flags += early.values()
        checksums = [stage, agreement.checksum_of_options(options), values, buffers]
        heard = agreement.agree(self._comm, self._wire, f"{call} after {self.steps} steps", flags, checksums)
        has_problem, is_state_changed, *flags = heard.flags
        same_stage, same_options, same_values, same_buffers = heard.are_equal
        early = dict(zip(early, flags[len(entries) :], strict=True))
        flags = flags[: len(entries)]

        def flagged(mask: int) -> list[Entry]:
            return [entry for entry, flag in zip(entries, flags, strict=True) if flag & mask == mask]

        if has_problem:
            raise in_step(RuntimeError(any_problem(self._wire, problem)))
        if not same_options:
            raise agreement.unequal_options(self._wire, options)
        if new or flagged(NEEDS_BLOCK) or not same_stage:
            self._adopt(new, flagged(NEEDS_BLOCK))
            if gradients and not same_stage:
                gradients.make_local()
            return self._meet(call, checks_writes=checks_writes)
        partly_used = flagged(HAS_GRADIENT | LACKS_GRADIENT)
        if partly_used and not gradients:
            problem = f"{partly_used[0].name} has a gradient on some ranks only, so the gradients are not reduced"
            raise in_step(MismatchError(f"{problem}: pass reduced=False"))
        suspects = flagged(IS_WRITTEN) if same_values else [each for each in entries if each.block]
        used = dict.fromkeys(flagged(HAS_GRADIENT))
        return Meeting(used, partly_used, suspects, same_buffers, bool(is_state_changed), early)

    def _adopt(self, new: Sequence[Entry], trainable: Sequence[Entry]) -> None:
        if self._trial and trainable and self.parameters.entries:
            self._trial.repeat()
        if new:
            for other in [*_open]:
                if other is not self and any(each.parameter in other.parameters.entries for each in new):
                    other._close("a newer one has taken over its parameters")
            self.parameters.add(new)
            if self.gradients:
                self.gradients.watch(new)
        if trainable:
            for block in self.parameters.place(trainable):
                self.shards.add(block)
                block.count_own_users()
                if self.parameters.overlap and block.ranks.aside:
                    take_part = weakref.WeakMethod(self.gradients.receive_part) if self.gradients else None
                    self.parameters.overlap.add(block, take_part)
            if self.gradients:
                self.gradients.make_local()  # new blocks may keep gradients, which only `scatter` moves
            self.access.adopt(trainable)

    def _close(self, reason: str) -> None:
        self._closed_because = reason
        _open.discard(self)
        self.wait_for_parameters()
        if self.gradients:
            self.gradients.close()

    def end_step(self, *, has_new_state: bool) -> None:
        """Count a step, and give back the memory that later ones do not need."""
        self.steps += 1
        if self.gradients:
            self.gradients.is_first_step = False
        is_on_cpu = any(block.values.is_cpu for block in self.parameters.blocks)
        if is_on_cpu and self.steps == 1:
            keep_freed_memory()  # with no gradients left at its top, the heap would shrink after each backward pass
        if has_new_state or self.steps == 1:
            self.compact_heap()
        elif is_on_cpu:
            self._heap.after_step()

    def compact_heap(self) -> None:
        """Release the holes left by the parameters, gradients and state that have moved."""
        self._heap.compact(4 * sum(block.values.nbytes for block in self.parameters.blocks if block.values.is_cpu))

    def is_at(self, stage: Stage) -> bool:
        """Return whether the gradients are ours to reduce, and have come so far."""
        return self.gradients is not None and self.gradients.stage is stage

    def scatter(self, met: Meeting) -> None:
        """Reduce the gradients into the shards. The ranks must meet again before any changes its gradients."""
        if self.gradients and self.is_at(Stage.LOCAL):
            if self.shards.keeps_gradients:  # this loop needs them reduced ahead of the step, and will do so again
                with raise_on_all_ranks(self._wire):
                    for block in self.parameters.blocks:
                        block.keep_no_gradients()
                self.shards.keeps_gradients = False
                self.gradients.collect(release_freed_memory)
            for block in self.take_early_means(met):
                block.gradients[block.shard] = block.mean
            for block in met.blocks:
                if not block.ranks.aside:
                    block.reduce()
            self.gradients.scattered([*met.used])

    def take_early_means(self, met: Meeting) -> list[Block]:
        """Give the used blocks that are reduced early their `mean`, and return them."""
        if not self.early:
            return []
        blocks = [each for each in met.blocks if each.ranks.aside]
        self.early.finish(met.early, blocks)
        return blocks

    @contextmanager
    def scaling(self, factor: float) -> Iterator[None]:
        """Inside, each rank multiplies its own gradients by the factor, and the early means follow."""
        if not (self.gradients and self.early and self.early.order):
            yield
            return
        self.gradients.make_local()
        with self.call("scaling_gradients()") as met:
            blocks = self.take_early_means(met)
            if any(each.memory for each in blocks):
                hpcdl.barrier(self._comm)  # the node's other ranks have read this one's gradients
        yield
        for block in blocks:
            block.mean.mul_(factor)
        self.early.accept(blocks)

    @contextmanager
    def changing_exchange(self, name: str) -> Iterator[None]:
        """As `call`, with no reduction under way."""
        with self.call(name) as met:
            if self.early:
                self.early.abandon(met.early)
            yield

    def gather(self, met: Meeting) -> None:
        """Give all ranks the whole mean of the gradients."""
        self.scatter(met)
        if self.gradients and self.is_at(Stage.SCATTERED):
            for block in met.blocks:
                block.gather_gradients()
            self.gradients.stage = Stage.WHOLE

    def _gather_for_reader(self, view: StateView, entry: Entry) -> Any:
        with self.call(f"a use of optimizer.state of {entry.name}", view=view) as met:
            if met.is_state_changed:  # so a loop over all parameters needs memory for one at a time
                self.access.store(referenced=False)
            return self.state.gather(entry)

    def _average_for_reader(self) -> None:
        with self.call(READING) as met:
            if met.partly_used:  # the reader may have listed the gradients that its rank has
                raise in_step(
                    MismatchError(
                        f"{met.partly_used[0].name} has a gradient on some ranks only: call optimizer.synchronize() "
                        "before anything uses .grad, or use optimizer.clip_grad_norm_() and hpcdl.torch.GradScaler"
                    )
                )
            self.gather(met)


def _listed_twice(parameters: Sequence[Tensor], entries: Sequence[Entry]) -> str:
    counts = Counter(parameters)
    name = next(each.name for each in entries if counts[each.parameter] > 1)
    return f"{name} is in the optimiser's groups twice, and would be updated once: list each parameter once"


def _flags(entry: Entry, is_current: bool, is_written: bool) -> int:
    parameter = entry.parameter
    has_gradient = parameter.grad is not None
    if entry.block is None:
        is_trained = is_current and parameter.numel() and (parameter.requires_grad or has_gradient)
        return NEEDS_BLOCK if is_trained else 0
    flags = HAS_GRADIENT if has_gradient and is_current else LACKS_GRADIENT
    return flags | IS_WRITTEN if is_written else flags


def _leave_to_parent() -> None:
    """A forked process, such as a DataLoader's worker, must not write to its parent's gradients."""
    for each in [*_open]:
        if each.parameters.overlap:
            each.parameters.overlap.leave_to_parent()
        if each.gradients:
            for parameter in each.parameters.entries:
                if parameter.is_cpu:
                    parameter.grad = None
            each.gradients.stage = Stage.LOCAL
        each._close("it belongs to the process that this one was forked from")


os.register_at_fork(after_in_child=_leave_to_parent)
