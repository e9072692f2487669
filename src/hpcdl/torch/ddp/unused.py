"""Parameters that no rank has used in a step."""

from __future__ import annotations

from hpcdl.torch.checksums import read
from hpcdl.torch.ddp.agreement import GlobalStatus
from hpcdl.torch.ddp.core import BucketReducer


def expose_residuals(reducer: BucketReducer, _: GlobalStatus) -> None:
    """Give an unused parameter a gradient if a compression hook has written non-zero values into its slot.

    Error feedback can send a residual of earlier steps, which the optimiser would miss if `.grad` stayed None.
    """
    if reducer.hook is reducer.allreduce:
        return
    unused = [slot for slot in reducer.slots if slot.parameter.grad is None and slot.parameter.requires_grad]
    for slot, has_residual in zip(unused, read([slot.view.any() for slot in unused]), strict=True):
        if has_residual:
            slot.set_as_gradient()
