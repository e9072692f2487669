"""Models as libraries build them, converted and wrapped, train as one process does on the whole batch."""

import copy
import gc
import pickle
import threading
from weakref import WeakKeyDictionary

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch import (  # noqa: E402
    DistributedDataParallel,
    DistributedOptimizer,
    ShardedOptimizer,
    SyncBatchNorm,
    convert_sync_batchnorm,
)

pytestmark = pytest.mark.ranks(2)


class Activated(nn.BatchNorm2d):
    keeps_samples_apart = True

    def __init__(self, channels):
        super().__init__(channels)
        self.act = nn.PReLU()

    def forward(self, x):
        return self.act(super().forward(x))


class Pasted(nn.BatchNorm2d):
    """As timm's, it calls the function itself."""

    keeps_samples_apart = True

    def forward(self, x):
        self.num_batches_tracked += self.training
        x = functional.batch_norm(x, self.running_mean, self.running_var, self.weight, self.bias, self.training, 0.3)
        return x.relu_()


class Native(nn.BatchNorm2d):
    keeps_samples_apart = True

    def forward(self, x):
        x = torch.batch_norm(x, self.weight, None, self.running_mean, self.running_var, self.training, 0.2, 0.1, False)
        return x * x.mean((2, 3), keepdim=True) + self.bias.view(-1, 1, 1)


class Frozen(nn.BatchNorm2d):
    keeps_samples_apart = True

    def forward(self, x):
        return functional.batch_norm(x, self.running_mean, self.running_var, self.weight, self.bias, training=False)


class NeverTrains(nn.BatchNorm2d):
    def train(self, mode=True):
        return super().train(False)


class Nested(nn.BatchNorm2d):
    keeps_samples_apart = True

    def __init__(self, channels):
        super().__init__(channels, momentum=None)
        self.others = nn.Sequential(nn.BatchNorm2d(channels), Activated(channels))

    def forward(self, x):
        return super().forward(x) + self.others(x.sin())


class TorchsActivated(nn.SyncBatchNorm):
    keeps_samples_apart = True

    def forward(self, x):
        return super().forward(x).tanh()


class ByLoop(nn.BatchNorm2d):
    def forward(self, x):
        return x - sum(x.unbind()) / len(x)


class Declared(nn.BatchNorm2d):
    keeps_samples_apart = True

    def forward(self, x):
        self.largest = x.max().item()
        return super().forward(torch.stack([sample.sin() for sample in x]))


class Ghost(nn.BatchNorm2d):
    keeps_samples_apart = True

    def forward(self, x):
        return functional.batch_norm(x.view(-1, 8, *x.shape[2:]), None, None, training=True).view_as(x)


def network(*kinds):
    torch.manual_seed(0)
    layers = [each for kind in kinds for each in (nn.Conv2d(4, 4, 1), kind(4))]
    return nn.Sequential(*layers).double().train()


def batch(step, comm):
    """The whole batch, and this rank's half."""
    whole = torch.randn(8, 4, 3, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(step))
    whole[4:] += 1
    return whole, whole.chunk(2)[comm.rank]


def assert_trains_as_one_process(model, plain, comm, call=None):
    optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (plain, model)]
    for step in range(2):
        for forward, optimizer, x in zip(
            (plain, model if call is None else call), optimizers, batch(step, comm), strict=True
        ):
            optimizer.zero_grad()
            forward(x).sin().mean().backward()
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-9, atol=1e-9)


@pytest.fixture
def no_optimisers(monkeypatch):
    """Forget the optimisers that other tests have left, under which torch's SyncBatchNorm would not be local."""
    monkeypatch.setattr("hpcdl.torch.norm_owners._communicators", WeakKeyDictionary())


@pytest.mark.usefixtures("no_optimisers")
@pytest.mark.parametrize("kind", [Activated, Pasted, Native, Frozen, NeverTrains, Nested, TorchsActivated, Declared])
@pytest.mark.thorough(only="Nested")
def test_a_subclass_keeps_its_behaviour_and_gets_global_statistics(comm, kind):
    plain = network(kind, nn.BatchNorm2d)
    converted = convert_sync_batchnorm(convert_sync_batchnorm(copy.deepcopy(plain)), comm)
    assert isinstance(converted[1], kind) and isinstance(converted[1], SyncBatchNorm)
    model = DistributedDataParallel(converted, comm)
    assert_trains_as_one_process(model, plain, comm)
    if comm.rank == 0:
        x, _ = batch(5, comm)
        for kept in copy.deepcopy(model), pickle.loads(pickle.dumps(model)):
            torch.testing.assert_close(kept.eval()(x), plain.eval()(x))


