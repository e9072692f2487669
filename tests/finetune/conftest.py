"""A tiny model with SmolLM2's tokenizer, and a cache of tokens for each test."""

import os

import pytest

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # TRL reports each trainer that is made


@pytest.fixture(scope="session")
def tiny(tmp_path_factory):
    """The folder of a Llama with random weights."""
    import torch
    import transformers

    folder = tmp_path_factory.mktemp("tiny")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=49152, initializer_range=0.3, tie_word_embeddings=True, **sizes)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct").save_pretrained(folder)
    return str(folder)


@pytest.fixture(autouse=True)
def token_cache(tmp_path, monkeypatch):
    """Keep the user's cache clean."""
    pytest.importorskip("datasets")
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    return tmp_path / "cache"
