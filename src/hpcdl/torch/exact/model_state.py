"""Verifies that a model's parameters and buffers do not depend on which rank computed which micro-batch (part).

Known and declared running statistics are averaged over the micro-batches, and no other buffer may change. A parameter
may, if all micro-batches end with the same bits, as a masked weight does. A rank records the first problem that it
finds, and all ranks raise it together at the end of the step.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import NamedTuple
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpcdl.errors import HpcdlError, MismatchError, in_step
from hpcdl.torch.checksums import bits, checksum, is_known_equal, read
from hpcdl.torch.exact.members import Among, host_vector, try_gather
from hpcdl.torch.objects import tensor_problem
from hpcdl.torch.private import version

STATISTICS = {
    "_NormBase": ("running_mean", "running_var", "num_batches_tracked"),
    "MovingAverageMinMaxObserver": ("min_val", "max_val"),
    "MovingAveragePerChannelMinMaxObserver": ("min_val", "max_val"),
    "FakeQuantize": ("scale", "zero_point"),
}
"""The running statistics of torch's own layers, by class."""
SAMPLED_TENSORS, SAMPLED_ELEMENTS, FULL_CHECK_STEPS = 2, 4096, 64
"""The ranks compare a part of a few tensors in every step, and all tensors at this interval."""


class Summary(NamedTuple):
    """What a rank reports after its micro-batches. The ranks take the maximum of each field.

    The maximum of a negated hash gives its minimum, so the two cancel exactly if the hash is the same on all ranks.
    """

    sample_hash: float
    negated_sample_hash: float
    needs_check: float
    is_first_step: float
    has_problem: float
    changed_parameters: float
    saw_repetition: float
    was_idle: float


class DriftError(MismatchError):
    """The ranks hold different models. `outvoted` are those that differ from a majority."""

    outvoted: Sequence[int] = ()
    tensor = ""


def declared_rules(module: nn.Module) -> Mapping[str, str]:
    """Return a module's validated `exact_state`, which maps names of its tensors to "mean" or "local"."""
    # Not getattr: nn.Module is slow to say that it lacks an attribute.
    rules: Mapping[str, str] | None = vars(module).get("exact_state", getattr(type(module), "exact_state", None))
    if rules is None:
        return {}
    where = f"{type(module).__name__}.exact_state"
    if not isinstance(rules, Mapping) or any(rule not in ("mean", "local") for rule in rules.values()):
        raise ValueError(f'{where} must map names of tensors to "mean" or "local", got {rules!r}')
    for name, rule in rules.items():
        if rule == "mean" and name not in module._buffers:
            raise ValueError(f'{where} can give "mean" only to a buffer of that module, got {name!r}')
    return rules


def is_averaged(module: nn.Module, name: str) -> bool:
    """Return whether the module's buffer is declared or known to be a running statistic."""
    if rule := declared_rules(module).get(name):
        return rule == "mean"
    # Spectral norm: every micro-batch takes the same step of the power iteration.
    kinds = {type(module_or_hook).__name__ for module_or_hook in (module, *module._forward_pre_hooks.values())}
    if kinds & {"SpectralNorm", "_SpectralNorm"} and name.endswith(("_u", "_v")):
        return True
    bases = [base.__name__ for base in type(module).__mro__ if base.__module__.startswith("torch.")]
    if isinstance(module, torch.jit.ScriptModule) and module.original_name.startswith(("BatchNorm", "InstanceNorm")):
        bases.append("_NormBase")
    return any(name in STATISTICS.get(base, ()) for base in bases)


