"""Fine-tune a Hugging Face language model on texts, conversations, or prompts with completions, with or without LoRA.

    mpiexec -n 2 hpcdl train finetune --data chats.jsonl --model NAME --output tuned [--lora 8]

It needs the extra `finetune`. See docs/trainer/fine-tuning.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from inspect import signature
from itertools import batched, chain, groupby
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from hpcdl.data import DataError
from hpcdl.tasks import answers, legacy_encoding, pretrained
from hpcdl.tasks.pretrained import tokenizer as tokenizer
from hpcdl.tasks.records import ALPACA, FORMATS, format_of, library, records
from hpcdl.tasks.token_cache import IGNORED, Row, samples_of
from hpcdl.utils.logs import logger
from hpcdl.utils.textfiles import check_text, read_lines, read_text

MODEL = "distilbert/distilgpt2"
EPOCHS = 1
BATCH_SIZE = 8
TEST_EVERY, MAX_TEST_SAMPLES = 20, 500
TEXT_TOKENS, ANSWERED_TOKENS = 128, 1024
"""The default block size for texts, and for records with answers, which cannot be continued in another block."""


class _ByKind(int):
    """A block size that the user did not give."""

    def __repr__(self) -> str:
        return f"{TEXT_TOKENS} for texts, else {ANSWERED_TOKENS}"


BY_KIND = _ByKind(TEXT_TOKENS)


def model(
    model: str = MODEL,
    lora: int = 0,
    lora_alpha: float | None = None,
    lora_targets: str = "all-linear",
    frozen_dtype: str = "float32",
) -> nn.Module:
    """The pretrained `model`, by its name on the Hugging Face Hub or its folder.

    `lora` is the rank of the adapter that is trained instead of all its weights.
    The adapter is scaled by `lora_alpha / lora`, by default 2. `lora_targets` are the names of its layers, with commas
    between. Under a 16-bit --precision the commands set `frozen_dtype` to that, if the model's file has 16 bits.
    """
    if lora < 0:
        raise DataError(f"--lora must be a positive rank, or 0 to train all weights, got {lora}")
    if lora_alpha is not None and not 0 < lora_alpha < float("inf"):
        raise DataError(f"--lora-alpha must be a positive number, got {lora_alpha:g}")
    if frozen_dtype not in pretrained.DTYPES:
        raise DataError(f"--frozen-dtype must be float32, bfloat16 or float16, got {frozen_dtype!r}")
    lora_options = {"lora-alpha": lora_alpha, "lora-targets": lora_targets != "all-linear"}
    lora_options["frozen-dtype"] = frozen_dtype != "float32"
    if not lora and (name := next(filter(lora_options.get, lora_options), None)):
        raise DataError(f"--{name} requires an adapter, as in --lora 8")
    if lora:
        library("peft")  # before the model takes its time to load
    source = str(Path(model).resolve()) if Path(model).is_dir() else model  # an adapter records where its base is
    network = pretrained.language_model(source, pretrained.DTYPES[frozen_dtype])
    return pretrained.with_adapter(network, lora, lora_alpha or 2 * lora, lora_targets) if lora else network


def data(
    data: str = "",
    model: str = MODEL,
    block_size: int = BY_KIND,
    pack: bool = False,
    column: str = "",
    chat: bool = False,
    format: str = "auto",
    validation: str = "",
    show: int = 0,
    legacy: bool = False,
) -> tuple[Any, Any]:
    """The samples of the file `data`. The test set is the file `validation`, or else the last samples.

    In a text file each line that is not blank is a text, or with `pack` the whole file is. `column` names a record's
    text, or its prompt and completion with a comma between. `chat` makes these two a user's and an assistant's message.
    `show` logs the sample with this number. `legacy` reads records as version 0.3.0 did, to resume a run of it.
    `block_size` is the most tokens in a sample. `format` overrides how the file is recognised.
    """
    if not data:
        raise DataError("name a file to train on: --data FILE")
    columns = column.split(",") if column else []
    if format not in ("auto", *FORMATS):
        raise DataError(f"--format must be auto, {', '.join(FORMATS[:-1])} or {FORMATS[-1]}, got {format!r}")
    if len(columns) > 2 or not all(map(str.strip, columns)):
        raise DataError(f"--column must be one name, or two as in question,answer, got {column!r}")
    read = partial(_load_samples, format, columns, model, block_size, pack, chat, legacy)
    samples: Any = read(Path(data), "")
    if show:
        _log_sample(samples, show, model)
    train_count = len(samples) - (0 if validation else min(len(samples) // TEST_EVERY, MAX_TEST_SAMPLES))
    test = samples[train_count:] if not validation else samples
    if validation not in ("", data):
        test = read(Path(validation), f"{validation}: ")
    train = DataLoader(samples[:train_count], BATCH_SIZE, shuffle=True, collate_fn=pad)
    return train, DataLoader(test, BATCH_SIZE, collate_fn=pad) if test else None


def loss(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """The mean over the labelled tokens. Where no sample has one, as in a system prompt, no logits are computed."""
    targets = batch["labels"][:, 1:]
    needed = (targets != IGNORED).any(0)
    if needed.all() or not _can_skip_logits(model):
        return model(**batch, use_cache=False).loss
    inputs = {name: tensor for name, tensor in batch.items() if name != "labels"}
    positions = needed.nonzero()[:, 0]
    logits = model(**inputs, logits_to_keep=positions, use_cache=False).logits
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets[:, positions].flatten())


def optimizer(parameters: Any, lora: int = 0) -> torch.optim.Optimizer:
    """AdamW without weight decay."""
    trainable = [parameter for parameter in parameters if parameter.requires_grad]
    return torch.optim.AdamW(trainable, lr=5e-4 if lora else 5e-5, weight_decay=0.0, fused=True)


def predict(
    network: nn.Module, batch: dict[str, Tensor], model: str = MODEL, max_new_tokens: int = 256
) -> list[dict[str, Any]]:
    """Generate each sample's last answer greedily; for a text, continue its first half."""
    if max_new_tokens < 1:
        raise DataError(f"--max-new-tokens must be positive, got {max_new_tokens}")
    prompts, expected = [], []
    for tokens, labels, mask in zip(batch["input_ids"], batch["labels"], batch["attention_mask"], strict=True):
        runs = [*_loss_spans(labels[mask.bool()])]
        start, end = next((start, end) for is_trained, start, end in reversed(runs) if is_trained)
        start = start or end // 2
        prompts.append(tokens[:start])
        expected.append(tokens[start:end].tolist())
    stops = pretrained.stop_tokens(model)
    decode = tokenizer(model).decode

    def text(tokens: list[int]) -> str:
        return str(decode(tokens[: next((index for index, token in enumerate(tokens) if token in stops), None)]))

    answers_tokens = pretrained.generated(network, prompts, stops, max_new_tokens)
    return [
        {"prompt": decode(prompt), "expected": text(target), "answer": text(answer), "stopped": answer[-1] in stops}
        for prompt, target, answer in zip(prompts, expected, answers_tokens, strict=True)
    ]


