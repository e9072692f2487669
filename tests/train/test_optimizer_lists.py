"""Each member of a list of optimisers behaves as it does alone."""

import shutil
from copy import deepcopy

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn, optim  # noqa: E402

from hpcdl.torch.optim.joint import JointOptimizer  # noqa: E402
from hpcdl.train import Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.usefixtures("world"),
    pytest.mark.filterwarnings("ignore:.*is not sharded:RuntimeWarning"),
]


class Outer(optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.inner = optim.Adam(self.param_groups, lr)
        self.param_groups = self.inner.param_groups

    def step(self):
        self.inner.step()

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.param_groups = self.inner.param_groups


class Nested(Outer):
    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state["inner"])


class Counting(optim.Adam):
    count = 0

    def step(self):
        self.count += 1
        if self.count % 3:
            super().step()

    def state_dict(self):
        return super().state_dict() | {"count": self.count}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.count = state["count"]


class Global(optim.SGD):
    def step(self):
        self.state["steps"] = self.state.get("steps", 0) + 1
        if self.state["steps"] % 3:
            super().step()


class Keeping(optim.SGD):
    def zero_grad(self):
        for each in self.param_groups[0]["params"]:
            each.grad = None if each.grad is None else each.grad / 2


@pytest.mark.parametrize("kind", [Outer, Nested, Counting, Global, Keeping])
@pytest.mark.thorough(but="Outer")
def test_members_step_and_resume_as_they_do_alone(kind):
    def run(join):
        parameters, saved = [nn.Parameter(torch.ones(3) * each) for each in (1, 2)], None
        for _ in range(2):
            optimizers = join([kind([each], 0.1) for each in parameters])
            for each, state in zip(optimizers, saved or (), strict=False):
                each.load_state_dict(state)
            for _ in range(4):
                for each in optimizers:
                    each.zero_grad()
                sum(each.square().sum() for each in parameters).backward()
                for each in optimizers:
                    each.step()
                    for group in each.param_groups:
                        group["lr"] *= 0.9
            saved = deepcopy([each.state_dict() for each in optimizers])
        return parameters

    torch.testing.assert_close(run(lambda each: [JointOptimizer(each)]), run(list), rtol=0, atol=0)


OPTIONS = {
    "replicated": {},
    "sharded": {"shard": "optimizer"},
    "fp16": {"precision": "fp16"},
    "averaged": {"ema": 0.5, "warmup_steps": 2},
    "one rank resumes": {},
}


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.parametrize("kind", [Outer, Counting])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["Outer-fp16", "Counting-sharded"])
def test_a_resumed_list_trains_the_model_of_one_optimiser(comm, folder, tmp_path, kind, name):
    def trained(optimizer, comm=comm, **options):
        x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
        make = lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))  # noqa: E731
        task = Task("list", make, (x, (x[:, 0] > 0).long()), None, optimizer=optimizer)
        return fit(
            task, from_options({"batch_size": 8, "lr": 0.02, **OPTIONS[name], **options}), comm
        ).model.state_dict()

    def listed(parameters):
        parameters = [*parameters]
        return [kind(parameters[:2], 0.1), kind(parameters[2:], 0.1)]

    trained(listed, max_steps=2, checkpoint=folder)
    if name == "one rank resumes":
        copy = shutil.copytree(folder, tmp_path / "copy") if comm.rank else None
        comm.Barrier()
        resumed = trained(listed, MPI.COMM_SELF, max_steps=6, checkpoint=copy or folder, resume=True)
    else:
        resumed = trained(listed, max_steps=6, checkpoint=folder, resume=True)
    torch.testing.assert_close(resumed, trained(lambda each: kind(each, 0.1), max_steps=6))
