"""Transformers' labels, Hugging Face datasets and torchmetrics objects, against those libraries' own results."""

import logging
from itertools import islice

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
transformers = pytest.importorskip("transformers")
datasets = pytest.importorskip("datasets")
torchmetrics = pytest.importorskip("torchmetrics")

from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import make_batches  # noqa: E402
from hpcdl.train.evaluation.evaluate import evaluate  # noqa: E402
from hpcdl.train.ranks.group import SingleRankGroup  # noqa: E402
from hpcdl.train.task.checks import check_task  # noqa: E402
from hpcdl.train.task.definition import Task, read  # noqa: E402

BERT = {"vocab_size": 30, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
MODELS = {
    "gpt2": lambda: transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=30, n_embd=8, n_layer=1, n_head=2)),
    "bert": lambda: transformers.BertForMaskedLM(transformers.BertConfig(**BERT)),
    "t5": lambda: transformers.T5ForConditionalGeneration(
        transformers.T5Config(vocab_size=30, d_model=8, d_kv=4, d_ff=8, num_layers=1, decoder_start_token_id=0)
    ),
    "bart, which is causal and does not shift": lambda: transformers.BartForCausalLM(
        transformers.BartConfig(vocab_size=30, d_model=16, decoder_layers=1, decoder_ffn_dim=8, init_std=0.3)
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_padded_micro_batches_add_up_to_the_models_own_loss(name, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("hpcdl"), "propagate", True)
    torch.manual_seed(0)
    model, tokens = MODELS[name]().eval(), torch.randint(1, 30, (8, 9))
    mask = torch.arange(9) < torch.tensor([9, 2, 5, 1, 3, 9, 2, 4])[:, None]
    data = {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}
    whole = model(**data).loss
    expected = torch.autograd.grad(whole, model.get_input_embeddings().weight)[0]
    task = Task(name, lambda: model, transformers.BatchEncoding(data), data)
    batches = make_batches(task, TrainConfig(batch_size=8, micro_batch=3), 0, 1)
    loss, total = check_task(task, model, batches, SingleRankGroup()), 0
    for micro in next(batches).micro_batches:
        value, count = loss.weighted(model, micro, 8)
        value.backward()
        total += count
    found = model.get_input_embeddings().weight.grad * loss.correction(8, total)
    assert (found - expected).norm() < 1e-5 * expected.norm()
    assert evaluate(model, task, SingleRankGroup(), batch_size=3, loss=loss)["test_loss"] == pytest.approx(
        whole.item(), 1e-5
    )
    assert not [each for each in caplog.records if each.name == "hpcdl"]


@pytest.mark.parametrize("workers", [0, 2])
def test_a_shuffled_stream_resumes_on_other_ranks_without_losing_its_buffer(workers):
    def make(rank, size):
        stream = datasets.Dataset.from_dict({"x": [*range(50)]}).to_iterable_dataset(4).shuffle(0, buffer_size=10)
        loader = torch.utils.data.DataLoader(stream, 8, num_workers=workers)
        return make_batches(Task("t", object, loader), TrainConfig(), rank, size)

    def epoch(batches, steps=None):
        for batch in islice(batches, steps):
            yield from (x for micro in batch.micro_batches for x in micro.data["x"].tolist())
            if batch.ends_epoch:
                break
        batches.close()

    first, resumed = make(0, 1), [make(rank, 2) for rank in range(2)]
    seen = [*epoch(first, 3)]
    for each in resumed:
        each.load_state_dict(first.state_dict())
    assert sorted(seen + [x for each in resumed for x in epoch(each)]) == [*range(50)]
    one, two = ([*epoch(first)] for _ in range(2))
    assert sorted(two) == [*range(50)] and two != seen + one


def test_a_dataset_dict_is_read_and_torchmetrics_see_the_whole_test_set(tmp_path):
    (tmp_path / "task.py").write_text("""
import datasets, torch, torchmetrics.classification as tm
torch.manual_seed(0)
X, Y = torch.randn(40, 3), torch.arange(40) // 14
class Model(torch.nn.Module):
    def forward(self, x, labels):
        return {"logits": x, "loss": torch.nn.functional.cross_entropy(x, labels)}
def model():
    return Model()
def data():
    rows = datasets.Dataset.from_dict({"x": X.tolist(), "labels": Y.tolist()})
    return datasets.DatasetDict(train=rows.select(range(5)), test=rows)
def metrics():
    return {"f1": tm.MulticlassF1Score(3), "auc": tm.MulticlassAUROC(3)}
""")
    task = read(tmp_path / "task.py")
    found = evaluate(task.make(), task, SingleRankGroup(), batch_size=7)
    x, y = task.test.dataset[:].values()
    metrics = torchmetrics.functional.classification
    assert len(task.train) == 5 and found["f1"] == pytest.approx(metrics.multiclass_f1_score(x, y, 3).item())
    assert found["auc"] == pytest.approx(metrics.multiclass_auroc(x, y, 3).item())
