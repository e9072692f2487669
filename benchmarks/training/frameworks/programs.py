"""Trainings of 10 million parameters as their frameworks have them written, for run.py: none names hpcdl."""

import os
import sys
from itertools import count
from pathlib import Path

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

RANKS, BATCH, WIDTH = int(os.environ["RANKS"]), 16, 2048
COMPARED, STEPS = 6, 18


def data():
    x = torch.randn(STEPS * BATCH * RANKS, 784)
    return TensorDataset(x, x[:, :10].argmax(1))


def network():
    layers = [each for inputs in (784, WIDTH, WIDTH) for each in (nn.Linear(inputs, WIDTH), nn.Tanh())]
    return nn.Sequential(*layers, nn.Linear(WIDTH, 10))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.05)


def loop(model, optimizer, batches, backward=torch.Tensor.backward):
    for x, y in batches:
        optimizer.zero_grad()
        backward(cross_entropy(model(x), y))
        optimizer.step()


def lightning():
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, batch, _):
            return cross_entropy(self.net(batch[0]), batch[1])

        def validation_step(self, batch, number):
            self.log("loss", self.training_step(batch, number), sync_dist=True)

        configure_optimizers = sgd

    trainer = Trainer(accelerator="cpu", devices=RANKS, strategy="ddp", max_epochs=1, enable_progress_bar=False)
    trainer.fit(Module(), DataLoader(data(), BATCH), DataLoader(data(), 256))


def transformers():
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    model = GPT2LMHeadModel(GPT2Config(n_layer=3, n_head=8, n_embd=512, vocab_size=1024, n_positions=16))
    texts = [{"input_ids": x, "labels": x} for x in torch.randint(1024, (STEPS * RANKS, 16))]
    arguments = TrainingArguments(use_cpu=True, max_steps=STEPS, per_device_train_batch_size=1, disable_tqdm=True)
    Trainer(model, arguments, train_dataset=texts).train()


def accelerate():
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), network()
    loop(*accelerator.prepare(model, sgd(model), DataLoader(data(), BATCH)), accelerator.backward)


def ignite():
    import ignite.distributed as idist
    from ignite.engine import create_supervised_trainer

    def train(_):
        model = idist.auto_model(network())
        trainer = create_supervised_trainer(model, idist.auto_optim(sgd(model)), cross_entropy)
        trainer.run(idist.auto_dataloader(data(), batch_size=BATCH * RANKS))

    with idist.Parallel(backend="gloo") as parallel:
        parallel.run(train)


def deepspeed(stage):
    from deepspeed import initialize

    model = network()
    settings = {"train_micro_batch_size_per_gpu": BATCH}
    settings["zero_optimization"] = {"stage": int(stage), "reduce_bucket_size": 10**7}
    optimizer = torch.optim.Adam(model.parameters(), 1e-4)
    engine, _, batches, _ = initialize(model=model, optimizer=optimizer, training_data=data(), config=settings)
    for x, y in batches:
        engine.backward(cross_entropy(engine(x), y))
        engine.step()


def compiled():
    dist.init_process_group("gloo")
    model, samples = torch.compile(DistributedDataParallel(network())), data()
    loop(model, sgd(model), DataLoader(samples, BATCH, sampler=DistributedSampler(samples)))


def main():
    """Watch a training from outside, and save its weights after the steps that are compared."""
    steps = count(1)

    def stepped(optimizer, *_):
        if next(steps) == COMPARED:
            weights = [each.detach().flatten() for group in optimizer.param_groups for each in group["params"]]
            torch.save(torch.cat(weights), f"weights-{dist.get_rank()}.pt")
            if dist.get_rank() == 0:
                Path("backend").write_text(dist.group.WORLD.name())

    register_optimizer_step_post_hook(stepped)
    torch.manual_seed(0)
    globals()[sys.argv[1]](*sys.argv[2:])


if __name__ == "__main__":
    main()
