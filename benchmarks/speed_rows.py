"""The rows and columns of the speed map."""

SIZES = (16, 1 << 10, 16 << 10, 256 << 10, 4 << 20, 32 << 20)

MAP = {
    "allreduce": "allreduce",
    "planned": "allreduce, planned",
    "fresh": "allreduce, new array",
    "fresh_torch": "allreduce, new tensor",
    "iallreduce": "iallreduce",
    "ring": "allreduce, ring",
    "binary_blocks": "allreduce, binary blocks",
    "float16": "allreduce, float16",
    "bfloat16": "allreduce, bfloat16",
    "reduce_scatter": "reduce_scatter",
    "allgather": "allgather",
    "broadcast": "broadcast",
}
"""The rows of the picture and of the geometric mean, with their labels."""
EXTRA = ("fresh_ring", "fresh_halving", "fresh_binary_blocks", "reduce", "alltoall", "gather", "scatter")
"""Further rows against MPI's own calls."""
OWN = ("float16/float32", "bfloat16/float32", "fresh/kept")
"""Rows whose baseline is another call of hpcdl."""

GROUPS = {"map": tuple(MAP), "extra": EXTRA, "own": OWN, "all": (*MAP, *EXTRA, *OWN)}
