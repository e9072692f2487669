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


def route_of(algorithm, routes, variables):
    """The rules of docs/collectives/gpu.md, for a machine with these routes."""
    if NCCL in routes and variables.get("NCCL", "1" if algorithm == "auto" else "0") == "1":
        return NCCL
    if IPC in routes and variables.get("CUDA_IPC") == "1":
        return IPC
    return POINTERS if POINTERS in routes and variables.get("CUDA_AWARE") != "0" else STAGED


def seconds_by_route(times):
    return {(*call, route): seconds for call in CALLS for route, seconds in times.items()}


def test_cuda_ipc_is_advised_where_it_is_faster_than_nccl():
    assert advice(seconds_by_route({STAGED: 100, NCCL: 20, IPC: 18})) == {"NCCL": "0", "CUDA_IPC": "1"}


def test_cuda_ipc_stays_off_where_staging_is_faster():
    assert advice(seconds_by_route({STAGED: 10, IPC: 18})) == {"CUDA_IPC": "0"}


def test_nccl_is_kept_where_staging_is_wrong():
    """Without it, what CUDA IPC does not serve would be staged."""
    assert advice(seconds_by_route({STAGED: 100, NCCL: 18, IPC: 16}), wrong=STAGED)["NCCL"] == "1"


def test_advice_avoids_a_wrong_route_and_is_no_slower_than_the_defaults():
    random = Random(0)
    for _ in range(500):
        routes = [STAGED, *(route for route in (NCCL, POINTERS, IPC) if random.random() < 0.7)]
        wrong = random.choice([None, None, *routes[1:]])
        sound = [route for route in routes if route != wrong]
        seconds = {(*call, route): random.uniform(1, 3) for call in CALLS for route in routes}
        variables = advice(seconds, wrong)
        for call in CALLS:
            advised = route_of(call[1], routes, variables)
            assert advised != wrong
            assert seconds[(*call, advised)] <= seconds[(*call, route_of(call[1], sound, {}))], (seconds, variables)
