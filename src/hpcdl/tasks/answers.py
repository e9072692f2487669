"""The tokens of a record, and which of them are the answers."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from hpcdl.compat.imports import old_names
from hpcdl.tasks.messages import Message, chat_of, is_conversation, messages_of, text_of
from hpcdl.tasks.records import Record
from hpcdl.tasks.templates import Template, Written, shared

__getattr__ = old_names(__name__)

SYSTEM_COLUMNS, TOOL_COLUMNS = ("system", "system_prompt"), ("tools", "functions")
_GENERATION = re.compile(r"\{%-?\s*generation\s*-?%\}")


class Answered(NamedTuple):
    """Tokens, and for each whether the loss is taken on it. For a text, all of which is trained, `trained` is empty."""

    tokens: list[int]
    trained: list[bool]


class Encoded(NamedTuple):
    """A record's tokens, its kind, its columns that they lack, and what else the user must know, after "records"."""

    answered: Answered
    kind: str
    """One of "text", "joined" and "chat"."""
    unused: list[str]
    troubles: list[str]


def encode(record: Record, tokenizer: Any, chat: bool) -> Encoded:
    """Return what is trained of a record. Raise ValueError for a bad one."""
    # What is used is taken out.
    fields = {name: each for name, each in record.fields.items() if name not in record.columns and _has_value(each)}
    (first, *rest), troubles = record.values, list[str]()
    if rest and record.columns[0] == "instruction" and "input" in fields and not is_conversation(first):  # Alpaca
        texts = text_of(first or "", "instruction"), text_of(fields.pop("input"), "input")
        first = "\n\n".join(filter(str.strip, texts))
    if not rest and (is_conversation(first) or record.columns[0] in ("messages", "conversations")):
        kind, answered = "chat", _conversation(tokenizer, [], messages_of(first), fields, troubles.append)
    elif not rest:
        if chat:
            raise ValueError(f"--chat requires a prompt and a completion, got the one column {record.columns[0]}")
        text = text_of("" if first is None else first, record.columns[0])
        tokens = tokenizer(ended(tokenizer, text), verbose=False)["input_ids"] if text.strip() else []
        kind, answered = "text", Answered(tokens, [])
    elif not chat and not any(map(is_conversation, record.values)):
        kind, answered = (
            "joined",
            completed_text(tokenizer, *map(filled, (first, *rest), record.columns), note=troubles.append),
        )
    else:
        prompt, completion = (
            messages_of(value if is_conversation(value) else [{"role": role, "content": filled(value, name)}])
            for value, name, role in zip((first, *rest), record.columns, ("user", "assistant"), strict=True)
        )
        kind, answered = "chat", _conversation(tokenizer, prompt, completion, fields, troubles.append)
    return Encoded(answered, kind, [*filter(None, fields)], troubles)


def _has_value(value: Any) -> bool:
    return bool(value.strip()) if isinstance(value, str) else value not in (None, [], {})


def filled(value: Any, name: str) -> str:
    """Return a column's text. Raise ValueError if it is blank."""
    if not (text := text_of(value, name)).strip():
        raise ValueError(f"{name} is empty")
    return text


# ---- conversations ---------------------------------------------------------------------------------------------------


def conversation(tokenizer: Any, messages: list[Message], fields: Mapping[str, Any]) -> Answered:
    """Return a conversation in the chat template. The answers are the assistant's turns, with what ends a turn."""
    return _conversation(tokenizer, [], messages, dict(fields), lambda trouble: None)


def completed_conversation(
    tokenizer: Any, prompt: list[Message], completion: list[Message], fields: Mapping[str, Any]
) -> Answered:
    """Return both in the chat template. The answers are the assistant's turns in the completion."""
    return _conversation(tokenizer, prompt, completion, dict(fields), lambda trouble: None)


def template_of(tokenizer: Any) -> Template:
    """Return a tokenizer's chat template. Raise ValueError if it has none."""
    return _template(tokenizer, str(tokenizer.chat_template))


@lru_cache(maxsize=4)
def _template(tokenizer: Any, source: str) -> Template:
    return Template(tokenizer)


