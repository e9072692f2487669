"""Whatever a program or an optimiser does with state, groups, parameters and methods gives the unsharded result."""

import copy
import pickle
import random
import warnings
from collections import defaultdict
from functools import partial

import pytest

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from optimizers import (  # noqa: E402
    Averaged,
    ByName,
    ByPosition,
    GloballyClipped,
    Lookahead,
    OwnBuffers,
    Plain,
    Sharpness,
    with_gradients,
)
from sharding import ADAMW, FUSED, SGD, WHOLE, Network, Twins, close, words  # noqa: E402
from torch import nn, optim  # noqa: E402

from hpcdl.torch import CheckpointError, ShardedOptimizer, check_consistent, load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.torch.optim.joint import JointOptimizer  # noqa: E402
from hpcdl.torch.sharded import block  # noqa: E402
from hpcdl.torch.sharded.drop_in import access  # noqa: E402

pytestmark = pytest.mark.ranks(2)
NAMES = [name for name, _ in Network().named_parameters()]


@pytest.fixture(autouse=True)
def small_tiles(monkeypatch):
    monkeypatch.setattr(block, "TILE", 192)


class Named(Network):
    """Its optimiser gets names."""

    def parameters(self):
        return self.named_parameters()


# ---- random programs -------------------------------------------------------------------------------------------------


class Program:
    """Each public method does one random thing with a model and its optimiser, and returns what it has seen."""

    def __init__(self, model, optimizers, seed):
        self._model, self._optimizers, self._dice = model, optimizers, random.Random(seed)
        self._names = {each: name for name, each in model.named_parameters()}
        self._held, self._heard, self._saved, self._hooks = [], [], [], []

    def __call__(self):
        self._optimizer = self._dice.choice(self._optimizers)  # the wrapper, or the one from before
        self._state = self._optimizer.state
        self._parameter = self._dice.choice(
            [each for group in self._optimizer.param_groups for each in group["params"]]
        )
        action = self._dice.choice([name for name in vars(Program) if not name.startswith("_")])
        return action, getattr(self, action)(), self._held, self._heard[-2:]

    def _tensors(self, state):
        is_buffer = lambda key, each: torch.is_tensor(each) and key not in ("step", "mask", "seen")  # noqa: E731
        return [key for key, each in state.items() if is_buffer(key, each)] if isinstance(state, dict) else []

    def pop(self):
        return self._state.pop(self._parameter, None)

    def delete_or_empty(self):
        if self._parameter in self._state and self._dice.random() < 0.5:
            del self._state[self._parameter]
        elif self._dice.random() < 0.5:
            self._state[self._parameter] = {}
        else:
            self._state[self._parameter].clear()

    def reset_all(self):
        if self._dice.random() < 0.5:
            self._state.clear()
        else:
            self._optimizer.state = defaultdict(dict)

    def put_aside_or_back(self):
        if self._saved:
            self._optimizer.state = self._saved.pop()
        else:
            self._saved.append(self._state)
            self._optimizer.state = defaultdict(dict)

    def prune(self):
        state = self._state.get(self._parameter, {})
        for key in self._tensors(state):
            state[key][state[key] < state[key].mean()] = 0

    def assign(self):
        for key in self._tensors(self._state.get(self._parameter)):
            self._state[self._parameter][key] = self._state[self._parameter][key].contiguous() / 2

    def scale_all(self):
        for state in self._state.values():
            for key in self._tensors(state):
                state[key].data.mul_(0.75)

    def add_entries(self):
        if state := self._state.get(self._parameter):
            state.update(mask=self._parameter > 0, seen=torch.arange(3.0), note=7)

    def hold(self):
        state = self._state.get(self._parameter, {})
        self._held = [*self._held[-1:], *([state[key].detach() for key in self._tensors(state)[:1]] or [state])]
        if self._dice.random() < 0.4:
            self._held[-1] = state

    def write_to_held(self):
        for each in self._held:
            for tensor in [each] if torch.is_tensor(each) else [each[key] for key in self._tensors(each)]:
                tensor.mul_(0.5)

    def read(self):
        state = self._dice.choice([lambda same: same, dict, lambda same: same.copy()])(self._state)
        return len(state), {self._names.get(key, key): copy.deepcopy(each) for key, each in state.items()}

    def change_options(self):
        self._dice.choice(self._optimizer.param_groups)["lr"] *= self._dice.choice([0.5, 1.25])

    def move_to_a_new_group(self):
        group = max(self._optimizer.param_groups, key=lambda each: len(each["params"]))
        if len(group["params"]) > 1:
            at = self._dice.randrange(len(group["params"]))
            named = group["param_names"].pop(at), group["params"].pop(at)
            self._optimizer.add_param_group({"params": [named], "lr": 0.02})

    def reverse_a_group(self):
        group = self._dice.choice(self._optimizer.param_groups)
        group["params"], group["param_names"] = group["params"][::-1], group["param_names"][::-1]

    def write_or_freeze(self):
        self._parameter.data.mul_(0.9)
        self._model.frozen.requires_grad_(self._dice.random() < 0.5)

    def hook(self):
        def after(optimizer, *_, parameter=self._parameter):
            self._heard.append(copy.deepcopy(optimizer.state.pop(parameter, None)))

        while self._hooks:
            self._hooks.pop().remove()
        register = self._dice.choice([self._optimizer.register_step_pre_hook, self._optimizer.register_step_post_hook])
        self._hooks.append(register(after))

    def save_edit_and_load(self):
        saved = copy.deepcopy(self._optimizer.state_dict())
        seen = copy.deepcopy(saved["state"]), [len("".join(each["param_names"])) for each in saved["param_groups"]]
        saved["state"].pop(self._dice.randrange(9), None)
        for state in saved["state"].values():
            if isinstance(state, dict):
                state.pop("mask", None)  # torch's loading makes floats of it
                state.pop("seen", None)
        self._optimizer.load_state_dict(saved)
        return seen

    def own_methods(self):
        if hasattr(self._optimizer, "swap"):
            self._optimizer.decay = self._dice.random()
            self._dice.choice([self._optimizer.swap] * 3 + [self._optimizer.restart])()
            return self._optimizer.calls
        return None