def save(directory: Path, model: str = MODEL) -> None:
    """Put the tokenizer beside the model that --output writes, and settings that stop at the end of an answer."""
    tokenizer(model).save_pretrained(directory)
    pretrained.save_generation_settings(directory, model)


# ---- the model -------------------------------------------------------------------------------------------------------


def _tokenizer_identity(tokenizer: Any) -> tuple[Any, ...]:
    """Return what a tokenizer's results depend on."""
    rules = tokenizer.backend_tokenizer.to_str() if tokenizer.is_fast else sorted(tokenizer.get_vocab().items())
    return rules, tokenizer.chat_template, tokenizer.special_tokens_map, library("transformers").__version__


def _block_sizes(block_size: int, model: str) -> tuple[int, int]:
    """Return the most tokens in a block of text, and in a sample with answers."""
    context = getattr(pretrained.load("AutoConfig", model), "max_position_embeddings", None)
    if block_size is BY_KIND:
        return min(TEXT_TOKENS, context or TEXT_TOKENS), min(ANSWERED_TOKENS, context or ANSWERED_TOKENS)
    if not 2 <= block_size <= (context or block_size):
        raise DataError(
            f"--block-size must be from 2 to {context or 'any number of'} tokens for {model}, got {block_size}"
        )
    return block_size, block_size


