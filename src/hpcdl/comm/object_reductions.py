"""Run an action before a communicator's first reduction of objects, in which mpi4py blocks while it holds the GIL.

It duplicates the communicator there, so the progress thread stands still until all ranks have arrived. MPI has no hook
for communicators that it has not yet created, and mpi4py's option is read only at import. So its methods are wrapped.
"""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Callable, Collection
from functools import wraps
from typing import Any

from mpi4py import MPI

METHODS = ("reduce", "allreduce", "scan", "exscan")


def before_first_reduction(action: Callable[[MPI.Comm], object]) -> None:
    """Call `action` with each communicator, before this rank's first reduction of objects on it."""
    keyval = MPI.Comm.Create_keyval()  # like mpi4py's own, a duplicate does not inherit it

    def wrap(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def reduction(self: MPI.Comm, *arguments: Any, **keywords: Any) -> Any:
            if not self or self.Get_attr(keyval):
                return method(self, *arguments, **keywords)
            action(self)
            result = method(self, *arguments, **keywords)
            self.Set_attr(keyval, True)
            return result

        return reduction

    wrap_methods(METHODS, wrap)


def wrap_methods(
    names: Collection[str],
    wrap: Callable[[Callable[..., Any]], Callable[..., Any]],
    classes: Collection[type] = (MPI.Comm, MPI.Intracomm, MPI.Intercomm),
) -> None:
    """Replace these methods of all communicators, or of other classes, by what `wrap` returns for each."""
    for comm_class in classes:
        (namespace,) = gc.get_referents(vars(comm_class))  # an extension type refuses setattr
        namespace.update({name: wrap(namespace[name]) for name in names if name in namespace})
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(comm_class))
