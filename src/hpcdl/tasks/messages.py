"""Converts a record's messages and tools for chat templates, from the formats of OpenAI, ShareGPT and tables."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import product
from typing import Any, NamedTuple

type Message = dict[str, Any]
ROLES = {name: name for name in ("system", "developer", "user", "assistant", "tool")}
ROLES |= {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}
ROLES |= {"function_call": "assistant", "observation": "tool", "function": "tool", "ipython": "tool"}
EXAMPLE = '{"role": "user", "content": "..."}'
_PRINTED = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']\s*:""")
"""How a list of messages begins in a table's cell."""
_NO_COMMA = re.compile(r"""('(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*")|(?<=\})\s+(?=\{)""")


class Chat(NamedTuple):
    """What a chat template is given. `options` are its further variables, such as enable_thinking."""

    messages: list[Message]
    tools: Any = None
    options: Mapping[str, Any] = {}


def is_conversation(value: Any) -> bool:
    """Return whether a column's value is meant as a list of messages."""
    return isinstance(value, list) or (isinstance(value, str) and _PRINTED.match(value) is not None)


def text_of(value: Any, name: str) -> str:
    """Return a string, an integer or a list of text parts as a string. Raise ValueError for anything else."""
    if _is_text_parts(value):
        return "".join(text_of(part.get("text"), name) for part in value)
    if type(value) not in (str, int):
        raise ValueError(f"{name} must be a string, got {'nothing' if value is None else format(repr(value), '.60')}")
    text = str(value)
    if surrogate := re.search("[\ud800-\udfff]", text):
        raise ValueError(f"{name} has half a character, {surrogate[0]!a}: it was cut inside an emoji or the like")
    return text


def _is_text_parts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in value)


def messages_of(value: Any) -> list[Message]:
    """Return a conversation as chat templates take it, also from ShareGPT's names. Raise ValueError if it is none."""
    if isinstance(value, str) and is_conversation(value):
        value = parse_cell(value, "the messages")
    if not isinstance(value, list) or not value:
        raise ValueError(f"expected a list of messages such as [{EXAMPLE}], got {value!r:.60}")
    return [_normalise_message(message, f"message {number}") for number, message in enumerate(value, 1)]


def parse_cell(cell: Any, name: str) -> Any:
    """Parse a string as JSON, or as a Python literal in the way that pandas or datasets print it. Blank is None."""
    if not isinstance(cell, str):
        return cell
    try:
        return json.loads(cell) if cell.strip() else None
    except ValueError as error:
        try:
            return ast.literal_eval(_NO_COMMA.sub(lambda match: match[1] or ", ", cell.strip()))
        except ValueError, SyntaxError:
            raise ValueError(f"{name} are not valid JSON: {error}") from None


def _normalise_message(raw: Any, name: str) -> Message:
    """Return a message with a standard role, text content and a list of tool calls. Raise ValueError if invalid."""
    if not isinstance(raw, dict):
        raise ValueError(f"{name} must be an object such as {EXAMPLE}, got {raw!r:.60}")
    # A table has a null for each key that only other messages have.
    message = {str(key).strip().lower(): value for key, value in raw.items() if value is not None}
    role = message.pop("from", message.get("role"))
    content = message.pop("value", message.get("content"))
    if (canonical_role := ROLES.get(role_name := str(role).strip().lower())) is None:
        raise ValueError(f"the role of {name} must be system, user, assistant or tool, got {role!r:.60}")
    sources = [message.pop("tool_calls", None), message.pop("function_call", None)]
    if role_name == "function_call":
        sources, content = [content, *sources], None
    description = f"the tool calls of {name}"
    calls = [_normalise_call(call, name) for source in sources for call in _as_list(source, description)]
    if calls:
        message["tool_calls"] = calls
    is_structured = isinstance(content, dict | list | float | bool) and not (content and _is_text_parts(content))
    if canonical_role == "tool" and is_structured:
        content = json.dumps(content, ensure_ascii=False)
    content = "" if content is None and calls else text_of(content, f"the content of {name}")
    if canonical_role == "assistant" and not (calls or content.strip()):
        raise ValueError(f"{name} is an empty answer")
    if message.get("weight", 1) not in (0, 1):
        raise ValueError(f"the weight of {name} must be 0 or 1, got {message['weight']!r:.60}")
    return message | {"role": canonical_role, "content": content}