def _can_skip_logits(model: Any) -> bool:
    """Whether the model takes `logits_to_keep`, and its loss has no further term, as that of experts may."""
    if isinstance(model, nn.Module):
        for module in model.modules():
            if hasattr(module, "config") and "logits_to_keep" in signature(type(module).forward).parameters:
                return not getattr(module.config, "output_router_logits", False)
    return False


# ---- the samples -----------------------------------------------------------------------------------------------------


def tokenize(texts: Iterable[str], model: str) -> list[Tensor]:
    """Return the tokens of each text, followed by the end-of-text token."""
    return [*map(torch.tensor, _tokenize_lazily(texts, model))]


def _tokenize_lazily(texts: Iterable[str], model: str) -> Iterator[list[int]]:
    eos = tokenizer(model).eos_token_id
    for chunk in map(list, batched(texts, 1000)):  # noqa: B911
        # A text that happens to contain "<|endoftext|>" stays text.
        for tokens in tokenizer(model)(chunk, split_special_tokens=True, verbose=False)["input_ids"]:
            yield tokens if eos is None or tokens[-1:] == [eos] else [*tokens, eos]


def blocks[Tokens: (Tensor, list[int])](tokens: Tokens, size: int) -> list[Tokens]:
    """Cut tokens into blocks that overlap by one, as a block's first is not predicted: each other is a target once."""
    return [tokens[start : start + size] for start in range(0, len(tokens) - 1, size - 1)]


def pad(samples: list[Tensor]) -> dict[str, Tensor]:
    """Return a batch. A sample is a text's tokens, or two rows: tokens and labels."""
    pairs = [sample.expand(2, -1).T for sample in samples]
    tokens, labels = pad_sequence(pairs, batch_first=True, padding_value=IGNORED).unbind(2)
    mask = (tokens != IGNORED).long()
    return {"input_ids": tokens.clamp(min=0).contiguous(), "attention_mask": mask, "labels": labels.contiguous()}


def _loss_spans(labels: Tensor) -> Iterator[tuple[bool, int, int]]:
    """Yield (has a loss, start, end) for each run of tokens that all have a loss, or all have none."""
    end = 0
    for is_trained, span in groupby((labels != IGNORED).tolist()):
        start = end
        end += len([*span])
        yield is_trained, start, end


def _log_sample(samples: Sequence[Tensor], number: int, model: str) -> None:
    if not 1 <= number <= len(samples):
        raise DataError(f"--show must be a sample's number, from 1 to {len(samples)}, got {number}")
    tokens, labels = samples[number - 1].expand(2, -1)
    lines = [
        f"  {'loss   ' if is_trained else 'no loss'}  {tokenizer(model).decode(tokens[start:end])!r}"
        for is_trained, start, end in _loss_spans(labels)
    ]
    logger.info("sample %d of %d has %d tokens:\n%s", number, len(samples), len(tokens), "\n".join(lines))


def _load_samples(
    format: str,
    columns: list[str],
    model: str,
    block_size: int,
    pack: bool,
    chat: bool,
    legacy: bool,
    path: Path,
    label: str,
) -> Sequence[Tensor]:
    """Return a file's samples, from the cache if possible. `label` is the prefix of its logged notes."""
    try:
        path.stat()
        format = format_of(path, columns) if format == "auto" else format
        if format == "text" and (columns or chat):
            raise DataError(f"--{'chat' if chat else 'column'} requires records, but {path} is read as --format text")
        if format != "text" and pack:
            raise DataError(f"--pack requires a text, but {path} is {format}: --format text trains on it as it is")
        sizes = _block_sizes(block_size, model)
        make_rows = partial(_text_rows, path, model, sizes[0], pack)
        stops = []
        if format != "text":
            make_rows = partial(_record_rows, path, format, columns, model, sizes, chat, legacy)
            stops = pretrained.generation_settings(model)["eos_token_id"]
        settings = (format, columns, sizes, pack, chat, legacy, stops, *_tokenizer_identity(tokenizer(model)))
        return samples_of(path, settings, make_rows, label)
    except OSError as error:
        raise DataError(f"{path}: {error.strerror or error}") from error
    except ValueError as error:  # as hpcdl.utils.textfiles raises it, with the file's name
        raise DataError(str(error)) from error


