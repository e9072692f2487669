"""hpcdl: hand-written collectives for distributed deep-learning training, over mpi4py.

Importing this starts no MPI; the first collective does.
"""

from hpcdl import collectives, compat
from hpcdl.api import (
    algorithms,
    allgather,
    allgatherv,
    allreduce,
    alltoall,
    alltoallv,
    barrier,
    broadcast,
    choose,
    empty,
    explain,
    gather,
    iallgather,
    iallreduce,
    ialltoall,
    ibarrier,
    ibroadcast,
    igather,
    ireduce,
    ireduce_scatter,
    iscatter,
    local_rank,
    local_size,
    plan_allgather,
    plan_allreduce,
    plan_alltoall,
    plan_barrier,
    plan_broadcast,
    plan_gather,
    plan_reduce,
    plan_reduce_scatter,
    plan_scatter,
    rank,
    reduce,
    reduce_scatter,
    scatter,
    sent_bytes,
    share,
    size,
    zeros,
)
from hpcdl.errors import HpcdlError, MismatchError, RankEndedError, RankFailedError, UnsupportedArrayError
from hpcdl.preemption import preemption
from hpcdl.ranks.workers import keep_from_mpi
from hpcdl.watching.ends import take_others_along

__version__ = "0.3.0"

__all__ = [
    "HpcdlError",
    "MismatchError",
    "RankEndedError",
    "RankFailedError",
    "UnsupportedArrayError",
    "algorithms",
    "allgather",
    "allgatherv",
    "allreduce",
    "alltoall",
    "alltoallv",
    "barrier",
    "broadcast",
    "choose",
    "collectives",
    "empty",
    "explain",
    "gather",
    "iallgather",
    "iallreduce",
    "ialltoall",
    "ibarrier",
    "ibroadcast",
    "igather",
    "ireduce",
    "ireduce_scatter",
    "iscatter",
    "local_rank",
    "local_size",
    "plan_allgather",
    "plan_allreduce",
    "plan_alltoall",
    "plan_barrier",
    "plan_broadcast",
    "plan_gather",
    "plan_reduce",
    "plan_reduce_scatter",
    "plan_scatter",
    "preemption",
    "rank",
    "reduce",
    "reduce_scatter",
    "scatter",
    "sent_bytes",
    "share",
    "size",
    "zeros",
]

take_others_along()
keep_from_mpi()
compat.install()
