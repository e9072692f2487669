"""A whole training with a loop of your own: mpiexec -n 2 python own_loop.py, or sbatch run.sbatch own_loop.py

Stop it by SIGUSR1 or SIGTERM and start it again on any number of ranks: it ends with the same model, bit for bit.
"""

import argparse
import sys
from contextlib import nullcontext

import torch
from tensorboardX import SummaryWriter
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcdl
from hpcdl.tasks.images import load
from hpcdl.torch import DistributedDataParallel, ExactSampler, average_metrics, load_checkpoint, save_checkpoint

PARTS, SAMPLES, PATIENCE = 8, 16, 3  # micro-batches of a step; samples of each; epochs without progress


class Augmented(TensorDataset):
    """A sample's random shift depends on the epoch and its index, and not on the worker that loads it."""

    def __getitem__(self, key):
        epoch, index = key
        image, label = super().__getitem__(index)
        shift = torch.randint(-2, 3, (2,), generator=torch.Generator().manual_seed(epoch * len(self) + index))
        return image.roll(shift.tolist(), (0, 1)), label


@torch.no_grad()
def validate(model, batches):
    """The accuracy over all ranks. They share out whole batches, so it is the same for any number of them."""
    model.eval()
    hits = [hit for n in ExactSampler(batches) for hit in (model(batches[n][0]).argmax(1) == batches[n][1]).tolist()]
    model.train()
    return round(average_metrics({"accuracy": sum(hits) / max(1, len(hits))}, weights=len(hits))["accuracy"], 9)


def train(epochs, folder, stop, board):
    """Train, or resume; gives the exit status."""
    torch.set_num_threads(1)  # the bits depend on it
    torch.manual_seed(0)
    seen, held_out = ((torch.from_numpy(x) / 255, torch.from_numpy(y)) for x, y in load()[1:])  # your data here
    data, batches = Augmented(*seen), list(DataLoader(TensorDataset(*held_out), 100))
    layers = nn.Flatten(), nn.Linear(784, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10)
    model = DistributedDataParallel(nn.Sequential(*layers), same_result=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    saved = load_checkpoint(folder, model=model, optimizer=optimizer, per_rank=False)  # from any number of ranks
    step, history = (saved.step, saved.extra) if saved else (0, [])  # the accuracy of each epoch
    steps, mine = len(data) // (PARTS * SAMPLES), range(hpcdl.rank(), PARTS, hpcdl.size())

    for epoch in range(len(history), epochs):
        if len(history) > PATIENCE and max(history[-PATIENCE:]) <= max(history[:-PATIENCE]):
            break
        order = torch.randperm(len(data), generator=torch.Generator().manual_seed(epoch)).split(SAMPLES)
        left = range(step - epoch * steps, steps)
        keys = [[(epoch, index) for index in order[n * PARTS + part].tolist()] for n in left for part in mine]
        loader = iter(DataLoader(data, batch_sampler=keys, num_workers=1))
        for _ in left:
            optimizer.zero_grad()
            for part in mine:
                images, labels = next(loader)
                torch.manual_seed(step * PARTS + part)  # for dropout
                with nullcontext() if part == mine[-1] else model.no_sync():
                    nn.functional.cross_entropy(model(images), labels).backward()  # averaged over all PARTS
            if not mine:  # more ranks than micro-batches
                model.reducer.reduce()
            optimizer.step()
            step += 1
            if stop():
                save_checkpoint(folder, model=model, optimizer=optimizer, step=step, extra=history)
                return 75  # run.sbatch queues the job again
        history.append(validate(model, batches))
        save_checkpoint(folder, model=model, optimizer=optimizer, step=step, extra=history)
        if board:
            board.add_scalar("accuracy", history[-1], step)
            print(f"epoch {epoch + 1}: accuracy {history[-1]:.1%}", flush=True)
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--folder", default="saved", help="for checkpoints and TensorBoard")
    given = parser.parse_args()
    with hpcdl.preemption() as stop, nullcontext() if hpcdl.rank() else SummaryWriter(given.folder) as board:
        status = train(given.epochs, given.folder, stop, board)
    sys.exit(status)
