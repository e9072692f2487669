"""The variables outside a module that its forward pass uses: globals, closures, and attributes of other objects.

They are found by following the names in the program's own code. Libraries are not looked into.
"""

from __future__ import annotations

import dis
import random
import sys
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from hpcdl.train.data.randomness import GENERATORS, WIDTH

SMALL_BYTES = 2**20
"""A larger array or tensor outside the module is not copied."""
LIBRARIES = {*sys.stdlib_module_names, "torch", "numpy", "hpcdl", "mpi4py", "transformers", "peft"}
"""Their code and their objects, such as loggers and communicators, are not looked into."""
STATELESS = {
    *("torch", "numpy", "hpcdl", "transformers", "peft", "einops"),
    *("builtins", "abc", "argparse", "collections", "contextlib", "enum"),
    *("functools", "itertools", "logging", "math", "operator", "random", "types", "typing", "warnings"),
}
"""The libraries whose results depend only on their arguments, and on generators that are restored."""
MISSING = object()
"""The value of a variable that does not exist."""
_INTERNAL_ATTRIBUTES = {*vars(nn.Module())} - {"_forward_hooks", "_forward_pre_hooks"}
_IMPLICIT_METHODS = ("forward", "__call__", "__enter__", "__exit__", "__getattr__", "__getitem__", "__setitem__")


class Variable(NamedTuple):
    """A name in a dict of globals or attributes, in a class, or in a closure's cell."""

    owner: dict[str, Any] | type | CellType
    name: str

    def get(self) -> Any:
        """Return its value, or MISSING."""
        if isinstance(self.owner, CellType):
            with suppress(ValueError):
                return self.owner.cell_contents
            return MISSING
        return (vars(self.owner) if isinstance(self.owner, type) else self.owner).get(self.name, MISSING)

    def set(self, value: Any) -> None:
        """Assign a value. MISSING deletes the variable."""
        owner = self.owner
        name = "cell_contents" if isinstance(self.owner, CellType) else self.name
        if value is self.get():
            return
        if value is MISSING:
            if isinstance(owner, dict):
                owner.pop(name)
            else:
                delattr(owner, name)
        elif isinstance(owner, dict):
            owner.update({name: value})
        else:
            setattr(owner, name, value)


class Names(NamedTuple):
    """The names in some code, other than local variables."""

    reads: Counter[str]
    """In how many places each is read."""
    writes: set[str]


