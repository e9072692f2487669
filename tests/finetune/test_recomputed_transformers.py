"""The layers of a model of Transformers are recomputed from the state in which they started."""

import itertools
import random

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
transformers = pytest.importorskip("transformers")

from hpcdl.train import Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(autouse=True)
def no_process_group_is_left(comm):
    yield
    if torch.distributed.is_initialized():
        comm.Barrier()
        torch.distributed.destroy_process_group()


def trained(comm, factor, **options):
    def make():
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
        config = transformers.LlamaConfig(
            vocab_size=30, tie_word_embeddings=True, initializer_range=0.3, attention_dropout=0.1, **sizes
        )
        model = transformers.LlamaForCausalLM(config)
        for layer in model.model.layers:
            layer.mlp.register_forward_hook(lambda module, _, y: y * factor() if module.training else y)
        return model

    random.seed(0)
    tokens = torch.randint(30, (16, 6), generator=torch.Generator().manual_seed(0))
    task = Task("llama", make, tokens, None, loss=lambda model, batch: model(batch, labels=batch).loss)
    model = fit(task, from_options({"epochs": 1, "batch_size": 8, "optimizer": "sgd", **options}), comm).model
    return [getattr(each, "to_local", each.detach)().clone() for each in model.state_dict().values()]


@pytest.mark.parametrize("options", [{}, {"precision": "bf16"}, {"shard": "optimizer"}, {"shard": "model"}], ids=str)
def test_the_result_is_that_without_recomputation(comm, monkeypatch, options):
    monkeypatch.setattr("mpi4py.MPI.COMM_WORLD", comm)
    plain, again = (trained(comm, random.random, activation_checkpointing=each, **options) for each in (False, True))
    torch.testing.assert_close(again, plain, rtol=0, atol=0)


@pytest.mark.parametrize("options", [{}, {"shard": "model"}], ids=str)
def test_a_layer_that_cannot_be_repeated_is_refused_by_name(comm, monkeypatch, options):
    monkeypatch.setattr("mpi4py.MPI.COMM_WORLD", comm)
    with pytest.raises(ValueError, match=r"block model\.layers\.1 \(LlamaDecoderLayer\)"):
        trained(comm, itertools.count(1).__next__, activation_checkpointing=True, **options)


def test_the_loss_that_balances_experts_must_be_allowed(comm):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.MixtralConfig(
        vocab_size=30, num_hidden_layers=1, output_router_logits=True, router_aux_loss_coef=1.0, **sizes
    )
    tokens = torch.randint(30, (16, 6), generator=torch.Generator().manual_seed(0))
    task = Task("mixtral", lambda: transformers.MixtralForCausalLM(config), {"input_ids": tokens, "labels": tokens})
    options = {"max_steps": 1, "batch_size": 8, "micro_batch": 4}
    with pytest.raises(ValueError, match="--allow loss"):
        fit(task, from_options(options), comm)
    assert fit(task, from_options(options | {"allow": "loss"}), comm).status == 0
