"""Fine-tune a Hugging Face language model on texts, conversations, or prompts with completions, with or without LoRA.

    mpiexec -n 2 hpcdl train finetune --data chats.jsonl --model NAME --output tuned [--lora 8]

It needs the extra `finetune`. See docs/how-to/fine-tune.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from inspect import signature
from itertools import chain, islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from hpcdl.data import DataError
from hpcdl.tasks import answers
from hpcdl.tasks.records import FORMATS, Record, format_of, library, records
from hpcdl.tasks.token_cache import IGNORED, Row, samples_of
from hpcdl.textfiles import read_lines, read_text

MODEL = "distilbert/distilgpt2"
EPOCHS = 1
BATCH_SIZE = 8
TEST_EVERY, MAX_TEST_SAMPLES = 20, 500
TEXT_TOKENS, ANSWERED_TOKENS = 128, 1024
"""The default block size for texts, and for records with answers, which cannot be continued in another block."""
Tokens = TypeVar("Tokens", Tensor, list[int])


class _ByKind(int):
    """A block size that the user did not give."""

    def __repr__(self) -> str:
        return f"{TEXT_TOKENS} for texts, else {ANSWERED_TOKENS}"


BY_KIND = _ByKind(TEXT_TOKENS)


def model(model: str = MODEL, lora: int = 0) -> nn.Module:
    """The pretrained model; `lora` is the rank of the adapter that is trained instead of all its weights."""
    if lora < 0:
        raise DataError(f"--lora must be a positive rank, or 0 to train all weights, got {lora}")
    transformers, peft = library("transformers"), library("peft") if lora else None
    source = str(Path(model).resolve()) if Path(model).is_dir() else model  # an adapter records where its base is
    made: nn.Module = _pretrained("AutoModelForCausalLM", source, dtype=torch.float32)
    if peft:
        transposed = any(isinstance(each, transformers.Conv1D) for each in made.modules())  # as in GPT-2
        options = {"task_type": "CAUSAL_LM", "target_modules": "all-linear", "fan_in_fan_out": transposed}
        made = peft.get_peft_model(made, peft.LoraConfig(r=lora, lora_alpha=2 * lora, **options))
    return made


def data(
    data: str = "",
    model: str = MODEL,
    block_size: int = BY_KIND,
    pack: bool = False,
    column: str = "",
    chat: bool = False,
    format: str = "auto",
) -> tuple[Any, Any]:
    """The samples of a file, of which the last are the test set.

    In a text file each line that is not blank is a text, or with `pack` the whole file is. `column` names a record's
    text, or its prompt and completion with a comma between. `chat` makes these two a user's and an assistant's message.
    """
    if not data:
        raise DataError("name a file to train on: --data FILE")
    path, columns = Path(data), column.split(",") if column else []
    if format not in ("auto", *FORMATS):
        raise DataError(f"--format must be auto, {', '.join(FORMATS[:-1])} or {FORMATS[-1]}, got {format!r}")
    if len(columns) > 2 or not all(map(str.strip, columns)):
        raise DataError(f"--column must be one name, or two as in question,answer, got {column!r}")
    try:
        path.stat()
        format = format_of(path, columns) if format == "auto" else format
        if format == "text" and (columns or chat):
            raise DataError(f"--{'chat' if chat else 'column'} requires records, but {path} is read as --format text")
        if format != "text" and pack:
            raise DataError(f"--pack requires a text, but {path} is {format}: --format text trains on it as it is")
        sizes = _block_sizes(block_size, model)
        make = partial(_text_rows, path, model, sizes[0], pack)
        if format != "text":
            make = partial(_record_rows, path, format, columns, tokenizer(model), sizes, chat)
        samples: Any = samples_of(path, (format, columns, sizes, pack, chat, *_identity(tokenizer(model))), make)
    except OSError as error:
        raise DataError(f"{path}: {error.strerror or error}") from error
    except ValueError as error:  # as hpcdl.textfiles raises it, with the file's name
        raise DataError(str(error)) from error
    split = len(samples) - min(len(samples) // TEST_EVERY, MAX_TEST_SAMPLES)
    train = DataLoader(samples[:split], BATCH_SIZE, shuffle=True, collate_fn=pad)
    return train, DataLoader(samples[split:], BATCH_SIZE, collate_fn=pad) if samples[split:] else None


def loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The mean over the labelled tokens. Where no sample has one, as in a system prompt, no logits are computed."""
    targets = batch["labels"][:, 1:]
    needed = (targets != IGNORED).any(0)
    if needed.all() or not _can_skip_logits(model):
        return model(**batch, use_cache=False).loss
    inputs, positions = {name: each for name, each in batch.items() if name != "labels"}, needed.nonzero()[:, 0]
    logits = model(**inputs, logits_to_keep=positions, use_cache=False).logits
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets[:, positions].flatten())