def _conversation(
    tokenizer: Any, prompt: list[Message], rest: list[Message], fields: dict[str, Any], note: Callable[[str], None]
) -> Answered:
    """Train on the answers among `rest`. The columns that are used are taken out of `fields`."""
    messages = _with_system(prompt + rest, fields)
    others = range(len(messages) - len(rest), len(messages))
    turns = [at for at in others if messages[at]["role"] == "assistant"] or ([*others] if prompt else [])
    answers = [at for at in turns if messages[at].get("weight", 1)]
    if not answers:
        raise ValueError("no message is an answer to train on, with the role assistant")
    template = template_of(tokenizer)
    tools = next((fields.pop(name) for name in TOOL_COLUMNS if name in fields), None)
    chat = chat_of(messages, tools, fields.pop("chat_template_kwargs", None))
    has_mask = not prompt and answers == turns and _GENERATION.search(str(tokenizer.chat_template))
    try:
        written = template.write(chat, answers, needs_spans=not has_mask)
    except ValueError as error:
        is_longer = len(messages) > len(prompt + rest)
        raise ValueError(f"{error}{' (message 1 is the column of the system prompt)' * is_longer}") from error
    for name in written.left_out:
        note(f"are trained without {name}, which the chat template leaves out")
    tokens, ends = _tokenized(tokenizer, written)
    trained = [any(span.start < last <= span.end for span in written.spans) for last in ends]
    if has_mask:
        trained = _as_the_template_marks(template, written, ends, trained)
    if not all(trained[_token_at(ends, each)] for each in written.own):
        note("have a part of an answer without a loss, as the chat template counts it to the prompt")
    if any(trained[_token_at(ends, each)] for each in written.others):
        note("have a loss on more than the answers, as the chat template's {% generation %} asks")
    if any(span.closed == span.stop for span in written.spans):
        note("have an answer that the chat template ends with no stop token, so the model may not learn to stop")
    return Answered(tokens, trained)


def _with_system(messages: list[Message], fields: dict[str, Any]) -> list[Message]:
    """Put a column's system prompt first. If the conversation has another one, the column stays unused."""
    name = next((each for each in SYSTEM_COLUMNS if isinstance(fields.get(each), str)), None)
    if name and messages[0]["role"] not in ("system", "developer"):
        return [{"role": "system", "content": text_of(fields.pop(name), name)}, *messages]
    if name and fields[name].strip() == messages[0]["content"].strip():
        del fields[name]
    return messages


def _tokenized(tokenizer: Any, written: Written) -> tuple[list[int], list[int]]:
    """Return the tokens, and where each ends in the text. A slow tokenizer tells only between which spans' edges."""
    options = {"add_special_tokens": False, "verbose": False}
    if tokenizer.is_fast:
        found = tokenizer(written.text, return_offsets_mapping=True, **options)
        return found["input_ids"], [end for _, end in found["offset_mapping"]]
    tokens, ends = tokenizer(written.text, **options)["input_ids"], list[int]()
    for edge in sorted({len(written.text), *(each for span in written.spans for each in span)}):
        ends += [edge] * (shared(tokenizer(written.text[:edge], **options)["input_ids"], tokens) - len(ends))
    return tokens, ends


def _token_at(ends: list[int], place: int) -> int:
    """Return the index of the token that has the character before this place."""
    return min(bisect_left(ends, place), len(ends) - 1)


def _as_the_template_marks(template: Template, written: Written, ends: list[int], ours: list[bool]) -> list[bool]:
    """Return the mask of a template with {% generation %}: with each answer's end, and without its prompt."""
    found = template.render(written.chat, tokenize=True, return_dict=True, return_assistant_tokens_mask=True)
    theirs = [*map(bool, found["assistant_masks"])] + [False] * (len(ends) - len(found["assistant_masks"]))
    if written.spans and not any(theirs[_token_at(ends, each)] for each in written.others):
        theirs = [one and other for one, other in zip(theirs, ours, strict=True)]
    for span in written.spans:
        if any(each and span.start < last <= span.end for last, each in zip(ends, theirs, strict=True)):
            theirs = [each or span.stop < last <= span.closed for last, each in zip(ends, theirs, strict=True)]
    return theirs


# ---- plain text ------------------------------------------------------------------------------------------------------


def completed_text(
    tokenizer: Any, prompt: str, completion: str, *, note: Callable[[str], object] = lambda _: None
) -> Answered:
    """Return the two strings joined, and the end-of-text token. The answer is all that follows the prompt."""
    alone, joined = tokenizer([prompt, prompt + ended(tokenizer, completion)], verbose=False)["input_ids"]
    if (lost := alone[shared(alone, joined) :]) and {*lost} - {*tokenizer.all_special_ids}:
        note(
            "have a prompt whose last token merges with the completion, so generation starts from other tokens than "
            "training (end the prompt at the end of a word, and move spaces and newlines to the completion)"
        )
    return after(alone, joined)


def ended(tokenizer: Any, text: str) -> str:
    """Return a text with one end-of-text token at its end."""
    end: str = tokenizer.eos_token or ""
    return text if text.endswith(end) else text + end


def after(prompt: list[int], tokens: list[int]) -> Answered:
    """Train on what follows the prompt. A token that spans the boundary belongs to the answer."""
    length = shared(prompt, tokens)
    return Answered(tokens, [at >= length for at in range(len(tokens))])
