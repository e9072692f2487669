"""Synchronous data-parallel training of any PyTorch module: every rank has a copy, and all apply the same gradients."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import nn
from torch.autograd.graph import register_multi_grad_hook

from hpcdl.errors import HpcdlError
from hpcdl.ranks.launch import cores_per_rank, under_launcher
from hpcdl.torch.exact import ExactReducer
from hpcdl.torch.objects import broadcast_parameters, copy_from_root
from hpcdl.torch.private import in_backward, tensors_in
from hpcdl.torch.reducer import Reducer, own_communicator

if TYPE_CHECKING:
    from mpi4py import MPI


class DistributedDataParallel(nn.Module):
    """A module whose backward pass ends with the same averaged gradients on all ranks.

    For programs whose ranks know each other by mpi4py. Where there is a process group take torch's own over the backend
    "hpcdl": it costs the same time, and can do more, as with uneven data.

    At the start the parameters and buffers of rank 0 are copied to all ranks. The gradients lie side by side in buckets
    (on one node in memory that its ranks share), which are all-reduced in a fixed order; when `backward` returns, all
    is done, and the buffers (running statistics) are rank 0's again. So clipping acts on the averaged gradients, every
    optimiser works, and all ranks stay equal to the last bit. Making one and every synchronising `backward` are
    collective calls; `forward` is not.

    - `comm`: an mpi4py intracommunicator, COMM_WORLD by default.
    - `bucket_cap_mb`: how many MiB of gradients are reduced at once.
    - `algorithm`: one of `hpcdl.algorithms()`, or a function of your own.
    - `average`: the mean over the ranks, else the sum, which needs `zero_grad()` ahead of every step's gradients.
    - `overlap`: reduce each bucket on a thread as soon as its gradients are there. "auto" does so only where that pays:
      where a rank has a core to spare, or on a GPU. Otherwise all buckets are reduced at the end of backward. It takes
      an MPI with MPI.THREAD_MULTIPLE.
    - `wire_dtype`: torch.bfloat16 or torch.float16: what 32-bit gradients travel as between nodes; they are added in
      float32. Inside a node there is no wire, and it changes nothing.
    - `compare_parameters`: False if the ranks' may differ, as where processors of several kinds round a step of the
      optimiser each in its own way. Else some numbers of one parameter are compared in every step, another one each
      time: where ranks have drifted apart all raise a `MismatchError`.
    - `same_result`: the same bits on any number of ranks. Each `backward` is a micro-batch, all but a rank's last one
      under `no_sync()`; a rank with none calls `reducer.reduce()`. Gradients and running statistics become the mean
      over all micro-batches. A rank holds the gradient of each of its micro-batches until then, and `.grad` is None.

    `reducer.hook` is the function that adds up one bucket, and can be replaced by another ahead of the first step, as
    `hpcdl.compress.Compression` does. What is unfrozen, exchanged or converted later is not reduced: wrap the module
    anew behind that. Sparse gradients become dense ones.

    After Li et al. 2020, PyTorch Distributed, arXiv 2006.15704; tensor fusion: Sergeev and Del Balso 2018, Horovod,
    arXiv 1802.05799, section 4.
    """

    def __init__(
        self,
        module: nn.Module,
        comm: MPI.Intracomm | None = None,
        *,
        bucket_cap_mb: float = 25,
        algorithm: str | Callable[..., Any] = "auto",
        average: bool = True,
        overlap: bool | str = "auto",
        wire_dtype: torch.dtype | None = None,
        compare_parameters: bool = True,
        same_result: bool = False,
    ) -> None:
        super().__init__()
        _check_launch()
        if wire_dtype not in (None, torch.bfloat16, torch.float16):
            raise ValueError(f"wire_dtype is torch.bfloat16, torch.float16 or None, not {wire_dtype}")
        if same_result and (wire_dtype or overlap is True):
            raise ValueError("same_result sums 32-bit integers after backward: leave out wire_dtype and overlap=True")
        self.module = module
        broadcast_parameters(module, comm)
        options: dict[str, Any] = {"algorithm": algorithm, "average": average, "compare_parameters": compare_parameters}
        if same_result:
            self.reducer: Reducer = ExactReducer(module, comm, **options)
            return
        options |= {"bucket_cap_mb": bucket_cap_mb, "wire_dtype": wire_dtype}
        self.reducer = Reducer(module.named_parameters(), comm, overlap=_overlaps(overlap, comm, module), **options)
        meeting = own_communicator(comm)
        self.reducer.then = lambda: copy_from_root(module.buffers(), meeting, 0)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """What the module gives."""
        if torch.is_grad_enabled() and not in_backward():
            self.reducer.settle()
        outputs = self.module(*args, **kwargs)
        # A hook of a parameter could not tell when backward has ended: under reentrant checkpoints a small backward
        # pass of its own ends for every block. The outputs' gradients come ahead of all others, in the outermost one.
        tensors = [each for each in tensors_in(outputs) if each.grad_fn is not None]
        if tensors:
            register_multi_grad_hook(tensors, self.reducer.begin, mode="any")
        return outputs

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Inside, gradients add up on each rank alone; the next backward pass outside reduces the sum."""
        before, self.reducer.synchronises = self.reducer.synchronises, False
        try:
            yield
        finally:
            self.reducer.synchronises = before

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """The module's own, with its plain keys: what is saved can be loaded without this wrapper."""
        return self.module.state_dict(*args, **kwargs)

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Plain keys, or those that torch's own wrapper writes, which begin with "module."."""
        if not self.module.state_dict().keys() & state_dict.keys():
            state_dict = {name.removeprefix("module."): value for name, value in state_dict.items()}
        return self.module.load_state_dict(state_dict, *args, **kwargs)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a wrapped module is not copied or pickled with its wrapper: copy its .module, and wrap that")


def _overlaps(wanted: bool | str, comm: MPI.Intracomm | None, module: nn.Module) -> bool:
    """Is there to be a thread that reduces beside backward?"""
    from mpi4py import MPI

    threads = MPI.Query_thread() == MPI.THREAD_MULTIPLE
    if wanted is True and not threads:
        raise HpcdlError(
            "overlap=True has a thread call MPI beside the main one, so MPI must be started with MPI.THREAD_MULTIPLE, "
            "which mpi4py asks for by default: leave mpi4py.rc.thread_level and mpi4py.rc.threads alone, use an MPI "
            "that has it, or pass overlap=False"
        )
    if wanted == "auto":
        # Without a core for it the thread was measured to cost more than it hides.
        on_gpu = any(each.is_cuda for each in module.parameters())
        wanted = on_gpu or cores_per_rank(MPI.COMM_WORLD if comm is None else comm) > 1
    return threads and bool(wanted)


def _check_launch() -> None:
    """torchrun tells processes who they are by variables, and starts no MPI."""
    from mpi4py import MPI

    world = os.environ.get("WORLD_SIZE", "")
    if world.isdecimal() and int(world) > MPI.COMM_WORLD.size == 1 and not under_launcher():
        raise HpcdlError(
            f"{world} processes (WORLD_SIZE), each MPI rank 0 of 1: torchrun starts no MPI, so each would train alone. "
            f"Start them by mpiexec -n {world} python ..., or by srun"
        )
