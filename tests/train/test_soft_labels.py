"""Class probabilities as labels, and --optimizer adamw, train as a plain loop does."""

from copy import deepcopy

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train.task.loss import accuracy, cross_entropy  # noqa: E402

plain_loss = torch.nn.functional.cross_entropy


def randn(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.ranks(2)
def test_adamw_on_soft_labels_is_a_plain_loops(comm):
    x, soft = randn(23, 8), randn(23, 3, seed=1).softmax(1)
    torch.manual_seed(0)
    plain = torch.nn.Linear(8, 3)
    start = deepcopy(plain)
    groups = [{"params": [plain.weight], "weight_decay": 0.5}, {"params": [plain.bias], "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=0.05)
    for _ in range(4):
        optimizer.zero_grad()
        plain_loss(plain(x), soft).backward()
        optimizer.step()
    recipe = Recipe(max_steps=4, optimizer="adamw", lr=0.05, weight_decay=0.5)
    config = TrainConfig(recipe=recipe, batch_size=23, micro_batch=5, device="cpu")
    result = fit(Task("t", lambda: deepcopy(start), (x, soft), (x, soft)), config, comm)
    assert result.status == 0
    torch.testing.assert_close([*result.model.parameters()], [*plain.parameters()])


def test_soft_labels_have_their_classes_last_or_second_and_an_accuracy():
    for shape, axis in ((9, 4), 1), ((9, 4, 5, 6), 1), ((9, 5, 4), 2), ((9, 4, 4), 1), ((9, 4, 4), 2):
        scores, soft = randn(*shape), randn(*shape, seed=1).softmax(axis)
        found = accuracy(lambda inputs: inputs, (scores, soft))
        assert found["loss"] == pytest.approx(plain_loss(scores.movedim(axis, 1), soft.movedim(axis, 1)).item())
        assert found["accuracy"] == (scores.argmax(axis) == soft.argmax(axis)).double().mean()


def test_floats_that_are_no_probabilities_are_refused():
    for scores, labels in (
        (randn(2, 3), torch.tensor([0.0, 2.0])),
        (randn(2, 1), torch.ones(2, 1)),
        (randn(2, 2), torch.tensor([[1.0, 1.0], [0.0, 1.0]])),
        (randn(1, 2), torch.tensor([[1.5, -0.5]])),
    ):
        with pytest.raises(TypeError, match=r"class indices or class probabilities.*define loss"):
            cross_entropy(lambda inputs: inputs, (scores, labels))
