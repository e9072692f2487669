"""The acceptance run's settings make no call slower than the defaults do."""

import re
from itertools import product
from random import Random

from hpcdl.cli.doctor.gpu_checks import CORRECT, INCORRECT, IPC, NCCL, POINTERS, STAGED, Result
from hpcdl.cli.doctor.verdict import Entry, Results

CALLS = list(product(["cupy", "torch"], ["ring", "auto"]))


def advice(seconds, wrong=None):
    """Return the variables that are advised, given the times by (library, algorithm, route)."""
    results = Results(all_ranks="all 4")
    for (library, algorithm, route), time in seconds.items():
        result = Result(INCORRECT) if route == wrong else Result(CORRECT, "", time)
        results.sums[Entry(algorithm, route, library, 1 << 28, "all 4")] = result
    return dict(re.findall(r"HPCDL_(\w+)=(\d)", results.verdict([])[1]))


def route_of(library, algorithm, routes, variables):
    """The rules of docs/collectives/gpu.md, for a machine with these routes."""
    if NCCL in routes and variables.get("NCCL", "1" if algorithm == "auto" else "0") == "1":
        return NCCL
    if library == "cupy" and variables.get("CUDA_IPC") == "1":
        return IPC
    return POINTERS if POINTERS in routes and variables.get("CUDA_AWARE") != "0" else STAGED


def test_torch_keeps_nccl_where_cuda_ipc_is_faster_for_cupy():
    times = {STAGED: 100, NCCL: 20, IPC: 18}
    seconds = {(*call, route): times[route] for call in CALLS for route in times if (call[0], route) != ("torch", IPC)}
    assert advice(seconds) == {"NCCL": "1", "CUDA_IPC": "0"}


def test_cuda_ipc_is_advised_where_torch_has_nothing_better_than_staging():
    seconds = {(*call, STAGED): 100 for call in CALLS} | {(*call, IPC): 18 for call in CALLS[:2]}
    assert advice(seconds) == {"CUDA_IPC": "1"}


def test_torch_keeps_nccl_where_staging_is_wrong():
    times = {STAGED: 100, NCCL: 20, IPC: 18}
    seconds = {(*call, route): times[route] for call in CALLS for route in times if (call[0], route) != ("torch", IPC)}
    assert advice(seconds, wrong=STAGED) == {"NCCL": "1", "CUDA_IPC": "0"}


def test_advice_avoids_a_wrong_route_and_is_no_slower_than_the_defaults():
    random = Random(0)
    for _ in range(500):
        routes = [STAGED, *(route for route in (NCCL, POINTERS, IPC) if random.random() < 0.7)]
        wrong = random.choice([None, None, *routes[1:]])
        sound = [route for route in routes if route != wrong]
        seconds = {(*call, route): random.uniform(1, 3) for call in CALLS for route in routes}
        variables = advice({key: time for key, time in seconds.items() if key[::2] != ("torch", IPC)}, wrong)
        for call in CALLS:
            advised = route_of(*call, routes, variables)
            assert advised != wrong
            assert seconds[(*call, advised)] <= seconds[(*call, route_of(*call, sound, {}))], (seconds, variables)
