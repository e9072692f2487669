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

SUMS = ("allreduce", "planned", "iallreduce", "ring", "binary_blocks")
HOSTS = {
    **{row: MAP[row] for row in SUMS},
    **{row: row for row in ("reduce_scatter", "allgather", "alltoall")},
    "rotating_broadcast": "broadcast",
    "barrier": "barrier",
}
"""The rows of the map between hosts. There the root rotates: with one root, MPI's calls would overlap each other."""
LONG_ONLY, LONG_BYTES = ("ring", "binary_blocks"), 256 << 10
"""Between hosts, the algorithms for long vectors are in the map from this size on, and in a table below it."""
WITH_OUT = {f"{row}_out": f"{row.replace('_', ' ')}, with out" for row in SUMS}
FABRIC = WITH_OUT | HOSTS
"""On the stand-in for a fabric, copies count: so the sums are measured both with `out` and in place."""
STAND_IN, FABRIC_RUNS = "stand-in for a fabric", 5

RAGGED = ("gatherv", "scatterv", "allgatherv", "allgatherv_displs", "alltoallv")
"""The blocking v calls, which have a geometric mean of their own."""
TRANSPOSES, TRANSPOSE_BYTES = ("alltoallw_slabs", "alltoallw_pencils"), 64 << 10
"""alltoallw as a distributed FFT uses it, and the size from which it is summarised."""
COUNTS = (*RAGGED, *TRANSPOSES, "ialltoallv")
OVER_EQUAL = tuple(f"{name}v/{name}" for name in ("gather", "scatter", "allgather", "alltoall", "ialltoall"))
"""Calls with counts against hpcdl's own with equal pieces. Here a size is that of one piece."""

GROUPS = {
    "map": tuple(MAP),
    "extra": EXTRA,
    "own": OWN,
    "hosts": tuple(HOSTS),
    "long": ("allreduce", "rotating_broadcast", "allgather", "reduce_scatter", "allgatherv"),
    "fabric": tuple(FABRIC),
    "counts": COUNTS,
    "over_equal": OVER_EQUAL,
    "all": (*MAP, *EXTRA, *OWN),
}
ROWS = tuple(dict.fromkeys((*GROUPS["all"], *FABRIC, *COUNTS, *OVER_EQUAL)))
