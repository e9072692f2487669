"""A pretrained language model of Transformers: loading it, its adapter, and the tokens at which it stops."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.data import DataError
from hpcdl.tasks.answers import template_of
from hpcdl.tasks.records import library

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
HALF_DTYPES = (torch.bfloat16, torch.float16)
GENERATION = "generation_config.json"


def load(kind: str, model: str, **options: Any) -> Any:
    """Return what the class of Transformers with this name loads. Raise DataError if it fails."""
    auto_class = getattr(library("transformers"), kind)
    try:
        return auto_class.from_pretrained(model, **options)
    except (OSError, ValueError) as error:
        raise DataError(f"--model {model}: {' '.join(str(error).split())}") from error


@cache
def tokenizer(model: str) -> Any:
    """Return the model's tokenizer."""
    return load("AutoTokenizer", model)


def half_dtype(model: str) -> torch.dtype | None:
    """Return the dtype of the model's file, as its configuration names it, if that has 16 bits."""
    config = load("AutoConfig", model)
    dtype = config.dtype or config.get_text_config().dtype
    return dtype if dtype in HALF_DTYPES else None


def language_model(model: str, dtype: torch.dtype) -> nn.Module:
    """Return the model with weights of this dtype. From a file of 16 bits to 16 bits, no second copy is made."""
    stored_dtype = (half_dtype(model) if dtype in HALF_DTYPES else None) or dtype
    network = load("AutoModelForCausalLM", model, dtype=stored_dtype)
    if stored_dtype != dtype:
        # In place, as the weights map the file privately: a converted copy would stand beside its pages.
        converted = set[int]()
        for parameter in (parameter for parameter in network.parameters() if parameter.dtype == stored_dtype):
            values = parameter.data.contiguous()
            if values.data_ptr() not in converted:
                for piece in values.view(-1).split(1 << 20):
                    piece.view(dtype).copy_(piece.to(dtype))
            converted.add(values.data_ptr())
            parameter.data = values.view(dtype)
        network.config.dtype = dtype
    return network  # type: ignore[no-any-return]


def with_adapter(base: nn.Module, rank: int, alpha: float, targets: str) -> nn.Module:
    """Return the model frozen, with a LoRA adapter in float32. Raise DataError for a target that it lacks."""
    transformers = library("transformers")
    peft = library("peft")
    names = [target.strip() for target in targets.split(",")]
    layer_types = (nn.Linear, nn.Embedding, transformers.Conv1D)
    layers = {name: module for name, module in base.named_modules() if isinstance(module, layer_types)}
    if "all-linear" in names and len(names) > 1:  # peft takes that word only alone
        head = base.get_output_embeddings()  # type: ignore[operator]
        names.remove("all-linear")
        names += [name for name, layer in layers.items() if layer is not head and not isinstance(layer, nn.Embedding)]
    if names != ["all-linear"]:
        for name in names:
            if not any(f".{layer_name}".endswith(f".{name}") for layer_name in layers):
                available = ", ".join(dict.fromkeys(layer_name.rpartition(".")[2] for layer_name in layers))
                raise DataError(f"--lora-targets: the model has no layer {name!r}, but {available}")
    config = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=rank,
        lora_alpha=int(alpha) if alpha % 1 == 0 else alpha,
        target_modules=names[0] if names == ["all-linear"] else names,
        fan_in_fan_out=any(isinstance(layer, transformers.Conv1D) for layer in layers.values()),  # as in GPT-2
    )
    return peft.get_peft_model(base, config)  # type: ignore[no-any-return]


# ---- the end of an answer --------------------------------------------------------------------------------------------


def generation_settings(model: str) -> dict[str, Any]:
    """Return the content of the model's generation_config.json, with its stop tokens as a list."""
    config_class = library("transformers").GenerationConfig
    try:
        config = config_class.from_pretrained(model)
    except OSError:
        config = config_class.from_model_config(load("AutoConfig", model))
    settings: dict[str, Any] = json.loads(config.to_json_string())
    settings.pop("_from_model_config", None)  # which would have them made anew from config.json
    stops = settings.get("eos_token_id")
    return settings | {"eos_token_id": [stops] if isinstance(stops, int) else stops or []}


def end_tokens(model: str) -> dict[str, int | None]:
    """Return what ends an answer in the model's chat template, each with its id; None if it is no single token."""
    model_tokenizer = tokenizer(model)
    added = model_tokenizer.get_added_vocab()
    if not model_tokenizer.chat_template:
        return {}
    return {tag: added.get(tag) for tag in template_of(model_tokenizer).stop_tags}


@cache
def stop_tokens(model: str) -> list[int]:
    """Return the tokens at which the tuned model stops: the pretrained model's, and all that end what is trained."""
    tokens = [*generation_settings(model)["eos_token_id"], tokenizer(model).eos_token_id, *end_tokens(model).values()]
    return [token for token in dict.fromkeys(tokens) if token is not None]


def save_generation_settings(directory: Path, model: str) -> None:
    """Write generation settings that stop at the end of an answer, keeping the others that the directory has."""
    file = Path(directory, GENERATION)
    stops = stop_tokens(model)
    settings = generation_settings(str(directory) if file.exists() else model)
    stops = [*dict.fromkeys(settings["eos_token_id"] + stops)]
    settings["eos_token_id"] = stops if len(stops) > 1 else next(iter(stops), None)
    file.write_text(json.dumps(settings, indent=2) + "\n", "utf-8")


def generated(network: Any, prompts: list[Tensor], stops: list[int], max_tokens: int) -> list[list[int]]:
    """Return up to `max_tokens` greedily decoded tokens for each prompt, with the stop token if it is reached."""
    context = getattr(network.config, "max_position_embeddings", None)
    width = max(map(len, prompts))
    if context and width + max_tokens > context:
        if len(prompts) > 1:  # a long prompt must not shorten the others' answers
            return [
                continuation for prompt in prompts for continuation in generated(network, [prompt], stops, max_tokens)
            ]
        max_tokens = context - width
    tokens = nn.utils.rnn.pad_sequence(prompts, batch_first=True, padding_value=-1, padding_side="left")
    greedy = {
        "do_sample": False,
        "num_beams": 1,
        "repetition_penalty": 1.0,
        "max_new_tokens": max_tokens,
        "use_cache": True,
    }
    stop_options = {"eos_token_id": stops, "pad_token_id": stops[0]} if stops else {}
    rows = network.generate(
        input_ids=tokens.clamp(min=0), attention_mask=(tokens >= 0).long(), **greedy, **stop_options
    )
    return [
        row[: next((index + 1 for index, token in enumerate(row) if token in stops), None)]
        for row in rows[:, width:].tolist()
    ]
