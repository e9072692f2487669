"""Encodes records as version 0.3.0 did, so that a run which it began resumes on the same tokens.

It ignored `system` and `input`, passed tool calls on as they were, and did not check the template's text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from hpcdl.tasks import answers as current_format
from hpcdl.tasks.answers import Answered, Encoded, answer_after, require_text
from hpcdl.tasks.messages import ROLES, Message, is_conversation, parse_cell, text_of
from hpcdl.tasks.records import Record
from hpcdl.tasks.templates import common_prefix_length


def encode(record: Record, tokenizer: Any, chat: bool) -> Encoded:
    """Return a record's tokens and loss mask as in that version, which must have accepted the record."""
    conversation_flags = [*map(is_conversation, record.values)]
    if not (chat or any(conversation_flags)):
        return current_format.encode(record._replace(fields={}), tokenizer, chat)
    parts = [
        _normalise_messages(value if has_messages else [{"role": role, "content": require_text(value, role)}])
        for value, has_messages, role in zip(record.values, conversation_flags, ("user", "assistant"), strict=False)
    ]
    if len(parts) == 1:
        return Encoded(_encode_conversation(tokenizer, parts[0], record.fields), "chat", [], [])
    return Encoded(_encode_completion(tokenizer, parts[0], parts[1], record.fields), "chat", [], [])


def _normalise_messages(value: Any) -> list[Message]:
    messages = []
    for raw in parse_cell(value, "the messages"):
        message = {str(key).strip().lower(): item for key, item in raw.items() if item is not None}
        role = message.pop("from", message.get("role"))
        content = message.pop("value", message.get("content", ""))
        messages.append(message | {"role": ROLES[role.strip().lower()], "content": text_of(content, "the content")})
    return messages


def _encode_conversation(tokenizer: Any, messages: list[Message], fields: Mapping[str, Any]) -> Answered:
    """Return a conversation in the chat template. The answers are the assistant's turns, with what ends a turn."""
    turns = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
    answers = [index for index in turns if messages[index].get("weight", 1)]
    if not answers:
        raise ValueError("no message is an answer to train on, with the role assistant")
    render = _renderer(tokenizer, fields)
    if answers == turns and re.search(r"\{%-?\s*generation\s*-?%\}", str(tokenizer.chat_template)):
        marked = render(messages, tokenize=True, return_dict=True, return_assistant_tokens_mask=True)
        return Answered(marked["input_ids"], [*map(bool, marked["assistant_masks"])])
    text = render(messages)
    spans = [*answer_spans(render, messages, answers, text)]
    encoding = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    trained = [any(start < token_end <= end for start, end in spans) for _, token_end in encoding["offset_mapping"]]
    return Answered(encoding["input_ids"], trained)


def answer_spans(
    render: Callable[..., Any], messages: list[Message], answers: list[int], whole: str
) -> Iterator[tuple[int, int]]:
    """Yield where each answer lies in the rendered conversation: from the end of its prompt to the end of its turn."""
    end = 0
    for index in answers:
        through_answer = whole if index == len(messages) - 1 else render(messages[: index + 1])
        prompt = render(messages[:index], add_generation_prompt=True) if index else ""
        content = messages[index]["content"].rpartition("</think>")[2].strip()
        start = common_prefix_length(prompt, whole)
        if index and whole.startswith(through_answer) and start == len(prompt) < len(through_answer):
            end = len(through_answer)
        else:
            # The template writes the last turn in another way than earlier ones, as those of reasoning models do.
            question = text_of(messages[index - 1]["content"], "").strip() if index else ""
            search_start = max(start, whole.find(question, end) + len(question))
            if not content or (position := whole.find(content, search_start)) < 0:
                raise ValueError(f"message {index + 1} cannot be found in what the model's chat template makes of it")
            start = start if index and start == search_start else position
            stop = position + len(content)
            end = stop + common_prefix_length(whole[stop:], through_answer.rpartition(content)[2])
        yield start, end


def _encode_completion(
    tokenizer: Any, prompt: list[Message], completion: list[Message], fields: Mapping[str, Any]
) -> Answered:
    """Return both in the chat template. The answer is all that follows the prompt."""
    render = partial(_renderer(tokenizer, fields), tokenize=True, return_dict=True)
    return answer_after(
        render(prompt, add_generation_prompt=True)["input_ids"], render(prompt + completion)["input_ids"]
    )


def _renderer(tokenizer: Any, fields: Mapping[str, Any]) -> Callable[..., Any]:
    """Return the chat template as a function of messages, with a record's tools and arguments."""
    tools = parse_cell(fields.get("tools"), "the tools")
    extra = parse_cell(fields.get("chat_template_kwargs"), "the chat_template_kwargs")
    options = {"tokenize": False, "tools": tools or None, "tokenizer_kwargs": {"verbose": False}}
    return partial(tokenizer.apply_chat_template, **options | (extra or {}))