def optimizer(parameters: Any, lora: int = 0) -> torch.optim.Optimizer:
    """AdamW without weight decay."""
    trainable = [each for each in parameters if each.requires_grad]
    return torch.optim.AdamW(trainable, lr=5e-4 if lora else 5e-5, weight_decay=0.0, fused=True)


def save(directory: Path, model: str = MODEL) -> None:
    """Put the tokenizer beside the model that --output writes."""
    tokenizer(model).save_pretrained(directory)


# ---- the model -------------------------------------------------------------------------------------------------------


@cache
def tokenizer(model: str) -> Any:
    """Return the model's tokenizer."""
    return _pretrained("AutoTokenizer", model)


def _pretrained(kind: str, model: str, **options: Any) -> Any:
    auto = getattr(library("transformers"), kind)
    try:
        return auto.from_pretrained(model, **options)
    except (OSError, ValueError) as error:
        raise DataError(f"--model {model}: {' '.join(str(error).split())}") from error


def _identity(tokenizer: Any) -> tuple[Any, ...]:
    """Return what a tokenizer's results depend on."""
    rules = tokenizer.backend_tokenizer.to_str() if tokenizer.is_fast else sorted(tokenizer.get_vocab().items())
    return rules, tokenizer.chat_template, tokenizer.special_tokens_map, library("transformers").__version__


def _block_sizes(given: int, model: str) -> tuple[int, int]:
    """Return the most tokens in a block of text, and in a sample with answers."""
    context = getattr(_pretrained("AutoConfig", model), "max_position_embeddings", None)
    if given is BY_KIND:
        return min(TEXT_TOKENS, context or TEXT_TOKENS), min(ANSWERED_TOKENS, context or ANSWERED_TOKENS)
    if not 2 <= given <= (context or given):
        raise DataError(f"--block-size must be from 2 to {context or 'any number of'} tokens for {model}, got {given}")
    return given, given


def _can_skip_logits(model: Any) -> bool:
    """Whether the model takes `logits_to_keep`, and its loss has no further term, as that of experts may."""
    for module in model.modules() if isinstance(model, nn.Module) else ():
        if hasattr(module, "config") and "logits_to_keep" in signature(type(module).forward).parameters:
            return not getattr(module.config, "output_router_logits", False)
    return False


# ---- the samples -----------------------------------------------------------------------------------------------------


def tokenize(texts: Iterable[str], model: str, at_once: int = 1000) -> list[Tensor]:
    """Return the tokens of each text, followed by the end-of-text token."""
    return [*map(torch.tensor, _tokenized(texts, model, at_once))]


def _tokenized(texts: Iterable[str], model: str, at_once: int = 1000) -> Iterator[list[int]]:
    end, texts = tokenizer(model).eos_token_id, iter(texts)
    while some := [*islice(texts, at_once)]:
        # A text that happens to contain "<|endoftext|>" stays text.
        for each in tokenizer(model)(some, split_special_tokens=True, verbose=False)["input_ids"]:
            yield each if end is None or each[-1:] == [end] else [*each, end]


def blocks(tokens: Tokens, size: int) -> list[Tokens]:
    """Blocks overlap by one token, as the first of each is not predicted: every other token is a target once."""
    return [tokens[start : start + size] for start in range(0, len(tokens) - 1, size - 1)]


