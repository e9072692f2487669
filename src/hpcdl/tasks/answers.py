"""The tokens of a conversation or of a prompt with its completion, and which of them are the answers."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias

Message: TypeAlias = dict[str, Any]
ROLES = {name: name for name in ("system", "developer", "user", "assistant", "tool")}
ROLES |= {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}
EXAMPLE = '{"role": "user", "content": "..."}'
_PRINTED = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']\s*:""")
"""How a list of messages begins in a table's cell."""
_NO_COMMA = re.compile(r"""('(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*")|(?<=\})\s+(?=\{)""")


class Answered(NamedTuple):
    """Tokens, and for each whether the loss is taken on it."""

    tokens: list[int]
    trained: list[bool]


def is_conversation(value: Any) -> bool:
    """Return whether a column's value is meant as a list of messages."""
    return isinstance(value, list) or (isinstance(value, str) and _PRINTED.match(value) is not None)


def text_of(value: Any, name: str) -> str:
    """Return a string, an integer or a list of text parts as a string. Raise ValueError for anything else."""
    if isinstance(value, list) and all(isinstance(each, dict) and each.get("type") == "text" for each in value):
        return "".join(text_of(each.get("text"), name) for each in value)
    if type(value) not in (str, int):
        raise ValueError(f"{name} must be a string, got {'nothing' if value is None else format(repr(value), '.60')}")
    text = str(value)
    if half := re.search("[\ud800-\udfff]", text):
        raise ValueError(f"{name} has half a character, {half[0]!a}: it was cut inside an emoji or the like")
    return text


def messages_of(value: Any) -> list[Message]:
    """Return a conversation as chat templates take it, also from ShareGPT's names. Raise ValueError if it is none."""
    if isinstance(value, str) and is_conversation(value):
        value = _parsed(value)
    if not isinstance(value, list) or not value:
        raise ValueError(f"expected a list of messages such as [{EXAMPLE}], got {value!r:.60}")
    return [_message(each, f"message {number}") for number, each in enumerate(value, 1)]


def _parsed(cell: str) -> Any:
    """Parse JSON, or a list as pandas prints it, or as datasets does: without commas."""
    try:
        return json.loads(cell)
    except ValueError as error:
        try:
            return ast.literal_eval(_NO_COMMA.sub(lambda found: found[1] or ", ", cell.strip()))
        except (ValueError, SyntaxError):
            raise ValueError(f"the messages are not valid JSON: {error}") from None


def _message(given: Any, name: str) -> Message:
    if not isinstance(given, dict):
        raise ValueError(f"{name} must be an object such as {EXAMPLE}, got {given!r:.60}")
    # A table has a null for each key that only other messages have.
    message = {str(key).strip().lower(): value for key, value in given.items() if value is not None}
    role, content = message.pop("from", message.get("role")), message.pop("value", message.get("content"))
    if (known := ROLES.get(str(role).strip().lower())) is None:
        raise ValueError(f"the role of {name} must be system, user, assistant or tool, got {role!r:.60}")
    calls = message.get("tool_calls")
    content = "" if content is None and calls else text_of(content, f"the content of {name}")
    if known == "assistant" and not (calls or content.strip()):
        raise ValueError(f"{name} is an empty answer")
    if message.get("weight", 1) not in (0, 1):
        raise ValueError(f"the weight of {name} must be 0 or 1, got {message['weight']!r:.60}")
    return message | {"role": known, "content": content}


def conversation(tokenizer: Any, messages: list[Message], fields: Mapping[str, Any]) -> Answered:
    """Return a conversation in the chat template. The answers are the assistant's turns, with what ends a turn."""
    turns = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
    answers = [at for at in turns if messages[at].get("weight", 1)]
    if not answers:
        raise ValueError("no message is an answer to train on, with the role assistant")
    render = _renderer(tokenizer, fields)
    if answers == turns and re.search(r"\{%-?\s*generation\s*-?%\}", str(tokenizer.chat_template)):
        marked = render(messages, tokenize=True, return_dict=True, return_assistant_tokens_mask=True)
        return Answered(marked["input_ids"], [*map(bool, marked["assistant_masks"])])
    whole = render(messages)
    spans = [*answer_spans(render, messages, answers, whole)]
    found = tokenizer(whole, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    trained = [any(start < last <= end for start, end in spans) for _, last in found["offset_mapping"]]
    return Answered(found["input_ids"], trained)


def answer_spans(
    render: Callable[..., Any], messages: list[Message], answers: list[int], whole: str
) -> Iterator[tuple[int, int]]:
    """Yield where each answer lies in the rendered conversation: from the end of its prompt to the end of its turn."""
    end = 0
    for at in answers:
        so_far = whole if at == len(messages) - 1 else render(messages[: at + 1])
        prompt = render(messages[:at], add_generation_prompt=True) if at else ""
        content = messages[at]["content"].rpartition("</think>")[2].strip()
        start = _shared(prompt, whole)
        if at and whole.startswith(so_far) and start == len(prompt) < len(so_far):
            end = len(so_far)
        else:
            # The template writes the last turn in another way than earlier ones, as those of reasoning models do.
            asked = text_of(messages[at - 1]["content"], "").strip() if at else ""
            after = max(start, whole.find(asked, end) + len(asked))
            if not content or (found := whole.find(content, after)) < 0:
                raise ValueError(f"message {at + 1} cannot be found in what the model's chat template makes of it")
            start = start if at and start == after else found
            stop = found + len(content)
            end = stop + _shared(whole[stop:], so_far.rpartition(content)[2])
        yield start, end


def completed_conversation(
    tokenizer: Any, prompt: list[Message], completion: list[Message], fields: Mapping[str, Any]
) -> Answered:
    """Return both in the chat template. The answer is all that follows the prompt."""
    render = partial(_renderer(tokenizer, fields), tokenize=True, return_dict=True)
    return _after(render(prompt, add_generation_prompt=True)["input_ids"], render(prompt + completion)["input_ids"])


def completed_text(tokenizer: Any, prompt: str, completion: str) -> Answered:
    """Return the two strings joined, and the end-of-text token. The answer is all that follows the prompt."""
    return _after(*tokenizer([prompt, prompt + ended(tokenizer, completion)], verbose=False)["input_ids"])


def ended(tokenizer: Any, text: str) -> str:
    """Return a text with one end-of-text token at its end."""
    end: str = tokenizer.eos_token or ""
    return text if text.endswith(end) else text + end


def _after(prompt: list[int], tokens: list[int]) -> Answered:
    """A token that spans the end of the prompt and the start of the answer belongs to the answer."""
    shared = _shared(prompt, tokens)
    return Answered(tokens, [at >= shared for at in range(len(tokens))])


def _shared(one: Sequence[object], other: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    shorter = min(len(one), len(other))
    return shorter if one[:shorter] == other[:shorter] else next(at for at in range(shorter) if one[at] != other[at])


def _renderer(tokenizer: Any, fields: Mapping[str, Any]) -> Callable[..., Any]:
    """Return the chat template as a function of messages, with a record's tools and arguments."""
    if not tokenizer.chat_template:
        raise ValueError(
            f"a conversation needs a chat template, and {tokenizer.name_or_path} has none: name an instruction-tuned "
            "model, as in --model HuggingFaceTB/SmolLM2-135M-Instruct"
        )
    tools, more = (
        json.loads(each) if isinstance(each, str) and each else each or None
        for each in map(fields.get, ("tools", "chat_template_kwargs"))
    )
    options = {"tokenize": False, "tools": tools or None, "tokenizer_kwargs": {"verbose": False}}
    return partial(tokenizer.apply_chat_template, **options | (more or {}))