def summable_buffers(model: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and the attribute of each buffer whose changes exact sums average, by name."""
    owners = {}
    for name, buffer in model.named_buffers():
        path, _, key = name.rpartition(".")
        module = model.get_submodule(path)
        is_real = buffer.layout == torch.strided and not buffer.is_quantized and not buffer.is_complex()
        if is_real and is_averaged(module, key):
            owners[name] = module, key
    return owners


class StateGuard:
    """Watches a model during the micro-batches of a step, and compares it between the ranks.

    Call `begin`; after each micro-batch `end_part`; and finally `check` with the maximum of all ranks' `summary`.
    """

    def __init__(self, model: nn.Module, *, compare: bool) -> None:
        self._model = model
        self._compares = compare
        self._find_modules()
        self._trainable = {name for name, parameter in self._tensors("_parameters").items() if parameter.requires_grad}
        self._initial_buffers = {*self._tensors("_buffers")}
        if lazy := [name for name, tensor in (*model.named_parameters(), *model.named_buffers()) if is_lazy(tensor)]:
            raise ValueError(f"{lazy[0]} is not initialised yet: run one forward pass before exact sums are set up")
        owners = summable_buffers(model)
        buffers = self._tensors("_buffers")
        self._summable = {name: (module, buffers[name].numel()) for name, (module, _) in owners.items()}
        self._written_in_forward = set[str]()
        """The names of the parameters that a forward pass has written to."""
        self._saw_repetition = False
        self.is_first_step = True
        """In the first step all parameters are hashed, because a write to `.data` leaves no trace."""

    def broadcastable(self) -> dict[str, Tensor]:
        """Return the tensors that must be equal on all ranks and that a broadcast can write to, by name."""
        tensors = self._tensors("_parameters") | self._tensors("_buffers")
        # One on the meta device is a mistake, which the broadcast reports.
        return {name: tensor for name, tensor in tensors.items() if tensor.is_meta or not tensor_problem(tensor)}

    def forbid_changes(self, buffers: Iterable[str]) -> None:
        """Refuse a forward pass that changes these buffers, even if they are moving averages."""
        for name in buffers:
            self._summable.pop(name, None)

    def begin(self, step: int) -> None:
        """Remember the state before the step's first micro-batch."""
        self._find_modules()
        self._step = step
        self._parts_done = 0
        self._problem = ""
        self._has_created_buffer = False
        buffers = self._tensors("_buffers")
        modules = {prefix: module for prefix, module, _ in self._modules}
        # The sums have no room for a buffer that was resized or replaced between steps: it must not change.
        self.averaged = {
            name: buffer
            for name, buffer in buffers.items()
            if self._summable.get(name) == (modules[name[: name.rfind(".") + 1]], buffer.numel())
        }
        """The buffers whose changes are averaged in this step."""
        self._buffer_snapshots = {name: self._snapshot(name, buffer) for name, buffer in buffers.items()}
        self._differences: list[tuple[str, Tensor]] = []
        self.remember_parameters()

    def remember_parameters(self) -> None:
        """Record the parameters' current versions and hashes as those at the start of the step."""
        self._parameters = self._tensors("_parameters")
        self._versions = [version(parameter) for parameter in self._parameters.values()]
        hashed = [name for name in self._parameters if self.is_first_step or name in self._written_in_forward]
        self._hashes_before = {name: checksum(self._parameters[name]) for name in hashed}
        self._hashes_after: dict[str, list[Tensor]] = {name: [] for name in hashed}

    def end_part(self) -> None:
        """Record what a micro-batch has changed. Running statistics must have been restored."""
        self._parts_done += 1
        self._check_buffers()
        for (name, parameter), before in zip(self._parameters.items(), self._versions, strict=True):
            if version(parameter) != before and name not in self._written_in_forward:
                self._written_in_forward.add(name)
                self._hashes_after.setdefault(name, [])
                if self._parts_done > 1 and name not in self._hashes_before:
                    self._record_problem(name, "is changed by some micro-batches and not by others")
        if self._parts_done <= 2:  # and after the last one
            self._hash_parameters()

    def summary(self) -> Summary:
        """Evaluate the step's hashes, record any problem, and return this rank's `Summary`. Waits for the GPU once."""
        self._check_parameters()
        if self._parts_done > 2:
            self._hash_parameters()
        sampled = self._hash_sample()
        differences = [count for _, count in self._differences]
        hashes_after = [value for hashes in self._hashes_after.values() for value in hashes]
        scalars = iter(read([*sampled, *differences, *self._hashes_before.values(), *hashes_after]))
        sample = _digest([next(scalars) for _ in sampled])
        for name, _ in self._differences:
            if next(scalars):
                self._record_problem(name, "is changed in forward", may_average=True)
        previous_hashes = {name: next(scalars) for name in self._hashes_before}
        self._changed_parameters = list[str]()
        for name, hashes in self._hashes_after.items():
            after = {next(scalars) for _ in hashes}
            if len(after) > 1:
                self._record_problem(name, "is changed in forward, from one micro-batch to the next")
            if after - {previous_hashes.get(name)}:
                self._written_in_forward.add(name)
                self._changed_parameters.append(name)
                self._saw_repetition |= len(hashes) > 1
        is_due = self._compares and self._step % FULL_CHECK_STEPS == 0
        return Summary(
            sample_hash=sample,
            negated_sample_hash=-sample,
            needs_check=is_due or self._has_created_buffer,
            is_first_step=self.is_first_step,
            has_problem=bool(self._problem),
            changed_parameters=bool(self._changed_parameters),
            saw_repetition=self._saw_repetition,
            was_idle=not self._parts_done,
        )

    def needs_repetition(self, summary: Summary, parts: int) -> bool:
        """Return whether a rerun is needed to show that forward changes parameters only once, and on all ranks."""
        unproven = summary.was_idle or (parts > 1 and not summary.saw_repetition)
        return bool(summary.changed_parameters and not summary.has_problem and unproven)

    def check(self, summary: Summary, parts: int, group: Among) -> bool:
        """Raise the same error on all ranks if the result would depend on their number, or their models differ.

        `summary` is the maximum over all ranks. Return False if a rank failed during an all-reduce.
        """
        unproven = self.needs_repetition(summary, parts)
        if unproven and self._changed_parameters:
            self._record_problem(
                self._changed_parameters[0], "is changed in forward, which ranks may run more or less often"
            )
        if summary.has_problem or unproven:
            if (problems := try_gather(group, self._problem)) is None:
                return False
            raise in_step(HpcdlError(min(filter(None, problems))))
        samples_differ = summary.sample_hash + summary.negated_sample_hash != 0
        is_due = summary.needs_check or summary.is_first_step or summary.changed_parameters or samples_differ
        if is_due and not self._compare_all_tensors(bool(summary.is_first_step), group):
            return False
        self.is_first_step = False
        return True

    # ---- on this rank --------------------------------------------------------------------------------------------

    def _find_modules(self) -> None:
        """List each module with its name prefix and its declared rules."""
        self._modules = [
            (path and f"{path}.", module, declared_rules(module)) for path, module in self._model.named_modules()
        ]

    def _tensors(self, kind: str) -> dict[str, Tensor]:
        """Return the model's "_parameters" or "_buffers" by name, without those declared local."""
        tensors = {}
        for prefix, module, rules in self._modules:
            for name, tensor in getattr(module, kind).items():
                if tensor is not None and not (rules and rules.get(name) == "local"):
                    tensors[prefix + name] = tensor
        return tensors

    def _snapshot(self, name: str, buffer: Tensor) -> tuple[torch.Size, torch.dtype, Tensor | None]:
        """Return a buffer's shape and dtype, and a copy of its bits unless its changes are averaged."""
        return buffer.shape, buffer.dtype, None if name in self.averaged else bits(buffer).clone()

    def _hash_parameters(self) -> None:
        for name, hashes in self._hashes_after.items():
            hashes.append(checksum(self._parameters[name]))

    def _check_buffers(self) -> None:
        """Record a problem for buffers that forward has removed, reshaped or created late, and queue comparisons."""
        buffers = self._tensors("_buffers")
        for name in self._buffer_snapshots.keys() - buffers.keys():
            self._record_problem(name, "is removed in forward")
        for name, now in buffers.items():
            if name not in self._buffer_snapshots:
                self._buffer_snapshots[name] = self._snapshot(name, now)
                self._has_created_buffer = True
                if self._parts_done > 1:
                    self._record_problem(name, "is created by some micro-batches and not by others")
                continue
            shape, dtype, before = self._buffer_snapshots[name]
            if (now.shape, now.dtype) != (shape, dtype):
                self._record_problem(
                    name, f"changes from {dtype} {tuple(shape)} to {now.dtype} {tuple(now.shape)} in forward"
                )
            elif before is not None and not is_known_equal(bits(now), before):
                self._differences.append((name, _count_differences(bits(now), before)))

    def _check_parameters(self) -> None:
        """Record a problem if a parameter was replaced in forward, or unfrozen after the sums were set up."""
        self._find_modules()
        for name, parameter in self._tensors("_parameters").items():
            if self._parameters.get(name) is not parameter:
                self._record_problem(name, "is created or replaced in forward")
            elif name not in self._trainable and parameter.requires_grad and parameter.grad is not None:
                self._problem = self._problem or (
                    f"{name} was unfrozen or added after the exact sums were set up, so its gradient is not summed: "
                    "create ExactGradients, or wrap the model, again after such a change"
                )

    def _record_problem(self, name: str, reason: str, *, may_average: bool = False) -> None:
        """Record an error message about a tensor, with the remedy, unless there is one already."""
        attribute = name.rpartition(".")[2]
        rule = f'{{"{attribute}": "local"}} if it is a cache, or its value does not affect training'
        if may_average:
            rule = f'{{"{attribute}": "mean"}} if it is a moving average or counts steps, or {rule}'
        self._problem = self._problem or (
            f"{name} {reason}, so exact sums cannot be bitwise reproducible on any number of ranks. Update it between "
            f"steps, identically on all ranks; or give its module the attribute exact_state = {rule}"
        )

    def _replicated_tensors(self, *, with_caches: bool) -> dict[str, Tensor]:
        """Return the tensors that must be equal on all ranks.

        Non-persistent buffers count only `with_caches`, since an evaluation on one rank may grow them.
        """
        caches = {prefix + name for prefix, module, _ in self._modules for name in module._non_persistent_buffers_set}
        names = self._initial_buffers if with_caches else self._initial_buffers - caches
        return self._parameters | {name: buffer for name, buffer in self._tensors("_buffers").items() if name in names}

    def _hash_sample(self) -> list[Tensor]:
        """Return checksums of a few slices of the model. The slices rotate with the step, and so cover all of it."""
        tensors = [*self._replicated_tensors(with_caches=False).values()] if self._compares else []
        if not tensors:
            return []
        hashes = []
        for number in range(self._step * SAMPLED_TENSORS, (self._step + 1) * SAMPLED_TENSORS):
            visit, index = divmod(number, len(tensors))
            values = bits(tensors[index])
            start = visit % (len(values) // SAMPLED_ELEMENTS + 1) * SAMPLED_ELEMENTS
            hashes.append(checksum(values[start : start + SAMPLED_ELEMENTS]))
        return hashes

    # ---- between the ranks ---------------------------------------------------------------------------------------

    def _compare_all_tensors(self, is_first_step: bool, group: Among) -> bool:
        """Raise DriftError on all ranks if any tensor differs between them. Return False if a rank failed.

        Buffers that forward creates are compared only between the ranks that have run a micro-batch.
        """
        replicated = _hashes(self._replicated_tensors(with_caches=is_first_step).items() if self._compares else ())
        created = _hashes(item for item in self._tensors("_buffers").items() if item[0] not in self._initial_buffers)
        created_range = (_digest(created), -_digest(created)) if self._parts_done else (-inf, -inf)
        message = host_vector([_digest(replicated), -_digest(replicated), *created_range, self._has_created_buffer])
        if not group.reduce(message, "max"):
            return False
        high, negated_low, high_created, negated_low_created, any_created = message.tolist()
        replicated_differ = high != -negated_low
        if not replicated_differ and (high_created == -negated_low_created or not any_created):
            return True
        local_hashes: dict[str, str] | None = replicated
        if not replicated_differ:
            local_hashes = created if self._parts_done else None
        if (gathered := try_gather(group, local_hashes)) is None:
            return False
        tables = {rank: table for rank, table in zip(group.members, gathered, strict=True) if table is not None}
        names = dict.fromkeys(name for table in tables.values() for name in table)
        name = next(name for name in names if len({table.get(name) for table in tables.values()}) > 1)
        majority_hash, votes = Counter(table.get(name) for table in tables.values()).most_common(1)[0]
        dissenters = [rank for rank, table in tables.items() if table.get(name) != majority_hash]
        error = DriftError(
            f"{name} is not the same on all ranks (rank {dissenters[0]} differs), so they would train different "
            "models. Call broadcast_parameters(model) after creating or loading the model, and change it identically "
            "on all ranks. "
            f'If forward sets it and it is a cache, give its module exact_state = {{"{name.rpartition(".")[2]}": '
            '"local"}. If processors only round differently, pass compare_parameters=False'
        )
        if replicated_differ and not is_first_step and 2 * votes > len(tables):
            error.outvoted = dissenters
            error.tensor = name
        raise in_step(error)


def _count_differences(current: Tensor, previous: Tensor) -> Tensor:
    if current.shape != previous.shape:  # a sparse buffer with other entries
        return current.new_ones((), dtype=torch.int64)
    return torch.count_nonzero(current != previous.to(current.device))


def _hashes(named_tensors: Iterable[tuple[str, Tensor]]) -> dict[str, str]:
    """Return each tensor's shape and checksum as a string, by name."""
    tensors = dict(named_tensors)
    values = read([checksum(tensor) for tensor in tensors.values()])
    return {name: f"{[*tensor.shape]} {value}" for (name, tensor), value in zip(tensors.items(), values, strict=True)}


def _digest(value: object) -> int:
    """Return a 24-bit hash of a JSON value, which a float32 holds exactly."""
    return crc32(json.dumps(value, sort_keys=True).encode()) >> 8
