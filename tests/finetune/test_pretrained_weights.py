"""hpcdl evaluate reads back what --output has written of a model of Transformers, and of its LoRA adapter."""

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.train.evaluation.weights import load_weights  # noqa: E402
from hpcdl.train.export.output import save_output  # noqa: E402


def gpt(lora):
    torch.manual_seed(0)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=30, n_embd=8, n_layer=1, n_head=2))
    return peft.get_peft_model(model, peft.LoraConfig(r=2, fan_in_fan_out=True)) if lora else model


@pytest.mark.parametrize("lora", [False, True])
def test_the_output_is_loaded_whole_and_only_into_its_kind_of_model(tmp_path, lora):
    trained, loaded = gpt(lora), gpt(lora)
    for each in trained.parameters():
        each.data += each.requires_grad
    save_output(tmp_path, trained, comm=MPI.COMM_SELF)
    load_weights(tmp_path, loaded, MPI.COMM_SELF)
    torch.testing.assert_close(loaded.state_dict(), trained.state_dict(), rtol=0, atol=0)
    with pytest.raises(CheckpointError, match="pass the training's options"):
        load_weights(tmp_path, gpt(not lora), MPI.COMM_SELF)
