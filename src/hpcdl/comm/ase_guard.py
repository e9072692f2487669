"""Keep ASE, the library for atomic structures, from turning parallel because hpcdl has imported mpi4py.

ASE chooses its communicator at its first use. If mpi4py is imported by then, rank 0 alone reads and writes ASE's files.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib.util import find_spec
from traceback import walk_stack
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from hpcdl.comm.after_import import after_import

MODULE = "ase.parallel"


def guard() -> None:
    """Have ASE choose as if mpi4py were not imported, unless the program has imported it itself."""
    if MODULE in sys.modules or find_spec("ase"):
        after_import(MODULE, _wrap_choice)


def _wrap_choice() -> None:
    """Wrap the function that chooses ASE's communicator. ASE does not call it if the program has set one."""
    parallel = sys.modules[MODULE]
    choose = getattr(parallel, "_get_comm", None)
    if choose is None or getattr(parallel, "mpiworld_module", None) or _is_mpi_program():
        return
    # Let ASE choose again if it has already taken all ranks, as older versions do at their import.
    chosen: Any = getattr(parallel.world, "comm", None) if type(parallel.world) is parallel.MPI else parallel.world
    if type(chosen) is parallel.MPI4PY and chosen.comm is sys.modules["mpi4py.MPI"].COMM_WORLD:
        parallel.world.__class__, parallel.world.comm = parallel.MPI, None
    # In ASE 3.22, sys.modules holds only a proxy of the module.
    choose.__globals__["_get_comm"] = partial(_choose, choose)


def _choose(choose: Callable[[], Any]) -> Any:
    """Call ASE's function, which without mpi4py still finds the communicators of GPAW and Asap."""
    if _is_mpi_program():
        return choose()
    modules = {name: module for name, module in sys.modules.copy().items() if name != "mpi4py"}
    without_mpi4py = SimpleNamespace(**vars(sys) | {"modules": modules})
    return FunctionType(choose.__code__, choose.__globals__ | {"sys": without_mpi4py})()


def _is_mpi_program() -> bool:
    """Return whether the program's own modules, or its running functions, hold a module or an object of mpi4py."""
    modules = [vars(module) for module in sys.modules.copy().values() if type(module) is ModuleType]
    namespaces = [namespace for namespace in modules if _is_programs_own(namespace)]
    for frame, _ in walk_stack(sys._getframe()):
        if _is_programs_own(frame.f_globals):
            namespaces += [frame.f_globals, frame.f_locals]
    return any(_has_mpi4py([*namespace.values()]) for namespace in namespaces)


def _is_programs_own(namespace: Mapping[str, Any]) -> bool:
    """Return whether these are the globals of the script, or of a module that is no installed library."""
    package = str(namespace.get("__name__")).partition(".")[0]
    if package in ("__main__", "__mp_main__"):
        return True
    is_library = package in sys.stdlib_module_names or package in ("hpcdl", "mpi4py", "ase")
    file = str(namespace.get("__file__") or "")
    return bool(file) and not is_library and "-packages/" not in file


def _has_mpi4py(values: Iterable[object]) -> bool:
    modules = [value.__name__ if type(value) is ModuleType else type(value).__module__ for value in values]
    return any(str(module).partition(".")[0] == "mpi4py" for module in modules)