KINDS = {
    "fused": partial(light(optim.AdamW), lr=0.01, fused=True),
    "sgd": SGD,
    "lars": WHOLE,
    "by name": ByName,
    "own methods": Averaged,
    "global": partial(GloballyClipped, lr=0.1),
}


def run_random_program(comm, kind, seed, length):
    twins = Twins(comm, KINDS[kind], Named, share_parameters=seed % 2 == 0, independent=kind != "global")
    ours = Program(twins.ours, [twins.optimizer, twins.inner], f"{kind} {seed}")
    plain = Program(twins.plain, [twins.reference] * 2, f"{kind} {seed}")
    dice, done = random.Random(seed), []
    for _ in range(length):
        if dice.random() < 0.45:
            twins.train(1, no_expert=[rank for rank in range(comm.size) if dice.random() < 0.7])
        (action, *found), (_, *expected) = ours(), plain()
        done.append(action)
        try:
            close(found, expected, 1e-7)
            twins.check(1e-7)
        except AssertionError as error:
            raise AssertionError(f"{kind}, seed {seed}, after {done}") from error
        del found, expected
    twins.train(2).check(1e-7)
    close(twins.optimizer.state_dict()["state"], twins.reference.state_dict()["state"], 1e-7)
    assert check_consistent(twins.ours.state_dict(), comm) is None


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.thorough)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["0-fused", "0-sgd", "0-lars", "0-by name", "0-own methods"])
def test_a_random_program_has_the_unsharded_result(comm, kind, seed):
    run_random_program(comm, kind, seed, 25 + 25 * seed)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2, 6))
def test_many_random_programs_have_the_unsharded_result(comm, kind, seed):
    run_random_program(comm, kind, seed, 80)


# ---- state -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [FUSED, WHOLE], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut")
def test_removing_a_parameters_state_restarts_it(comm, make):
    twins = Twins(comm, make).train(2)
    for model, optimizer in twins.both:
        assert optimizer.state.pop(model.convolution.weight)
    twins.train(2).check()
    close(twins.optimizer.state_dict()["state"], twins.reference.state_dict()["state"])


