"""Locates each part of a conversation in the output of a chat template, without knowing the template.

The conversation is rendered a second time, with a numbered mark after each of its texts. A mark that is missing from
the result shows what the template has dropped, and the others show where each message lies.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, NamedTuple

from hpcdl.tasks.messages import Chat, Message, function_of

TAG = r"<[^<>\s]{1,40}>|\[/?[A-Z_]{2,30}\]"
"""What special tokens look like, as <|im_end|> and [INST]."""
CONTENT, CALLS, TOOLS = "the content", "a tool call", "the tools"
LABELS = ("role", "weight", "id", "tool_call_id", "type")
"""These keys of a message steer the template or the loss, and need not be written."""
# Letters and digits pass through any escaping, and a leading 0 keeps the order of sorted keys.
_MARK = re.compile(r"0zq7(\d+)x7qz")


class Part(NamedTuple):
    """A part of the message with this index, or with index -1 the tools."""

    message: int
    name: str


class Text(NamedTuple):
    """A rendered text without its marks, and for each mark's number the positions where it stood."""

    text: str
    places: dict[int, list[int]]


def remove_marks(marked_text: str) -> Text:
    """Take the marks out of a rendered text."""
    pieces = _MARK.split(marked_text)
    positions = dict[int, list[int]]()
    length = 0
    for text_before, number in zip(pieces[::2], pieces[1::2], strict=False):
        length += len(text_before)
        positions.setdefault(int(number), []).append(length)
    return Text("".join(pieces[::2]), positions)


class MarkedChat:
    """A conversation with marks in all its parts but the `skipped`. `parts` has each mark's part, by its number."""

    def __init__(self, chat: Chat, skipped: Collection[Part] = ()) -> None:
        self.parts: list[Part] = []
        self._skipped = skipped
        tools = chat.tools and [self._mark_function(tool, Part(-1, TOOLS), ("name",)) for tool in chat.tools]
        self.chat = Chat(
            [self._mark_message(index, message) for index, message in enumerate(chat.messages)], tools, chat.options
        )

    def _mark_message(self, index: int, message: Message) -> Message:
        """Return a copy of a message with marks in its content, tool calls and other text fields."""
        marked_message = dict(message)
        role = message["role"]
        for key, value in message.items():
            if key == "content" and isinstance(value, list):
                marked_message[key] = [
                    text_part | {"text": self._mark_content(text_part["text"], index, role)} for text_part in value
                ]
            elif key == "content":
                marked_message[key] = value and self._mark_content(value, index, role)
            elif key == "tool_calls":
                names = ("name", "arguments", "parameters")
                marked_message[key] = [self._mark_function(call, Part(index, CALLS), names) for call in value]
            elif key not in LABELS and (key, role) != ("name", "tool") and isinstance(value, str):
                marked_message[key] = self._mark_value(value, Part(index, f"a message's {key}"))
        return marked_message

    def _mark_content(self, text: str, index: int, role: str) -> str:
        # Templates cut an answer at tags such as </think>, so the text before each gets a mark too.
        *pieces, last = re.split(f"({TAG})", text) if role == "assistant" else [text]
        pieces[::2] = [self._mark_value(piece, Part(index, "an answer's reasoning")) for piece in pieces[::2]]
        return self._mark_text("".join([*pieces, last]), Part(index, CONTENT))

    def _mark_function(self, entry: dict[str, Any], part: Part, keys: Collection[str]) -> dict[str, Any]:
        """Mark these keys of a tool or a tool call."""
        function = function_of(entry)
        marked_function = {
            key: self._mark_value(value, part) if key in keys else value for key, value in function.items()
        }
        return marked_function if function is entry else entry | {"function": marked_function}

    def _mark_value(self, value: Any, part: Part) -> Any:
        if isinstance(value, dict):
            return {self._mark_value(key, part): self._mark_value(item, part) for key, item in value.items()}
        if isinstance(value, list):
            return [self._mark_value(item, part) for item in value]
        return self._mark_text(value, part) if isinstance(value, str) else value

    def _mark_text(self, text: str, part: Part) -> str:
        """Append the next mark to a text, before any trailing spaces, which a template may strip."""
        if part in self._skipped or not (end := len(text.rstrip())):
            return text
        self.parts.append(part)
        return f"{text[:end]}0zq7{len(self.parts) - 1}x7qz{text[end:]}"


def locate_parts(chat: Chat, render: Callable[[Chat], str]) -> tuple[MarkedChat, Text]:
    """Return the marked conversation, and its rendered text with the positions of the marks.

    A part whose mark would change that text gets none: the template acts on it, as on a final /nothink.
    """
    original_text = render(chat)
    all_marked = MarkedChat(chat)

    def try_render(marked_chat: MarkedChat) -> Text | None:
        with suppress(Exception):
            if (text := remove_marks(render(marked_chat.chat))).text == original_text:
                return text
        return None

    if text := try_render(all_marked):
        return all_marked, text
    skipped = set(all_marked.parts)
    best = MarkedChat(chat, frozenset(skipped)), Text(original_text, {})
    for part in dict.fromkeys(all_marked.parts):
        if text := try_render(marked_chat := MarkedChat(chat, skipped - {part})):
            best, skipped = (marked_chat, text), skipped - {part}
    return best
