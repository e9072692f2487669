"""A small network trained as one would with Horovod: mpiexec -n 2 python examples/horovod_style.py"""

import torch
from torch import nn

import hpcdl.horovod as hvd

hvd.init()
torch.manual_seed(hvd.rank())  # every rank starts with other weights, until they are broadcast
model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 2))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)

random = torch.Generator().manual_seed(hvd.rank())  # and has samples of its own
inputs = torch.randn(512, 20, generator=random)
labels = (inputs[:, 0] * inputs[:, 1] > 0).long()
for epoch in range(5):
    for images, classes in zip(inputs.split(32), labels.split(32), strict=True):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images), classes)
        loss.backward()
        optimizer.step()
    mean = hvd.allreduce(loss.detach())
    if hvd.rank() == 0:
        print(f"epoch {epoch + 1}: loss {mean:.4f} over {hvd.size()} ranks")
hvd.shutdown()
