"""Sum a CuPy array and a torch tensor over all GPUs, with one rank for each: mpiexec -n 2 python gpu.py

`make run-gpu` installs CuPy and runs this; without a GPU, on an emulator.
"""

import sys
import time
from contextlib import suppress

import numpy as np

import hpcdl

rank, size = hpcdl.rank(), hpcdl.size()
local_rank = hpcdl.local_rank()
try:
    import cupy

    gpu = local_rank % cupy.cuda.runtime.getDeviceCount()
    cupy.cuda.Device(gpu).use()  # without this line all ranks share GPU 0
except (ImportError, RuntimeError) as error:
    raise RuntimeError(
        f"CuPy cannot use a GPU: {error}\nInstall it for a CUDA version that both the driver and the GPU support, as "
        "`make run-gpu` does: pip install '.[cuda12]', or '.[cuda13]' from driver 580 and compute capability 7.5 on"
    ) from error
model = cupy.cuda.runtime.getDeviceProperties(gpu)["name"].decode()
sys.stdout.write(f"rank {rank}, local rank {local_rank}, takes cuda:{gpu} ({model})\n")
sys.stdout.flush()

libraries = {"CuPy": (cupy.asarray, cupy.asnumpy)}  # how each copies an array to the GPU, and back
with suppress(ImportError):
    import torch

    if torch.cuda.is_available():
        torch.cuda.set_device(gpu)
        libraries["torch"] = (lambda array: torch.from_numpy(array).cuda(), lambda tensor: tensor.cpu().numpy())

is_real = "emulated" not in model.lower()
pattern = np.arange(1 << 24 if is_real else 1 << 18, dtype="float32") % 251
for library, (upload, download) in libraries.items():
    for algorithm in ("ring", "halving" if size.bit_count() == 1 else "folded", "binary_blocks", "auto"):
        x = upload(pattern + rank)
        hpcdl.allreduce(x, algorithm=algorithm)  # in place: now x is the sum over all ranks
        np.testing.assert_array_equal(download(x), pattern * size + sum(range(size)))

        with hpcdl.plan_allreduce(x, algorithm=algorithm) as plan:  # for a sum that is repeated
            began = time.perf_counter()
            for _ in range(10 if is_real else 1):
                plan()  # it returns when the GPU has finished
            bus_bandwidth = 2 * (size - 1) / size * x.nbytes * 10 / (time.perf_counter() - began) / 1e9
            speed = f", {bus_bandwidth:.1f} GB/s" if is_real else ""
            if rank == 0:
                print(f"{library}, {algorithm}: right, route: {plan.route or 'none'}{speed}", flush=True)
