"""Random lives of a model end with the weights that torch's wrapper over gloo gives, on all three interfaces."""

import copy
import gc
import io
import random
import warnings
import weakref
from contextlib import ExitStack, nullcontext

import pytest
from mpi4py import MPI
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import SMALL, data, flat, loss_of, network  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, broadcast_parameters  # noqa: E402

pytestmark = pytest.mark.ranks(2)
EVENTS = 14


class Extrapolating(torch.optim.Optimizer):
    """Steps along twice the gradient less the last one, which it keeps without a copy unless it `clones`."""

    def __init__(self, parameters, clones):
        super().__init__(parameters, {"clones": clones})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p -= 0.02 * (2 * p.grad - self.state[p].get("last", p.grad))
            self.state[p]["last"] = p.grad.clone() if self.defaults["clones"] else p.grad


class Life:
    """One model under an interface: "torch", "wrapper", "optimizer" or "horovod". Its events are its methods."""

    def __init__(self, interface, comm, seed):
        self.interface, self.comm, self.random = interface, comm, random.Random(seed)
        self.views = self.random.random() < 0.5
        self.model = self.module = network()
        self.optimizer = Extrapolating(self.module.parameters(), self.views)
        self.is_wrapped, self.supplied = False, None
        self.tensors, self.earlier = [], []
        """What a program leaves lying around: losses and outputs, and wrappers that it has replaced."""
        self.batches = 0
        self.local_phases = ExitStack()

    def loss(self):
        self.batches += 1
        self.tensors.append(loss_of(self.model, data(self.batches, self.comm.rank)))
        return self.tensors[-1]

    def wrap(self):
        """Also again, while the earlier wrapper may live on."""
        keeps_earlier, overlap = self.random.random() < 0.5, self.random.random() < 0.5
        options = {"gradient_as_bucket_view": self.views}
        if not self.is_wrapped:  # the state of local steps differs between the ranks
            self.optimizer = Extrapolating(self.module.parameters(), self.views)
        if self.interface == "torch":
            self.drop_wrapper()
            self.model = nn.parallel.DistributedDataParallel(self.module)
        elif self.interface == "wrapper":
            self.earlier += [self.model] * keeps_earlier
            self.model = DistributedDataParallel(self.module, self.comm, overlap=overlap, **options, **SMALL)
        elif self.interface == "optimizer":
            broadcast_parameters(self.module, self.comm)
            DistributedOptimizer(self.optimizer, comm=self.comm, overlap=overlap, **options, **SMALL)
        else:
            hvd.broadcast_parameters(self.module, 0)
            hvd.DistributedOptimizer(self.optimizer, **options)
        self.is_wrapped = True

    def drop_wrapper(self):
        wrapper = weakref.ref(self.model)
        self.model, self.earlier = self.module, []
        if self.interface == "torch" and wrapper() not in (None, self.module):
            gc.collect()

    def unwrap(self):
        self.drop_wrapper()
        if self.interface == "horovod" and self.is_wrapped:  # a process set keeps its optimisers
            self.local_phases.enter_context(self.optimizer.skip_synchronize())
        self.optimizer = Extrapolating(self.module.parameters(), self.views)
        self.is_wrapped = False

    def train(self, passes=1):
        to_none, change = self.random.random() < 0.6, self.random.choice(["", "", "scale", "replace", "clip"])
        if self.supplied is None:
            self.optimizer.zero_grad(to_none)
        else:
            self.supplied.zero_()
        for left in reversed(range(passes)):
            with self.model.no_sync() if left and self.model is not self.module else nullcontext():
                self.loss().backward()
        # Backward has then added to the tensor that the optimiser keeps, which is reduced only while it is the `.grad`.
        replaces_kept = change == "replace" and not (self.views or to_none)
        if (change == "clip" or replaces_kept) and hasattr(self.optimizer, "synchronize"):
            self.optimizer.synchronize()
        gradients = [p.grad for p in self.module.parameters()] if self.supplied is None else [self.supplied]
        if change == "clip":
            torch._foreach_clamp_max_(gradients, 0.05)
        elif change == "scale" or (change and self.supplied is not None):
            torch._foreach_mul_(gradients, 0.5)
        elif change:
            for p in self.module.parameters():
                p.grad = 0.5 * p.grad
        self.optimizer.step()

    def accumulate(self):
        self.train(self.random.choice([2, 3, 6]))

    def evaluate(self):
        with torch.set_grad_enabled(self.random.random() < 0.5):
            self.loss()

    def supply(self):
        """Make all gradients pieces of one tensor, which is then cleared and clipped as a whole."""
        parameters = list(self.module.parameters())
        self.supplied = torch.zeros_like(flat(self.module))
        for p, piece in zip(parameters, self.supplied.split([p.numel() for p in parameters]), strict=True):
            p.grad = piece.view_as(p)

    def release(self):
        self.supplied = None
        self.module.zero_grad()

    def copy(self, duplicate=copy.deepcopy):
        self.module, self.model, self.optimizer = duplicate((self.module, self.model, self.optimizer))
        self.supplied = None

    def reload(self):
        self.copy(reloaded if self.comm.size == MPI.COMM_WORLD.size else copy.deepcopy)

    def load_state(self):
        for each in self.model, self.optimizer:
            each.load_state_dict(reloaded(each.state_dict()))

    def live(self):
        """Return the events, and the weights after each."""
        others = ["wrap", "unwrap", "accumulate", "evaluate", "supply", "release", "copy", "reload", "load_state"]
        events = ["wrap", *self.random.choices(["train"] * 5 + ["wrap", *others], k=EVENTS), "train", "train"]
        weights = []
        for event in events:
            getattr(self, event)()
            weights.append(flat(self.module))
        self.drop_wrapper()
        self.local_phases.close()
        return events, weights


def reloaded(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


@pytest.mark.parametrize("nodes", ["2", "1+1"])
@pytest.mark.parametrize("seeds", [range(2), range(2, 12), range(12, 100)], ids=["few", "more", "many"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["many", "more"])
def test_a_life_ends_with_the_weights_of_torchs_wrapper(comm, begin, seeds, nodes):
    # Each life collects garbage several times, and would scan all that earlier tests have left on these ranks.
    gc.collect()
    gc.freeze()
    begin("gloo")
    for seed in seeds:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            events, right = Life("torch", comm, seed).live()
        with on_nodes(comm, nodes) as on:
            hvd.init(on)
            try:
                for interface in "wrapper", "optimizer", "horovod":
                    with warnings.catch_warnings(record=True) as caught:
                        warnings.simplefilter("always")
                        _, got = Life(interface, on, seed).live()
                    off = [number for number, each in enumerate(got) if (each - right[number]).abs().max() > 1e-10]
                    assert not off, f"seed {seed}, {interface}: {events[: off[0] + 1]}"
                    assert not [each.message for each in caught if each.category is RuntimeWarning]
            finally:
                hvd.shutdown()