@pytest.mark.parametrize("make", [ADAMW, WHOLE], ids=["cut", "dealt"])
@pytest.mark.thorough(but="cut")
def test_values_are_this_ranks_pieces_and_changing_them_gives_the_unsharded_result(comm, make):
    def tensors(optimizer):
        items = [item for state in optimizer.state.values() for item in state.items()]
        return [each for key, each in items if key != "step" and torch.is_tensor(each)]

    def count(optimizer):
        return sum(each.numel() for each in tensors(optimizer))

    twins = Twins(comm, make).train(2)
    alone = count(twins.optimizer) if comm.rank == 0 else None  # no collective call
    held = comm.allgather(count(twins.optimizer))
    assert sum(held) == count(twins.reference) and alone in (None, held[0])
    assert count(twins.optimizer.optimizer) == sum(held)  # what the optimiser's own methods see
    twins.train(1)
    for model, optimizer in twins.both:
        optimizer.state.pop(model.head.bias)
        optimizer.state[model.convolution.weight]  # gathered beside pieces
        for each in tensors(optimizer):
            each.mul_(0.5)
    twins.train(2).check()
    for _, optimizer in twins.both:
        for state in optimizer.state.values():
            state.clear()
    twins.train(2).check()


def test_gathered_state_is_freed_and_then_costs_nothing(comm, monkeypatch):
    twins = Twins(comm, ADAMW).train(1)
    state, stored = twins.optimizer.state, lambda: sum(each["exp_avg"].numel() for each in local.values())
    local = twins.optimizer.local_state
    before = stored()
    for parameter in state:
        state[parameter]["exp_avg"].zero_()
        assert len(state.full) == 1
    twins.train(1)
    assert (state.full, stored()) == ({}, before)
    for name in ("store", "after_step"):
        monkeypatch.setattr(twins.optimizer._coordinator.state_access, name, None)
    twins.train(1)


def test_a_checkpoint_from_before_is_let_go_and_a_forgotten_reference_is_named(comm, monkeypatch):
    saved = copy.deepcopy(Twins(comm, ADAMW).train(1).reference.state_dict())

    def resumed(parameters):
        kept_by_the_program.append(copy.deepcopy(saved))
        (optimizer := ADAMW(parameters)).load_state_dict(kept_by_the_program[-1])
        return optimizer

    kept_by_the_program = []
    twins = Twins(comm, resumed).train(1)
    assert not twins.optimizer.state.full
    monkeypatch.setattr(access, "WARN_BYTES", 0)
    monkeypatch.setattr(access, "WARN_STEPS", 2)
    kept = twins.optimizer.state[twins.ours.head.bias]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        twins.train(3).check()
    assert ["head.bias is gathered after every step" in str(each.message) for each in caught] == [True][comm.rank :]
    close(kept, twins.reference.state[twins.plain.head.bias])


def test_keys_need_no_other_rank_and_unequal_changes_are_refused(comm):
    twins = Twins(comm, ADAMW).train(1)
    state, weight = twins.optimizer.state, twins.ours.expert.weight
    if comm.rank == 1:
        assert (len(state), weight in state, twins.ours.frozen.weight in state) == (7, True, False)
    with pytest.raises(MismatchError, match=r"a use of optimizer\.state of expert\.weight"):
        twins.optimizer.step() if comm.rank else state[weight]
    own = state[weight]
    own["exp_avg"][0, 0] += comm.rank
    with pytest.raises(MismatchError, match=r"state of expert\.weight was changed.*rank 1"):
        twins.optimizer.step()
    own["exp_avg"] = torch.zeros(5)
    with pytest.raises(ValueError, match=r"exp_avg of expert\.weight has shape \(5,\)"):
        twins.optimizer.step()
    for removes in (comm.rank == 1, comm.rank != 1):
        if removes:
            del state[weight]
        if comm.allreduce(weight in state):
            with pytest.raises(MismatchError, match=r"state of expert\.weight was changed.*rank 1"):
                twins.optimizer.step()
    del twins.reference.state[twins.plain.expert.weight]
    twins.train(2).check()


def test_state_follows_a_parameter_that_is_replaced_and_a_copy_of_the_optimiser(comm):
    twins = Twins(comm, ADAMW).train(2)
    for model, optimizer in twins.both:
        old, new = model.expert.weight, nn.Parameter(model.expert.weight.detach() * 2)
        optimizer.state[new] = optimizer.state.pop(old)
        model.expert.weight = new
        optimizer.param_groups[0]["params"] = [*model.parameters()]
    twins.train(2).check()
    for copied in copy.deepcopy(twins.inner), pickle.loads(pickle.dumps(twins.inner)):
        close(copied.state_dict()["state"], twins.reference.state_dict()["state"])