def _as_list(value: Any, name: str) -> list[Any]:
    """Return one value or several as a list. The whole, or each of them, may be JSON in a string."""
    value = parse_cell(value, name) or []
    return [parse_cell(item, name) for item in (value if isinstance(value, list) else [value])]


def _normalise_call(raw: Any, name: str) -> dict[str, Any]:
    if not isinstance(raw, dict):
        raise ValueError(f"a tool call of {name} must be an object, got {raw!r:.60}")
    return {key: value for key, value in raw.items() if value is not None}


def function_of(entry: Any) -> Any:
    """Return the part of a call, or of a tool, that has its name: the member "function", or else itself."""
    return entry["function"] if isinstance(entry, dict) and isinstance(entry.get("function"), dict) else entry


def _update_function(entry: dict[str, Any], **changes: Any) -> dict[str, Any]:
    function = function_of(entry)
    return entry | (changes if function is entry else {"function": function | changes})


def chat_of(messages: list[Message], tools: Any = None, options: Any = None) -> Chat:
    """Return a conversation with the tools and the template's options of its record, which may be JSON in strings."""
    tools = _as_list(tools, "the tools")
    options = parse_cell(options, "the chat_template_kwargs") or {}
    if not isinstance(options, dict) or not all(isinstance(tool, dict) for tool in tools):
        raise ValueError("tools must be a list of objects, and chat_template_kwargs an object")
    # A property cannot be null in a schema, so this record was once in a table, whose nulls stand for absent keys.
    if any(map(_has_null_property, tools)):
        messages = without_nulls(messages)
        tools = without_nulls(tools)
    return Chat(messages, tools or None, options)


def _has_null_property(schema: Any) -> bool:
    if not isinstance(schema, dict):
        return False
    properties = schema.get("properties")
    return (isinstance(properties, dict) and None in properties.values()) or any(
        map(_has_null_property, schema.values())
    )


def without_nulls(value: Any) -> Any:
    """Return a value without the keys that are null, at any depth."""
    if isinstance(value, dict):
        return {key: without_nulls(item) for key, item in value.items() if item is not None}
    return [*map(without_nulls, value)] if isinstance(value, list) else value


# ---- what templates disagree on --------------------------------------------------------------------------------------


def spellings(chat: Chat) -> Iterator[Chat]:
    """Yield the ways of passing one conversation to a template, the usual one first.

    A template may want a call's arguments as JSON text, calls and tools inside a member "function", no content beside
    a call, or content as a list of parts.
    """
    seen = []
    for as_parts, is_null, is_nested, as_text in product((False, True), repeat=4):
        messages = []
        for message in chat.messages:
            content = message["content"]
            if calls := message.get("tool_calls"):
                calls = [_with_arguments(_nested_form(call) if is_nested else call, as_text) for call in calls]
                message = message | {"tool_calls": calls}
                content = content or (None if is_null else "")
            parts = [{"type": "text", "text": content}] if as_parts and content is not None else content
            messages.append(message | {"content": parts})
        tools = [*map(_nested_form, chat.tools)] if is_nested and chat.tools else chat.tools
        if (spelling := Chat(messages, tools, chat.options)) not in seen:
            seen.append(spelling)
            yield spelling


def _nested_form(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a tool or a call in OpenAI's form, with its details under "function"."""
    if function_of(entry) is not entry:
        return {"type": "function"} | entry
    outer = {key: entry[key] for key in ("id", "type") if key in entry}
    return {"type": "function", **outer, "function": {key: value for key, value in entry.items() if key not in outer}}


def _with_arguments(call: dict[str, Any], as_text: bool) -> dict[str, Any]:
    """Return the call with its arguments as an object or as JSON text. Text that is no object's JSON stays text."""
    original = function_of(call).get("arguments")
    if original is None and "parameters" in function_of(call):  # as Llama and Command R call them
        return call
    arguments = original
    with suppress(ValueError):
        while isinstance(arguments, str):  # they may have been encoded twice
            arguments = parse_cell(arguments, "")
    if arguments is None:
        arguments = {}
    elif not isinstance(arguments, dict):
        arguments = original
    if as_text and not isinstance(arguments, str):
        is_json = isinstance(original, str) and re.match(r'\s*\{\s*["}]', original)
        arguments = original if is_json else json.dumps(arguments, ensure_ascii=False)
    return _update_function(call, arguments=arguments)