@pytest.mark.exhaustive
def test_a_converted_subclass_may_be_compiled(comm):
    plain = network(Pasted, Activated)
    model = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    assert_trains_as_one_process(model, plain, comm, torch.compile(model, backend="aot_eager"))


def test_a_converted_layer_may_be_the_root_and_hold_others(comm):
    plain = network(Nested)[1]
    model = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    assert_trains_as_one_process(model, plain, comm)


def test_a_forward_of_its_own_must_be_declared_on_several_ranks(comm):
    x = batch(0, comm)[0]
    model = convert_sync_batchnorm(network(ByLoop), comm)
    with pytest.raises(ValueError, match=r"`ByLoop\.keeps_samples_apart = True`"):
        model(x)
    assert model.eval()(x).shape == x.shape
    torch.testing.assert_close(convert_sync_batchnorm(network(ByLoop), MPI.COMM_SELF)(x), network(ByLoop)(x))


def test_timms_layer_needs_no_declaration_but_a_subclass_that_overrides_it_does(comm):
    timms = type("BatchNormAct2d", (nn.BatchNorm2d,), {"forward": Pasted.forward, "__module__": "timm.layers.norm_act"})
    plain = network(type("Inheriting", (timms,), {}))
    model = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    assert_trains_as_one_process(model, plain, comm)
    with pytest.raises(ValueError, match="keeps_samples_apart"):
        convert_sync_batchnorm(network(type("Own", (timms,), {"forward": ByLoop.forward})), comm)(batch(0, comm)[1])


def test_a_subclass_that_cannot_be_synchronised_is_refused_by_name(comm):
    with pytest.raises(ValueError, match=r"'1' \(SyncGhost\) cannot be synchronised"):
        convert_sync_batchnorm(network(Ghost), comm)(batch(0, comm)[1])
    patched = network(nn.BatchNorm2d)
    patched[1].forward = patched[1].forward
    with pytest.raises(ValueError, match="'1' cannot be synchronised"):
        convert_sync_batchnorm(patched, comm)


@pytest.mark.parametrize("activation", [nn.RReLU, nn.Dropout, nn.ReLU])
def test_a_subclass_and_its_hooks_run_once_in_each_pass(comm, activation):
    model = convert_sync_batchnorm(network(Activated), comm)
    model[1].act = activation()
    model[1].lock = threading.Lock()  # so that it cannot be copied
    called = []
    with nn.modules.module.register_module_forward_hook(lambda module, *_: called.append(module)):
        for step in range(2):
            model(batch(step, comm)[1])
    assert called == [model[0], model[1].act, model[1], model] * 2


@pytest.mark.parametrize("when", ["before wrapping", "after wrapping", "beside a process group"])
def test_torchs_sync_batch_norm_is_synchronised(comm, begin, when):
    plain = network(nn.BatchNorm2d, nn.BatchNorm2d)
    plain[3].eval()
    if when == "beside a process group":
        begin("gloo")
    convert = nn.SyncBatchNorm.convert_sync_batchnorm
    if when == "after wrapping":
        model = convert(DistributedDataParallel(copy.deepcopy(plain), comm))
    else:
        model = DistributedDataParallel(convert(copy.deepcopy(plain)), comm)
    assert_trains_as_one_process(model, plain, comm)
    assert isinstance(model.module[1], nn.SyncBatchNorm)


WRAPPERS = {
    "distributed": lambda optimizer, model, comm: DistributedOptimizer(optimizer, comm=comm),
    "sharded": lambda optimizer, model, comm: ShardedOptimizer(optimizer, model, comm=comm),
    "sharded, no model": lambda optimizer, model, comm: ShardedOptimizer(optimizer, comm=comm),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("is_converted_first", [True, False])
def test_an_optimiser_synchronises_torchs_layers_in_its_model(comm, request, wrapper, is_converted_first):
    def bare(channels):
        return nn.BatchNorm2d(channels, affine=False, track_running_stats=False)

    plain = network(nn.BatchNorm2d, bare, lambda channels: nn.BatchNorm2d(channels).requires_grad_(False))
    convert = nn.SyncBatchNorm.convert_sync_batchnorm
    model = convert(copy.deepcopy(plain)) if is_converted_first else copy.deepcopy(plain)
    trained = ([each for each in module.parameters() if each.requires_grad] for module in (plain, model))
    reference, inner = (torch.optim.SGD(parameters, 0.1) for parameters in trained)
    request.addfinalizer(gc.unfreeze)
    gc.freeze()  # which hides all objects from a search of the heap
    optimizers = reference, WRAPPERS[wrapper](inner, model, comm)
    if not is_converted_first:
        model = convert(model)
    for step in range(2):
        for module, optimizer, x in zip((plain, model), optimizers, batch(step, comm), strict=True):
            optimizer.zero_grad()
            module(x).sin().mean().backward()
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-9, atol=1e-9)