@pytest.mark.parametrize("make", [ADAMW, Averaged, partial(GloballyClipped, lr=0.1)], ids=["cut", "dealt", "global"])
@pytest.mark.thorough
def test_a_checkpoint_has_what_was_done_to_the_state(comm, folder, make):
    independent = make in (ADAMW, Averaged)
    first, second = Twins(comm, make, independent=independent).train(2), Twins(comm, make, independent=independent)
    for model, optimizer in first.both:
        del optimizer.state[model.head.bias]
        optimizer.state[model.convolution.weight].update(mask=model.convolution.weight > 0, seen=[torch.ones(3)])
        optimizer.state[model.expert.bias].clear()
    save_checkpoint(folder, model=first.ours, optimizer=first.optimizer, step=2, comm=comm)
    load_checkpoint(folder, model=second.ours, optimizer=second.optimizer, comm=comm)
    close(second.optimizer.state_dict()["state"], first.reference.state_dict()["state"])
    assert len(second.optimizer.state) == len(first.reference.state)


# ---- optimisers of one's own -----------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("error")
def test_names_stay_with_their_tensors(comm):
    twins = Twins(comm, ByName, Named, independent=True).train()
    twins.check()
    assert twins.ours.head.bias.equal(Network().head.bias)
    assert comm.allreduce(len(twins.optimizer.local_state)) == len(twins.reference.state)
    assert twins.optimizer.state_dict()["param_groups"][0]["param_names"] == NAMES


@pytest.mark.parametrize("make", [partial(GloballyClipped, lr=0.0), ByPosition, OwnBuffers, Lookahead])
@pytest.mark.thorough(but="make0")
def test_an_unknown_optimiser_gets_all_tensors_with_a_warning(comm, make):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        twins = Twins(comm, make)
    assert any("independent=True" in str(each.message) for each in caught) == (comm.rank == 0)
    for _, optimizer in twins.both:
        optimizer.param_groups[0]["lr"] = 0.1  # as after a warm-up
    twins.train().backward()
    close(twins.optimizer.clip_grad_norm_(0.1), nn.utils.clip_grad_norm_(twins.plain.parameters(), 0.1))
    twins.step()
    twins.check()


class LateCoupling(Plain):
    """From its third step on it divides by the norm of all gradients. It counts the steps of all its instances."""

    calls = 0

    @torch.no_grad()
    def step(self):
        LateCoupling.calls += 1
        pairs = with_gradients(self)
        norm = 1 + sum(float(each.grad.norm()) for _, each in pairs)
        for group, each in pairs:
            self.state[each]["step"] = self.state[each].get("step", 0) + 1
            each.sub_(each.grad / (norm if self.state[each]["step"] > 2 else 1), alpha=group["lr"])


@pytest.mark.filterwarnings("ignore:.*is not sharded")
def test_an_unknown_optimiser_steps_only_when_asked_and_may_couple_tensors_late(comm):
    before = LateCoupling.calls
    Twins(comm, LateCoupling).train(4).check()
    assert LateCoupling.calls - before == 2 * 4  # the twin's too


@pytest.mark.parametrize(
    ("module", "name", "is_known"),
    [("timm.optim.lion", "Lion", True), ("timm.optim.lamb", "Lamb", False), ("mine", "Lion", False)],
)
def test_a_librarys_class_is_known_by_its_package_and_name_but_its_subclass_is_not(comm, module, name, is_known):
    kind = type(name, (Averaged,), {"__module__": module})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert Twins(comm, kind).optimizer.is_replicated != is_known
        assert Twins(comm, type(name, (kind,), {"__module__": "mine"})).optimizer.is_replicated
    assert len(caught) == (2 - is_known) * (comm.rank == 0)


@pytest.mark.filterwarnings("ignore:.*is not sharded")
def test_one_unknown_member_makes_a_joint_optimiser_run_whole(comm):
    first, second = (nn.Parameter(torch.ones(3)) for _ in range(2))
    assert ShardedOptimizer(JointOptimizer([SGD([first]), Averaged([second])]), comm=comm).is_replicated


def test_an_optimiser_that_runs_whole_gets_sparse_gradients_if_it_needs_them(comm):
    def network(seed):
        model = Network(seed, sparse=True).requires_grad_(False)
        model.embedding.requires_grad_(True)
        return model

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Sparse invariant")
        Twins(comm, partial(optim.SparseAdam, lr=0.1), network, independent=False).train().check()