def _text_rows(path: Path, model: str, size: int, pack: bool) -> Iterator[Row]:
    """Yield the blocks of a text file, and then an empty row of notes."""
    check_text(path)
    texts = [read_text(path)] if pack else (line.removesuffix("\n") for line in read_lines(path))
    rows = (
        Row(block) for tokens in _tokenize_lazily(filter(str.strip, texts), model) for block in blocks(tokens, size)
    )
    if (first := next(rows, None)) is None:
        raise DataError(f"{path} has no text")
    yield from chain([first], rows, [Row()])


def _record_rows(
    path: Path, format: str, columns: Sequence[str], model: str, sizes: tuple[int, int], chat: bool, legacy: bool
) -> Iterator[Row]:
    """Yield the samples of the records, and then a row of notes on what was cut or left out."""
    count = kept = longest = 0
    kinds = set[str]()
    unused = dict[str, None]()
    troubles = dict[str, tuple[int, str]]()
    encode = legacy_encoding.encode if legacy else answers.encode
    for record in records(path, format, columns, padded=legacy):
        try:
            # Alpaca's instructions have no separator of their own from the answers.
            encoded = encode(record, tokenizer(model), chat or (not columns and record.columns == ALPACA))
        except Exception as error:  # a chat template raises what it likes
            raise DataError(f"{record.place}: {error}") from error
        rows, trouble = _fit_to_block_size(encoded.answered, sizes)
        for problem in dict.fromkeys(filter(None, [trouble, *encoded.troubles])):
            earlier, first_place = troubles.get(problem, (0, record.place.removeprefix(f"{path}, ")))
            troubles[problem] = earlier + 1, first_place
        count += 1
        kept += len(rows)
        longest = max(longest, len(encoded.answered.trained))
        kinds.add(encoded.kind)
        unused |= dict.fromkeys(encoded.unused)
        yield from rows
    notes = [
        f"{affected} of {count} records {message}, first {first_place}"
        for message, (affected, first_place) in troubles.items()
    ]
    notes = [f"{note}; the longest has {longest} tokens" if "--block-size" in note else note for note in notes]
    if not kept:
        raise DataError(f"{path} has nothing to train on: {'; '.join(notes) or 'no record'}")
    if unused:
        notes.append(f"these columns are not trained on: {', '.join(map(repr, unused))}")
    if "joined" in kinds and tokenizer(model).chat_template:
        notes.append("each prompt and its completion are joined as plain text: --chat puts them in the chat template")
    yield Row(notes=[*notes, *_notes_on_stopping(model, kinds)])


def _fit_to_block_size(answered: answers.Answered, sizes: tuple[int, int]) -> tuple[list[Row], str | None]:
    """Return a record's samples within the block size, and a warning if something is left out."""
    (tokens, trained), size = answered, sizes[bool(answered.trained)]
    if not trained:
        return [*map(Row, blocks(tokens, size))], None if tokens else "have no text, and are left out"
    if not any(trained[1:size]):
        return [], f"have no answer within --block-size {size}, and are left out"
    return [Row(tokens[:size], trained[:size])], f"are cut off at --block-size {size}" if any(trained[size:]) else None


def _notes_on_stopping(model: str, kinds: set[str]) -> Iterator[str]:
    """Yield warnings if the tuned model may not stop generating."""
    if kinds - {"chat"} and not tokenizer(model).eos_token:
        yield "the tokenizer has no end-of-text token, so the model does not learn to stop"
    known = [*pretrained.generation_settings(model)["eos_token_id"], tokenizer(model).eos_token_id]
    if "chat" in kinds:
        for tag, token in pretrained.end_tokens(model).items():
            if token is None:
                yield f"answers end with {tag}, which is no token of the tokenizer, so generation will not stop there"
            elif token not in known:
                yield (
                    f"answers end with {tag}, at which the pretrained model does not stop, but --output will. If it "
                    "has never seen that token, an adapter needs the output layer too: --lora-targets "
                    "all-linear,lm_head"
                )
