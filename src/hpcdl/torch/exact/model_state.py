"""Check that a model's parameters and buffers do not depend on which rank computed which micro-batch.

Moving averages are averaged over the micro-batches. Other changes in `forward` are accepted only if all micro-batches
end with the same bits: a step counter, a cache that is built once, a weight that is masked.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hpcdl.errors import HpcdlError, MismatchError, in_step
from hpcdl.torch.checksums import bits, checksum, is_known_equal, read
from hpcdl.torch.exact.own_buffers import ACCUMULATES, OwnBuffers
from hpcdl.torch.private import version

Reduce = Callable[[Tensor, str], bool]
"""An all-reduce in place, which returns False if a rank was lost."""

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
    """What a rank reports after its micro-batches. The ranks take the maximum of each field."""

    sample: float
    negated_sample: float
    needs_check: float
    is_first_step: float
    has_problem: float
    changed_parameters: float
    saw_repetition: float
    was_idle: float
    written: float
    negated_written: float


class DriftError(MismatchError):
    """The ranks hold different models. `outvoted` are those that differ from a majority."""

    outvoted: Sequence[int] = ()
    tensor = ""


def declared(module: nn.Module) -> Mapping[str, str]:
    """Return a module's `exact_state`: "mean" or "local" by the name of a tensor of its own."""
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
    """Is this buffer declared or known to be a running statistic?"""
    if rule := declared(module).get(name):
        return rule == "mean"
    # Spectral norm: every micro-batch takes the same step of the power iteration.
    kinds = {type(each).__name__ for each in (module, *module._forward_pre_hooks.values())}
    if kinds & {"SpectralNorm", "_SpectralNorm"} and name.endswith(("_u", "_v")):
        return True
    bases = [each.__name__ for each in type(module).__mro__ if each.__module__.startswith("torch.")]
    return any(name in STATISTICS.get(each, ()) for each in bases)