def pad(samples: list[Tensor]) -> dict[str, Tensor]:
    """Return a batch. A sample is a text's tokens, or two rows: tokens and labels."""
    pairs = [each.expand(2, -1).T for each in samples]
    tokens, labels = pad_sequence(pairs, batch_first=True, padding_value=IGNORED).unbind(2)
    mask = (tokens != IGNORED).long()
    return {"input_ids": tokens.clamp(min=0).contiguous(), "attention_mask": mask, "labels": labels.contiguous()}


def _text_rows(path: Path, model: str, size: int, pack: bool) -> Iterator[Row]:
    texts = [read_text(path)] if pack else (line.removesuffix("\n") for line in read_lines(path))
    rows = (Row(block) for each in _tokenized(filter(str.strip, texts), model) for block in blocks(each, size))
    if (first := next(rows, None)) is None:
        raise DataError(f"{path} has no text")
    yield from chain([first], rows, [Row()])


def _record_rows(
    path: Path, format: str, columns: Sequence[str], tokenizer: Any, sizes: tuple[int, int], chat: bool
) -> Iterator[Row]:
    """Yield the samples of the records, and then notes on what was not trained as it stands."""
    count = kept = longest = 0
    is_plain = False
    troubles: dict[str, tuple[int, str]] = {}
    for record in records(path, format, columns):
        try:
            tokens, trained = _encode(record, tokenizer, chat)
        except Exception as error:  # a chat template raises what it likes
            raise DataError(f"{record.place}: {error}") from error
        size, trouble = sizes[bool(trained)], None
        if not trained:
            rows, trouble = [*map(Row, blocks(tokens, size))], None if tokens else "have no text, and are left out"
        elif not any(trained[1:size]):
            rows, trouble = [], f"have no answer within --block-size {size}, and are left out"
        else:
            rows = [Row(tokens[:size], trained[:size])]
            trouble = f"are cut off at --block-size {size}" if any(trained[size:]) else None
        if trouble:
            before, first = troubles.get(trouble, (0, record.place.removeprefix(f"{path}, ")))
            troubles[trouble] = before + 1, first
        count, kept, longest = count + 1, kept + len(rows), max(longest, len(trained))
        is_plain |= len(record.values) == 2 and not chat and not answers.is_conversation(record.values[0])
        yield from rows
    notes = [f"{n} of {count} records {what}, first {first}" for what, (n, first) in troubles.items()]
    notes = [f"{each}; the longest has {longest} tokens" if "--block-size" in each else each for each in notes]
    if not kept:
        raise DataError(f"{path} has nothing to train on: {'; '.join(notes) or 'no record'}")
    if is_plain and tokenizer.chat_template:
        notes.append("each prompt and its completion are joined as plain text: --chat puts them in the chat template")
    yield Row(notes=notes)


def _encode(record: Record, tokenizer: Any, chat: bool) -> answers.Answered:
    """Return a record's tokens; `trained` is empty for a text. Raise ValueError for a bad record."""
    first, *rest = record.values
    if not rest and (answers.is_conversation(first) or record.columns[0] in ("messages", "conversations")):
        return answers.conversation(tokenizer, answers.messages_of(first), record.fields)
    if not rest:
        if chat:
            raise ValueError(f"--chat requires a prompt and a completion, got the one column {record.columns[0]}")
        text = answers.text_of("" if first is None else first, record.columns[0])
        tokens = tokenizer(answers.ended(tokenizer, text), verbose=False)["input_ids"] if text.strip() else []
        return answers.Answered(tokens, [])
    if not chat and not any(map(answers.is_conversation, record.values)):
        return answers.completed_text(tokenizer, *map(_filled, record.values, record.columns))
    prompt, completion = (
        answers.messages_of(
            value if answers.is_conversation(value) else [{"role": role, "content": _filled(value, name)}]
        )
        for value, name, role in zip(record.values, record.columns, ("user", "assistant"), strict=True)
    )
    return answers.completed_conversation(tokenizer, prompt, completion, record.fields)


def _filled(value: Any, name: str) -> str:
    if not (text := answers.text_of(value, name)).strip():
        raise ValueError(f"{name} is empty")
    return text
