"""Train task.py by a plain loop with torch's DDP: torchrun --nproc-per-node 2 ddp_loop.py KIND STEPS"""

import sys
from itertools import count, islice

import task
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

BATCH_SIZE = 64


def batches(data):
    """Yield this rank's shuffled batches, epoch after epoch."""
    for epoch in count():
        if isinstance(data, tuple):
            x, y = data
            order = torch.randperm(len(x), generator=torch.Generator().manual_seed(epoch))
            for rows in order[dist.get_rank() :: dist.get_world_size()].split(BATCH_SIZE):
                yield x[rows], y[rows]
        else:
            sampler = DistributedSampler(data)
            sampler.set_epoch(epoch)
            yield from DataLoader(data, BATCH_SIZE, sampler=sampler)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(task.model())
optimizer = task.optimizer(model.parameters())
training_data, _ = task.data(sys.argv[1])
for x, y in islice(batches(training_data), int(sys.argv[2])):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
dist.destroy_process_group()
