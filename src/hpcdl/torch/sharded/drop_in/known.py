"""The optimiser classes that are known to update each tensor on its own, and so are sharded by default."""

from __future__ import annotations

from torch import optim
from torch.optim import Optimizer

from hpcdl.torch.optim.joint import members_of
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.sharded import wrapped

CLASSES = (*wrapped.ELEMENTWISE, LARS, optim.Adafactor, optim.SparseAdam, optim.Muon)
LIBRARY_CLASSES = {
    "lion_pytorch": ("Lion",),
    "pytorch_optimizer": ("AdaBelief", "AdamP", "AdEMAMix", "CAME", "Lion", "SGDP"),
    "schedulefree": ("AdamWScheduleFree", "RAdamScheduleFree", "SGDScheduleFree"),
    "timm": (
        *("AdaBelief", "AdafactorBigVision", "AdamP", "AdamWLegacy", "Adan", "Adopt"),
        *("Lars", "Lion", "NAdamW", "RMSpropTF", "SGDP", "SGDW"),
    ),
    "torch_optimizer": ("AdaBelief", "AdaBound", "DiffGrad", "Lamb", "Yogi"),
    "transformers": ("Adafactor",),
}
"""By package, so that none has to be imported. tests/programs/library_optimizers.py compares them with one process.

A class does not belong here if any of its options couples tensors, as `max_grad_norm` of timm's Lamb does, or if it
keeps a tensor's statistic in its group, as timm's Adafactor does.
"""


def is_known_independent(optimizer: Optimizer) -> bool:
    """Return whether the optimiser is of a known class. A subclass is not, since it may change the step."""
    return all(_is_known(wrapped.class_of(member)) for member in members_of(optimizer))


def _is_known(kind: type) -> bool:
    package = kind.__module__.partition(".")[0]
    return kind in CLASSES or kind.__qualname__ in LIBRARY_CLASSES.get(package, ())
