"""A curve of run.py's figure, as JSON: mpiexec -n 4 python benchmarks/techniques/same_result/loss_curve.py torch|hpcdl

Both wrappers see the same 4 micro-batches in each step, and the network has no dropout and no batch norm: only the
order of the sums depends on the ranks.
"""

import hashlib
import json
import sys
from contextlib import nullcontext
from math import fsum

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.launch import master
from hpcdl.tasks import digits
from hpcdl.torch import DistributedDataParallel

STEPS, PARTS = 200, 4


def main() -> None:
    """Train, and print the losses and the hash of the model."""
    comm, ours = MPI.COMM_WORLD, sys.argv[1] == "hpcdl"
    torch.set_num_threads(1)
    torch.manual_seed(0)
    (images, labels), network, losses = digits.data()[0], digits.model("cnn"), []
    torch.distributed.init_process_group(
        "gloo", "tcp://" + ":".join(master(comm)), rank=comm.rank, world_size=comm.size
    )
    model = DistributedDataParallel(network, same_result=True) if ours else nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    for _ in range(STEPS):
        mine, found = torch.randint(len(images), (PARTS, 16))[comm.rank :: comm.size], []
        optimizer.zero_grad()
        for number, some in enumerate(mine, 1):
            with nullcontext() if number == len(mine) else model.no_sync():
                loss = nn.functional.cross_entropy(model(images[some]), labels[some])
                (loss if ours else loss / len(mine)).backward()
            found.append(loss.item())
        optimizer.step()
        losses.append(fsum(comm.allreduce(found)) / PARTS)
    if comm.rank == 0:
        weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
        print(json.dumps([losses, hashlib.sha256(weights.tobytes()).hexdigest()]))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