@pytest.mark.thorough
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_an_optimiser_synchronises_a_backbone_that_has_none_of_its_parameters(comm, wrapper):
    plain = network(nn.BatchNorm2d)
    backbone, head = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(plain)), nn.Linear(2, 2)
    _optimizer = WRAPPERS[wrapper](torch.optim.SGD(head.parameters(), 0.1), head, comm)
    whole, share = batch(0, comm)
    plain(whole)
    backbone(share)
    torch.testing.assert_close(backbone.state_dict(), plain.state_dict(), rtol=1e-9, atol=1e-9)


@pytest.mark.thorough
@pytest.mark.usefixtures("no_optimisers")
def test_a_dropped_optimiser_synchronises_nothing_even_before_it_is_freed(comm, request):
    request.addfinalizer(gc.enable)
    gc.disable()
    cycle = [DistributedOptimizer(torch.optim.SGD(nn.Linear(2, 2).parameters(), 0.1), comm=comm)]
    cycle.append(cycle)
    del cycle
    layer = nn.SyncBatchNorm(2)
    layer(torch.randn(3, 2))
    assert type(layer) is nn.SyncBatchNorm


def test_torchs_layer_takes_the_communicator_of_the_optimiser_that_trains_its_model(comm):
    model, other = nn.Sequential(nn.Linear(2, 2), nn.SyncBatchNorm(2, affine=False)), nn.Linear(2, 2)
    other_comm = comm.Dup()
    _first = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), comm=comm)
    _second = DistributedOptimizer(torch.optim.SGD(other.parameters(), 0.1), comm=other_comm)
    model(torch.randn(3, 2))
    assert model[1].comm == comm
    other_comm.Free()


def test_same_result_refuses_torchs_sync_batch_norm_unless_it_is_frozen(comm):
    DistributedDataParallel(network(TorchsActivated).eval(), comm, same_result=True)
    with pytest.raises(ValueError, match=r"nn.SyncBatchNorm \('1'\).*use BatchNorm"):
        DistributedDataParallel(network(TorchsActivated), comm, same_result=True)


@pytest.mark.parametrize("same_result", [False, True])
def test_one_rank_alone_may_keep_and_use_copies(comm, same_result):
    plain = network(Frozen)
    model = DistributedDataParallel(copy.deepcopy(plain), comm, same_result=same_result)
    if comm.rank == 0:
        x = batch(0, comm)[0].requires_grad_()
        average = torch.optim.swa_utils.AveragedModel(model).requires_grad_(False)
        average.update_parameters(model)
        average(x).sum().backward()
        best = pickle.loads(pickle.dumps(copy.deepcopy(copy.copy(model))))
        best.load_state_dict(model.state_dict())
        best.require_backward_grad_sync = best.broadcast_buffers = True
        torch.autograd.grad(best.train(not same_result)(x).sum(), x)
        assert best.unused_parameters == []
    if same_result:
        model(batch(0, comm)[1]).sum().backward()
    else:
        assert_trains_as_one_process(model, plain, comm)


@pytest.mark.parametrize("how", ["wrapper", "eval", "module", "checkpoint", "unfrozen"])
def test_a_copy_connects_when_it_first_trains(comm, how):
    plain = network(Activated, nn.BatchNorm2d).train(how != "eval")
    original = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    model = copy.deepcopy(original.requires_grad_(how != "unfrozen")).requires_grad_()
    calls = {
        "module": model.module,
        "unfrozen": model.module,
        "checkpoint": lambda x: checkpoint(model, x.requires_grad_(), use_reentrant=True),
    }
    if how == "checkpoint":
        model.eval(), plain.eval()
    assert_trains_as_one_process(model, plain, comm, calls.get(how))


@pytest.mark.parametrize("training", [True, False])
def test_a_copy_with_exact_sums_has_the_bits_of_the_original(comm, training):
    original = DistributedDataParallel(network(nn.BatchNorm2d).float().train(training), comm, same_result=True)
    models = original.train(training), copy.deepcopy(original)
    for model in models:
        with model.no_sync():
            model(batch(0, comm)[1].float()).sin().mean().backward()
        model(batch(1, comm)[1].float()).sin().mean().backward()
    states = [[*each.buffers(), *(p.grad for p in each.parameters())] for each in models]
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_copies_that_differ_raise_and_get_rank_0s_parameters(comm):
    model = copy.deepcopy(DistributedDataParallel(nn.Linear(1, 1, bias=False), comm))
    nn.init.constant_(model.module.weight, comm.rank + 1)
    with pytest.raises(RuntimeError, match="broadcast_parameters"):
        model(torch.ones(1)).backward()
    assert model.module.weight == 1


