"""Horovod's launcher for functions, which is refused."""

from typing import Any, NoReturn


def run(*args: Any, **kwargs: Any) -> NoReturn:
    """Raise NotImplementedError."""
    raise NotImplementedError(
        "hpcdl has no horovod.run: call the function directly, and start the program by mpiexec -n N hpcdl run SCRIPT"
    )