def summable(model: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and the attribute of each buffer whose changes exact sums can average, by name."""
    found = {}
    for name, each in model.named_buffers():
        path, _, key = name.rpartition(".")
        module = model.get_submodule(path)
        is_real = each.layout == torch.strided and not each.is_quantized and not each.is_complex()
        if is_real and declared(module).get(key) != "local":
            found[name] = module, key
    return found


class StateGuard:
    """Watches a model during the micro-batches of a step, and compares it between the ranks.

    Call `begin`; after each micro-batch the methods of `custom_buffers` and then `end_part`; and finally `check` with
    the maximum of all ranks' `summary`.
    """

    def __init__(self, model: nn.Module, *, compare: bool) -> None:
        self._model = model
        self._compares = compare
        self._find_modules()
        self._summed = {name for name, each in self._tensors("_parameters").items() if each.requires_grad}
        self._original = {*self._tensors("_buffers")}
        if lazy := [name for name, each in (*model.named_parameters(), *model.named_buffers()) if is_lazy(each)]:
            raise ValueError(f"{lazy[0]} is not initialised yet: run one forward pass before exact sums are set up")
        owners = summable(model)
        buffers = self._tensors("_buffers")
        self._summable = {name: (module, buffers[name].numel()) for name, (module, _) in owners.items()}
        self.custom_buffers = OwnBuffers(model, {name: each for name, each in owners.items() if not is_averaged(*each)})
        self._watched = set[str]()
        """Parameters that a forward pass has written to."""
        self._saw_repetition = False
        self.is_first_step = True
        """In the first step all parameters are hashed, because a write to `.data` leaves no trace."""

    def writable(self) -> dict[str, Tensor]:
        """Return the tensors that the ranks must hold alike and that a broadcast can write to."""
        return {
            name: each
            for name, each in (self._tensors("_parameters") | self._tensors("_buffers")).items()
            if each.layout == torch.strided
            and not each.is_quantized
            and all(stride or length < 2 for stride, length in zip(each.stride(), each.shape, strict=True))
        }

    def forbid_changes(self, buffers: Iterable[str]) -> None:
        """Refuse a forward pass that changes these buffers, even if they are moving averages."""
        for name in buffers:
            self._summable.pop(name, None)

    @property
    def averaged(self) -> Mapping[str, Tensor]:
        """After `begin`: the buffers whose changes are averaged in this step."""
        return self._averaged

    def begin(self, step: int) -> None:
        """Remember the state before the step's first micro-batch."""
        self._find_modules()
        self._step = step
        self._parts = 0
        self._problem = ""
        self._created = False
        buffers = self._tensors("_buffers")
        modules = {prefix: module for prefix, module, _ in self._modules}
        # The sums have no room for a buffer that was resized or replaced between steps: it must not change.
        self._averaged = {
            name: each
            for name, each in buffers.items()
            if self._summable.get(name) == (modules[name[: name.rfind(".") + 1]], each.numel())
        }
        self._buffers = {name: self._snapshot(name, each) for name, each in buffers.items()}
        self._differences: list[tuple[str, Tensor]] = []
        self.custom_buffers.begin(self._averaged)
        self.remember_parameters()

    def remember_parameters(self) -> None:
        """Take the parameters as they are now for those at the start of the step."""
        self._parameters = self._tensors("_parameters")
        self._versions = [version(each) for each in self._parameters.values()]
        hashed = [name for name in self._parameters if self.is_first_step or name in self._watched]
        self._before = {name: checksum(self._parameters[name]) for name in hashed}
        self._after: dict[str, list[Tensor]] = {name: [] for name in hashed}

    def end_part(self) -> None:
        """Note what a micro-batch has changed. Running statistics must have been restored."""
        self._parts += 1
        self._check_buffers()
        for (name, parameter), before in zip(self._parameters.items(), self._versions, strict=True):
            if version(parameter) != before and name not in self._watched:
                self._watched.add(name)
                self._after.setdefault(name, [])
                if self._parts > 1 and name not in self._before:
                    self._refuse(name, "is changed by some micro-batches and not by others")
        if self._parts <= 2:  # and after the last one
            self._hash_parameters()

    def summary(self) -> Summary:
        """Return what the other ranks must know; this waits for the device once."""
        self._check_parameters()
        if self._parts > 2:
            self._hash_parameters()
        sampled = self._sample()
        differences = [count for _, count in self._differences]
        hashes_after = [value for hashes in self._after.values() for value in hashes]
        rest = iter(read([*sampled, *differences, *self._before.values(), *hashes_after]))
        sample = _digest([next(rest) for _ in sampled])
        for name, _ in self._differences:
            if next(rest):
                self._refuse(name, "is changed in forward")
        if self.custom_buffers.unrepresentable:
            self._refuse(
                self.custom_buffers.unrepresentable, "is changed in forward, to values that are too large to be summed"
            )
        before = {name: next(rest) for name in self._before}
        self._changed = list[str]()
        for name, hashes in self._after.items():
            after = {next(rest) for _ in hashes}
            if len(after) > 1:
                self._refuse(name, "is changed in forward, from one micro-batch to the next")
            if after - {before.get(name)}:
                self._watched.add(name)
                self._changed.append(name)
                self._saw_repetition |= len(hashes) > 1
        is_due = self._compares and self._step % FULL_CHECK_STEPS == 0
        written = [inf if ACCUMULATES in each.values() else _digest(each) for each in self.custom_buffers.written]
        high, low = max(written, default=-inf), min(written, default=inf)
        return Summary(
            sample=sample,
            negated_sample=-sample,
            needs_check=is_due or self._created,
            is_first_step=self.is_first_step,
            has_problem=bool(self._problem),
            changed_parameters=bool(self._changed),
            saw_repetition=self._saw_repetition,
            was_idle=not self._parts,
            written=high,
            negated_written=inf if high == inf else -low,
        )

    def needs_repetition(self, told: Summary, parts: int) -> bool:
        """Must the ranks compute again, to show that a change of parameters happens once and on all of them?"""
        unproven = told.was_idle or (parts > 1 and not told.saw_repetition)
        return bool(told.changed_parameters and not told.has_problem and unproven)

    def check(self, told: Summary, parts: int, reduce: Reduce, rank: int, ranks: int) -> bool:
        """Raise the same error on all ranks if the result would depend on them. Return False if a rank was lost."""
        unproven = self.needs_repetition(told, parts)
        if unproven and self._changed:
            self._refuse(self._changed[0], "is changed in forward, which ranks may run more or less often")
        if told.has_problem or unproven:
            if (problems := _gather(self._problem, reduce, rank, ranks)) is None:
                return False
            raise in_step(HpcdlError(min(filter(None, problems.values()))))
        writes_differ = told.written + told.negated_written != 0
        if parts > 1 and writes_differ:
            if (written := _gather(self.custom_buffers.written, reduce, rank, ranks)) is None:
                return False
            self._refuse_written([each for tables in written.values() for each in tables])
            raise in_step(HpcdlError(self._problem))
        samples_differ = told.sample + told.negated_sample != 0
        is_due = told.needs_check or told.is_first_step or told.changed_parameters or samples_differ
        if is_due and not self._compare(bool(told.is_first_step), reduce, rank, ranks):
            return False
        self.is_first_step = False
        return True

    # ---- on this rank --------------------------------------------------------------------------------------------

    def _find_modules(self) -> None:
        self._modules = [
            (path and f"{path}.", module, declared(module)) for path, module in self._model.named_modules()
        ]

    def _tensors(self, kind: str) -> dict[str, Tensor]:
        """The parameters or buffers by name, without those declared local."""
        return {
            prefix + name: each
            for prefix, module, rules in self._modules
            for name, each in getattr(module, kind).items()
            if each is not None and not (rules and rules.get(name) == "local")
        }

    def _snapshot(self, name: str, buffer: Tensor) -> tuple[torch.Size, torch.dtype, Tensor | None]:
        return buffer.shape, buffer.dtype, None if name in self._averaged else bits(buffer).clone()

    def _hash_parameters(self) -> None:
        for name, hashes in self._after.items():
            hashes.append(checksum(self._parameters[name]))

    def _check_buffers(self) -> None:
        buffers = self._tensors("_buffers")
        for name in self._buffers.keys() - buffers.keys():
            self._refuse(name, "is removed in forward")
        for name, now in buffers.items():
            if name not in self._buffers:
                self._buffers[name] = self._snapshot(name, now)
                self._created = True
                if self._parts > 1:
                    self._refuse(name, "is created by some micro-batches and not by others")
                continue
            shape, dtype, before = self._buffers[name]
            if (now.shape, now.dtype) != (shape, dtype):
                self._refuse(name, f"changes from {dtype} {tuple(shape)} to {now.dtype} {tuple(now.shape)} in forward")
            elif before is not None and not is_known_equal(bits(now), before):
                self._differences.append((name, _differs(bits(now), before)))

    def _check_parameters(self) -> None:
        self._find_modules()
        for name, each in self._tensors("_parameters").items():
            if self._parameters.get(name) is not each:
                self._refuse(name, "is created or replaced in forward")
            elif name not in self._summed and each.requires_grad and each.grad is not None:
                self._problem = self._problem or (
                    f"{name} was unfrozen or added after the exact sums were set up, so its gradient is not summed: "
                    "create ExactGradients, or wrap the model, again after such a change"
                )

    def _refuse_written(self, tables: list[dict[str, int | str]]) -> None:
        """Name a buffer to which the micro-batches, one for each table, have not all written the same."""
        for name in sorted({name for table in tables for name in table}):
            values = {table.get(name) for table in tables}
            if ACCUMULATES in values:
                self._refuse(name, "is a sum to which forward adds", may_average=True)
            elif len(values) > 1:
                self._refuse(name, "is changed in forward, and not seen to be a moving average", may_average=True)

    def _refuse(self, name: str, what: str, *, may_average: bool = False) -> None:
        short = name.rpartition(".")[2]
        rule = f'{{"{short}": "local"}} if it is a cache, or its value does not affect training'
        if may_average:
            rule = f'{{"{short}": "mean"}} if it is a moving average or a schedule, or {rule}'
        self._problem = self._problem or (
            f"{name} {what}, so exact sums cannot be bitwise reproducible on any number of ranks. Update it between "
            f"steps, identically on all ranks; or give its module the attribute exact_state = {rule}"
        )

    def _shared(self, *, with_caches: bool) -> dict[str, Tensor]:
        """The tensors that all ranks must hold alike. An evaluation on one rank may grow a non-persistent buffer."""
        caches = {prefix + name for prefix, each, _ in self._modules for name in each._non_persistent_buffers_set}
        names = self._original if with_caches else self._original - caches
        return self._parameters | {name: each for name, each in self._tensors("_buffers").items() if name in names}

    def _sample(self) -> list[Tensor]:
        tensors = [*self._shared(with_caches=False).values()] if self._compares else []
        if not tensors:
            return []
        hashes = []
        for number in range(self._step * SAMPLED_TENSORS, (self._step + 1) * SAMPLED_TENSORS):
            turn, place = divmod(number, len(tensors))
            values = bits(tensors[place])
            start = turn % (len(values) // SAMPLED_ELEMENTS + 1) * SAMPLED_ELEMENTS
            hashes.append(checksum(values[start : start + SAMPLED_ELEMENTS]))
        return hashes

    # ---- between the ranks ---------------------------------------------------------------------------------------

    def _compare(self, is_first_step: bool, reduce: Reduce, rank: int, ranks: int) -> bool:
        """Compare all tensors. A rank without a micro-batch may lack the buffers that forward creates."""
        shared = _hashes(self._shared(with_caches=is_first_step).items() if self._compares else ())
        created = _hashes(each for each in self._tensors("_buffers").items() if each[0] not in self._original)
        vote = (_digest(created), -_digest(created)) if self._parts else (-inf, -inf)
        said = torch.from_numpy(np.array([_digest(shared), -_digest(shared), *vote, self._created], np.float32))
        if not reduce(said, "max"):
            return False
        high, low, high_created, low_created, any_created = said.tolist()
        shared_differ = high != -low
        if not shared_differ and (high_created == -low_created or not any_created):
            return True
        mine: dict[str, str] | None = shared
        if not shared_differ:
            mine = created if self._parts else None
        if (tables := _gather(mine, reduce, rank, ranks)) is None:
            return False
        tables = {rank: table for rank, table in tables.items() if table is not None}
        names = dict.fromkeys(name for table in tables.values() for name in table)
        name = next(name for name in names if len({table.get(name) for table in tables.values()}) > 1)
        common, votes = Counter(table.get(name) for table in tables.values()).most_common(1)[0]
        others = [rank for rank, table in tables.items() if table.get(name) != common]
        error = DriftError(
            f"{name} is not the same on all ranks (rank {others[0]} differs), so they would train different models. "
            "Call broadcast_parameters(model) after creating or loading the model, and change it alike on all ranks. "
            f'If forward sets it and it is a cache, give its module exact_state = {{"{name.rpartition(".")[2]}": '
            '"local"}. If processors only round differently, pass compare_parameters=False'
        )
        if shared_differ and not is_first_step and 2 * votes > len(tables):
            error.outvoted = others
            error.tensor = name
        raise in_step(error)


def _differs(now: Tensor, before: Tensor) -> Tensor:
    if now.shape != before.shape:  # a sparse buffer with other entries
        return now.new_ones((), dtype=torch.int64)
    return torch.count_nonzero(now != before.to(now.device))


def _hashes(named: Iterable[tuple[str, Tensor]]) -> dict[str, str]:
    tensors = dict(named)
    values = read([checksum(each) for each in tensors.values()])
    return {name: f"{[*each.shape]} {value}" for (name, each), value in zip(tensors.items(), values, strict=True)}


def _digest(value: object) -> int:
    """A hash that a float32 holds exactly."""
    return crc32(json.dumps(value, sort_keys=True).encode()) >> 8


def _gather(value: object, reduce: Reduce, rank: int, ranks: int) -> dict[int, Any] | None:
    """Every rank's value by all-reduces, the only call that survivors have; None if a rank was lost."""
    text = np.frombuffer(json.dumps(value).encode(), np.uint8)
    longest = torch.from_numpy(np.array([len(text)]))
    if not reduce(longest, "max"):
        return None
    table = np.zeros((ranks, int(longest) // 4 + 1), np.int32)
    table[rank].view(np.uint8)[: len(text)] = text
    if not reduce(torch.from_numpy(table), "sum"):
        return None
    return {rank: json.loads(row.tobytes().rstrip(b"\0")) for rank, row in enumerate(table) if row.any()}
