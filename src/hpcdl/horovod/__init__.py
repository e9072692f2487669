"""Horovod's names for PyTorch: `import hpcdl.horovod as hvd`. docs/pytorch/horovod.md says what differs."""

from hpcdl.horovod import elastic  # noqa: F401
from hpcdl.horovod.functions import allgather_object, broadcast_object, broadcast_optimizer_state, broadcast_parameters  # noqa: F401
from hpcdl.horovod.mpi_ops import *  # noqa: F403
from hpcdl.horovod.optimizer import DistributedOptimizer  # noqa: F401
from hpcdl.horovod.sets import WORLD, Handle  # noqa: F401
from hpcdl.horovod.sync_batch_norm import SyncBatchNorm  # noqa: F401