@pytest.mark.parametrize("kind", [optim.AdamW, optim.Adafactor])
@pytest.mark.thorough(but="AdamW")
def test_an_optimiser_that_runs_whole_does_without_master_weights_only_when_told(comm, folder, kind):
    make, network = type("Mine", (kind,), {}), partial(Network, dtype=torch.bfloat16)
    with pytest.raises(ValueError, match=r"no float32 master weights.*independent=True"):
        Twins(comm, make, network)
    sharded, losing = (Twins(comm, make, network, independent=each) for each in (True, False))
    whole = Twins(comm, make, network, independent=False, master_weights=False)
    sharded.train(2)
    save_checkpoint(folder, model=sharded.ours, optimizer=sharded.optimizer, comm=comm)
    with pytest.raises(CheckpointError, match=r"master weights.*independent=True.*master_weights=False"):
        load_checkpoint(folder, model=losing.ours, optimizer=losing.optimizer, comm=comm)
    for model, optimizer in whole.both:
        load_checkpoint(folder, model=model, optimizer=optimizer, comm=comm)
    close(whole.optimizer.state_dict()["state"], whole.reference.state_dict()["state"], 0)
    whole.train(1).check(0.02)  # bfloat16


@pytest.mark.filterwarnings("error")
def test_a_step_may_call_its_closure_twice_and_take_arguments(comm):
    def closure(model, ranks):
        model.zero_grad()
        (loss := sum(model(words(0, rank)) for rank in ranks) / len(ranks)).backward()
        return loss

    for make, independent, options in (Sharpness, False, {}), (Averaged, True, {"boost": 3}):
        twins = Twins(comm, make, independent=independent)
        for _ in range(2):
            own = twins.plain(words(0, comm.rank))
            close(twins.optimizer.step(partial(closure, twins.ours, [comm.rank]), **options), own)
            twins.reference.step(partial(closure, twins.plain, range(comm.size)), **options)
        twins.check()


@pytest.mark.parametrize("by", ["attribute", "identity"])
@pytest.mark.thorough(but="attribute")
def test_marks_on_16_bit_parameters_reach_the_optimiser(comm, by):
    parameters = [nn.Parameter(torch.ones(70, dtype=torch.bfloat16)) for _ in range(4)]
    parameters[1].is_fixed = True

    class Marked(Plain):
        def step(self):
            for _, each in with_gradients(self):
                if not (hasattr(each, "is_fixed") if by == "attribute" else each is parameters[1]):
                    each.data.sub_(each.grad.sign(), alpha=0.25)

    optimizer = ShardedOptimizer(Marked(parameters), comm=comm, independent=by == "attribute")
    sum(each.sum() for each in parameters).backward()
    optimizer.step()
    assert [each.mean().item() for each in parameters] == [0.75, 1, 0.75, 0.75]
    assert ("master_weights" in optimizer.state_dict()) == (by == "attribute")


def test_what_cannot_give_the_unsharded_result_is_refused(comm):
    class Summarised(Averaged):
        def state_dict(self):
            return super().state_dict() | {"elements": sum(each.numel() for each in self.param_groups[0]["params"])}

    with pytest.raises(MismatchError, match=r"'elements' of Summarised\.state_dict.*independent=False"):
        Twins(comm, Summarised, independent=True).optimizer.state_dict()
    patched = SGD(Network().parameters())
    patched.step = partial(patched.step)
    with pytest.raises(TypeError, match="step of this SGD was replaced"):
        ShardedOptimizer(patched, comm=comm)
    with pytest.raises(TypeError, match="independent must be"):
        Twins(comm, independent="no")
    with pytest.raises(ValueError, match="wire_dtype must be"):
        Twins(comm, wire_dtype="bf16")
    twins = Twins(comm)
    with pytest.raises(TypeError, match="takes no argument 'boost'"):
        twins.optimizer.step(boost=2)
    twins.optimizer.param_groups[0]["params"].append(twins.ours.head.bias)
    with pytest.raises(RuntimeError, match=r"head\.bias is in the optimiser's groups twice"):
        twins.optimizer.step()


def test_a_view_of_a_gradient_writes_through_and_raises_once_it_is_overwritten(comm):
    twins = Twins(comm)
    twins.backward()
    gradient = twins.ours.expert.weight.grad
    views = [gradient.flatten(), gradient.T, gradient.detach()[0], gradient.chunk(2)[1].view(-1)]
    copied = gradient.T.flatten()
    expected = twins.plain.expert.weight.grad.T.flatten()
    for model, _ in twins.both:
        model.expert.weight.grad.view(-1)[:5].mul_(3)
    twins.step()
    twins.train(1).check()
    close(copied, expected)
    for view in views:
        with pytest.raises(RuntimeError, match=r"expert\.weight was cleared"):
            view.sum()