class Clamped(nn.Linear):
    def forward(self, x):
        with torch.no_grad():
            for each in self.clamped:
                each.clamp_(-5, 5)
        return super().forward(x)


@pytest.mark.parametrize("where", ["forward", "forward, all", "evaluation", "loop"])
def test_exact_sums_accumulate_for_a_parameter_that_is_changed_in_place(comm, where):
    torch.manual_seed(0)
    plain = Clamped(3, 2)
    plain.clamped = {"forward": [plain.bias], "loop": []}.get(where, [plain.weight, plain.bias])
    model = DistributedDataParallel(copy.deepcopy(plain), comm, same_result=True)
    for x in torch.randn(4, 2, 5, 3):
        plain(x).square().mean().backward()
        model(x[comm.rank]).square().mean().backward()
        with torch.no_grad():
            if where == "evaluation":
                model(x[0])
            if where == "loop":
                model.module.bias.clamp_(-5, 5)
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, plain)))


def test_exact_sums_take_a_change_of_all_parameters_outside_forward_for_a_step(comm):
    model = DistributedDataParallel(Clamped(1, 1), comm, same_result=True)
    model.module.clamped = [model.module.bias]
    for _ in range(2):
        model(torch.ones(1)).backward()
        with torch.no_grad():
            for each in model.parameters():
                assert each.grad == 1
                each -= 0.1 * each.grad


@pytest.mark.parametrize("count", [1, 2])
def test_exact_sums_accumulate_for_clamped_parameters_when_the_module_is_called_directly(comm, count):
    torch.manual_seed(0)
    plain = Clamped(3, 2)
    plain.clamped = [plain.weight, plain.bias][:count]
    model = DistributedDataParallel(copy.deepcopy(plain), comm, same_result=True)
    for x in torch.randn(3, 2, 5, 3):
        plain(x).square().mean().backward()
        model.module(x[comm.rank]).square().mean().backward()
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, plain)))


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_clamp_in_forward_does_not_affect_the_statistics_of_exact_sums(comm, micro_batches):
    states = []
    for clamps in True, False:
        torch.manual_seed(0)
        module = nn.Sequential(Clamped(3, 2), nn.BatchNorm1d(2))
        module[0].clamped = [module[0].weight] * clamps
        model = DistributedDataParallel(module, comm, same_result=True)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for *first, last in torch.randn(2, 2, micro_batches, 5, 3)[comm.rank]:
            optimizer.zero_grad()
            with model.no_sync():
                for x in first:
                    model(x).sin().mean().backward()
            model(last).sin().mean().backward()
            optimizer.step()
        states.append(model.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_a_shallow_copy_loads_a_state_dict(comm):
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False), comm)
    model = copy.copy(model)
    model.load_state_dict({"weight": torch.full((1, 1), 3.0)})
    assert model.state_dict() == {"weight": 3}


def test_a_new_layer_of_a_copy_is_rank_0s_before_it_is_used(comm):
    plain = network(Frozen)
    model = copy.deepcopy(DistributedDataParallel(copy.deepcopy(plain), comm))
    for seed, module in (1, plain), (1 + comm.rank, model.module):
        torch.manual_seed(seed)
        module.append(nn.Conv2d(4, 2, 1).double())
    assert_trains_as_one_process(model, plain, comm)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("what", ["parent", "function", "layer"])
def test_a_subclass_may_checkpoint_its_normalisation(comm, reentrant, what):
    class Checkpointed(Activated):
        def block(self, x):
            return functional.batch_norm(x, None, None, self.weight, self.bias, True).tanh()

        def forward(self, x):
            if what == "layer":
                return super().forward(x)
            return checkpoint(super().forward if what == "parent" else self.block, x, use_reentrant=reentrant).sin()

    class Outer(nn.Sequential):
        def forward(self, x):
            return checkpoint(self[1], self[0](x), use_reentrant=reentrant)

    plain = Outer(*network(Checkpointed)) if what == "layer" else network(Checkpointed)
    model = DistributedDataParallel(convert_sync_batchnorm(copy.deepcopy(plain), comm), comm)
    assert_trains_as_one_process(model, plain, comm)
