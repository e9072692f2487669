"""The shortcuts that the gradient hooks take through private parts of torch behave as the public ways do."""

import random
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.ddp.parameter_changes import Changes, Wrapped  # noqa: E402
from hpcdl.torch.private import LeafHook, layout_check  # noqa: E402

CONVERSIONS = [
    lambda x: x.double(),
    lambda x: x.bfloat16(),
    lambda x: x.contiguous(memory_format=torch.channels_last),
    lambda x: x.transpose(2, 3),
    lambda x: x[:1],
    lambda x: x.flatten(),
]


def test_this_torch_has_the_fast_check_and_new_values_pass_it():
    parameters = list(torch.nn.Linear(2, 2).parameters())
    check = layout_check(parameters)
    parameters[0].data = parameters[0].data + 1
    with torch.no_grad():  # as in backward
        assert check() and layout_check([])()


@pytest.mark.parametrize("has_guards", [True, False])
@pytest.mark.thorough(but="True")
def test_each_conversion_is_found(has_guards, monkeypatch):
    if not has_guards:
        monkeypatch.delattr(torch._C._dynamo.guards, "TensorGuards")
    for convert in CONVERSIONS:
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Conv2d(2, 2, 3))
        changes = Changes(Wrapped({"module": model}, ()))
        changes.cover(list(model.named_parameters()))
        assert not changes.find()
        model[1].weight.data = convert(model[1].weight.data)
        assert [name for name, _ in changes.find()] == ["1.weight"]


def test_exactly_the_attached_hooks_run_whatever_others_come_and_go():
    calls = []
    functions = [lambda _, number=number: calls.append(number) for number in range(3)]
    ours = [LeafHook(each) for each in functions[:2]]
    for seed in range(50):
        leaf, choices, removers = torch.ones((), requires_grad=True), random.Random(seed), {}
        for number in choices.choices(range(3), k=10):
            if number in removers:
                removers.pop(number)()
            elif number < len(ours):
                ours[number].attach(leaf)
                removers[number] = partial(ours[number].detach, leaf)
            else:
                removers[number] = leaf.register_hook(functions[number]).remove
            calls.clear()
            (2 * leaf).backward()
            assert calls == list(removers)
        for hook in ours:
            hook.detach(leaf)