class Usage:
    """Finds the names and outside variables that a module's forward pass and further functions can reach."""

    def __init__(self, module: nn.Module, *functions: Any) -> None:
        self.names = Names(Counter(), set())
        self.is_opaque = False
        """Whether it may use state that is in no variable, such as an iterator, a clock or another library."""
        self._variables: dict[tuple[int, str], Variable] = {}
        self._modules = {id(submodule): submodule for submodule in module.modules()}
        self._packages = {_package(cls) for submodule in self._modules.values() for cls in type(submodule).__mro__}
        self._visited_by_id: dict[int, Any] = {}
        self._namespaces: list[Any] = []
        pending = [*self._modules.values(), *functions]
        while pending:
            while pending:
                if id(value := pending.pop()) not in self._visited_by_id:
                    self._visited_by_id[id(value)] = value
                    pending += self._referents(value)
            pending = [*self._named_attributes()]
        self.is_opaque |= bool(self.names.reads["globals"] or self.names.reads["setattr"])

    def variables(self, model_names: Names) -> list[Variable]:
        """Return the variables that may change, given the names in the whole model and its loss."""
        writes = self.names.writes | model_names.writes
        return [
            variable for variable in self._variables.values() if variable.name in writes or _is_mutable(variable.get())
        ]

    def is_counter(self, variable: Variable, model_names: Names) -> bool:
        """Return whether a variable is read in only one place, as in `calls += 1` or `log.append(x)`."""
        reads = max(self.names.reads[variable.name], model_names.reads[variable.name])
        return reads < 2 and not isinstance(variable.get(), GENERATORS)

    def _referents(self, value: Any) -> list[Any]:
        """Return what can be reached from a value. Attributes follow later, if the code names them."""
        if isinstance(value, Tensor | np.ndarray):
            self.is_opaque |= isinstance(value, np.ndarray) and value.nbytes > SMALL_BYTES
            self.is_opaque |= isinstance(value, Tensor) and is_large(value)
            return []
        if isinstance(value, nn.Module):
            if id(value) in self._modules:
                return [
                    type(value),
                    *(member for name, member in vars(value).items() if name not in _INTERNAL_ATTRIBUTES),
                ]
            self.is_opaque |= self._should_follow(_package(type(value))) or any((value._modules, value._buffers))
            return []
        if isinstance(value, FunctionType):
            return self._function_referents(value)
        if isinstance(value, partial):
            return [value.func, *value.args, *value.keywords.values()]
        if isinstance(value, MethodType | BuiltinMethodType | MethodWrapperType):
            return [value.__self__, getattr(value, "__func__", None)]
        if isinstance(value, staticmethod | classmethod | property):
            return [value.fget if isinstance(value, property) else value.__func__]
        if isinstance(value, list | tuple | set | deque | dict):
            self.is_opaque |= len(value) > WIDTH
            return [] if len(value) > WIDTH else [*(value.values() if isinstance(value, dict) else value)]
        if isinstance(value, GENERATORS):
            self.is_opaque |= isinstance(value, random.SystemRandom)
            return []
        return self._object_referents(value)

    def _function_referents(self, function: FunctionType) -> list[Any]:
        """Record the names that a function's code uses, and return the values of its globals, closure and defaults."""
        referents = [vars(function).get("__wrapped__")]
        if not self._should_follow(str(function.__globals__.get("__name__")).partition(".")[0]):
            return referents
        code = function.__code__
        is_new = id(function.__code__) not in self._visited_by_id
        self._visited_by_id[id(code)] = code
        self._namespaces.append(vars(function))
        for operation, name in _named_operations(code):
            if operation == "IMPORT_NAME":
                self.is_opaque |= name.partition(".")[0] not in STATELESS
            elif operation.startswith("LOAD"):
                self.names.reads[name] += is_new
            else:
                self.names.writes.add(name)
            if operation.endswith("GLOBAL"):
                referents += self._add_variable(function.__globals__, name)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            referents += self._add_variable(cell, name)
        return [*referents, *(function.__defaults__ or ())]

    def _object_referents(self, value: Any) -> list[Any]:
        """Queue the namespaces of an object or a class to be searched for names, and return what else it refers to."""
        cls = value if isinstance(value, type | ModuleType) else type(value)
        self.is_opaque |= isinstance(value, Iterator)
        if isinstance(value, type):
            self._namespaces += [base for base in value.__mro__ if self._should_follow(_package(base))]
            return []
        is_plain = cls is not value and _package(cls) in ("types", "argparse")  # a namespace of options
        if not (self._should_follow(_package(cls)) or is_plain):
            return [getattr(value, "__dict__", {}).get("__wrapped__")]
        if isinstance(attributes := getattr(value, "__dict__", None), dict):
            self._namespaces.append(attributes)
        else:
            self.is_opaque = True
        return [cls]

    def _should_follow(self, package: str) -> bool:
        """Return whether a package is the program's or the module's own. Note any other that may have state."""
        file = str(getattr(sys.modules.get(package), "__file__", ""))
        is_installed = "site-packages" in file or "dist-packages" in file
        if package not in LIBRARIES and (package in self._packages or not is_installed):
            return True
        self.is_opaque |= package.lstrip("_") not in STATELESS
        return False

    def _named_attributes(self) -> Iterator[Any]:
        """Yield the values of the queued namespaces' attributes that the code names."""
        names = {*_IMPLICIT_METHODS, *self.names.reads, *self.names.writes}
        for owner in self._namespaces:
            attributes: Mapping[str, Any] = vars(owner) if isinstance(owner, type) else owner
            for name in names & attributes.keys():
                yield from self._add_variable(owner, name)

    def _add_variable(self, owner: Any, name: str) -> list[Any]:
        """Record a variable. Return its value in a list, or nothing if it is known already."""
        if (id(owner), name) in self._variables:
            return []
        variable = self._variables[id(owner), name] = Variable(owner, name)
        return [variable.get()]


def is_large(tensor: Tensor) -> bool:
    """Return whether a tensor has more than SMALL_BYTES."""
    return not nn.parameter.is_lazy(tensor) and tensor.numel() * tensor.element_size() > SMALL_BYTES


def _package(kind: type | ModuleType) -> str:
    return str(kind.__name__ if isinstance(kind, ModuleType) else kind.__module__).partition(".")[0]


def _is_mutable(value: Any) -> bool:
    if isinstance(value, tuple):
        return any(map(_is_mutable, value))
    return isinstance(value, (list, dict, set, deque, Tensor, np.ndarray, *GENERATORS))


@cache
def _named_operations(code: CodeType) -> list[tuple[str, str]]:
    """Return the operation and the name of each instruction that names anything but a local variable."""
    suffixes = ("_GLOBAL", "_DEREF", "_ATTR", "_METHOD", "IMPORT_NAME")
    operations = [
        (instruction.opname, instruction.argval)
        for instruction in dis.get_instructions(code)
        if instruction.opname.endswith(suffixes)
    ]
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return operations + [pair for inner in nested for pair in _named_operations(inner)]
