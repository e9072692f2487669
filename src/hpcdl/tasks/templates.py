"""Renders a conversation in a model's chat template, and finds where its answers lie and what ends them.

A mark is a numbered string after each text of the conversation, which shows where the template has put that text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

from hpcdl.tasks.marks import CALLS, CONTENT, LABELS, TAG, MarkedChat, Part, Text, locate_parts, remove_marks
from hpcdl.tasks.messages import Chat, Message, function_of, spellings

_SYSTEM, _QUESTION = {"role": "system", "content": "System"}, {"role": "user", "content": "Question"}
_ANSWER = {"role": "assistant", "content": "Answer"}
_REASONING = _ANSWER | {"thinking": "Thought", "reasoning_content": "Thought"}
_TOOL = {"type": "function", "function": {"name": "f", "description": "F", "parameters": {"properties": {}}}}
_CALL = {"id": "123456789", "type": "function", "function": {"name": "f", "arguments": {"key": "value"}}}
_CALLING = {"role": "assistant", "content": "", "tool_calls": [_CALL]}
_RESULT = {"role": "tool", "tool_call_id": "123456789", "name": "f", "content": "Result"}


class DroppedMessageError(ValueError):
    """The template has run, but a message is not in its text as the record has it."""

    def __init__(self, text: str, message: int = 0) -> None:
        super().__init__(text)
        self.message = message


class Span(NamedTuple):
    """Where an answer lies in the text.

    The record's own text ends at `stop`, and the tag that ends the answer at `closed`, which is `stop` without one.
    """

    start: int
    stop: int
    closed: int
    end: int


class Rendered(NamedTuple):
    """A conversation as the template was given it, its text, and the answers in that."""

    chat: Chat
    text: str
    spans: list[Span]
    answer_ends: list[int]
    """Where the texts of the answers end."""
    other_ends: list[int]
    """Where the contents of the other messages end."""
    left_out: list[str]
    """What the text lacks, though no message is lost."""


class _Ends(NamedTuple):
    """The tags that end an answer and a tool call, and those among them at which generation must go on."""

    answer: list[str]
    call: list[str]
    inner: list[str]


class Template:
    """The chat template of a tokenizer. Raise ValueError if it has none."""

    def __init__(self, tokenizer: Any) -> None:
        if not tokenizer.chat_template:
            raise ValueError(
                f"a conversation needs a chat template, and {tokenizer.name_or_path} has none: name an "
                "instruction-tuned model, as in --model HuggingFaceTB/SmolLM2-135M-Instruct"
            )
        self.tokenizer, self._added_tokens = tokenizer, tokenizer.get_added_vocab()
        untagged = [token for token in self._added_tokens if token.strip() and not re.fullmatch(TAG, token)]
        self.tag = re.compile("|".join([*map(re.escape, sorted(untagged, key=len, reverse=True)), TAG]))
        self._tag_or_character = re.compile(rf"{self.tag.pattern}|.", re.DOTALL)

    def render(self, chat: Chat, **options: Any) -> Any:
        """Return what the tokenizer's `apply_chat_template` does, by default the text."""
        defaults = {"tokenize": False, "tools": chat.tools, "tokenizer_kwargs": {"verbose": False}}
        return self.tokenizer.apply_chat_template(chat.messages, **{**defaults, **chat.options, **options})

    def write(self, chat: Chat, answers: Sequence[int], *, needs_spans: bool = True) -> Rendered:
        """Return the conversation, with the spans of the messages that have these indices.

        If the template writes nothing after the last answer, the text gets the token that ends it. Raise ValueError
        if a message is dropped. If an answer cannot be told from the rest, raise it too or else return no spans.
        """
        chat, marked_chat, rendered = self._render_checked(chat)
        text = rendered.text
        positions = [(marked_chat.parts[number], places[0]) for number, places in rendered.places.items()]
        try:
            spans = self._answer_spans(chat, marked_chat, rendered, answers)
        except Exception as error:  # a template may refuse the beginning of a conversation
            if needs_spans:
                raise ValueError(f"the answers cannot be found in the model's chat template: {error}") from error
            spans = []
        if spans and answers[-1] == len(chat.messages) - 1 and (last := spans[-1]).closed == last.stop:
            ends = self._end_tags.call if "tool_calls" in chat.messages[-1] else self._end_tags.answer
            text += next((tag for tag in ends if tag in self._added_tokens), self.tokenizer.eos_token or "")
            spans[-1] = last._replace(closed=len(text), end=len(text)) if text != rendered.text else last
        answer_ends = [position for part, position in positions if part.message in answers]
        other_ends = [position for part, position in positions if part.message not in answers and part.name == CONTENT]
        return Rendered(
            chat, text, spans, answer_ends, other_ends, [*dict.fromkeys(self._left_out(chat, marked_chat, rendered))]
        )

    @property
    def stop_tags(self) -> list[str]:
        """What ends a generated answer or tool call."""
        return [
            tag for tag in dict.fromkeys(self._end_tags.answer + self._end_tags.call) if tag not in self._end_tags.inner
        ]

    # ---- validation --------------------------------------------------------------------------------------------------

    def _render_checked(self, chat: Chat) -> tuple[Chat, MarkedChat, Text]:
        """Return the first spelling of the conversation whose messages are all in the template's text."""
        errors: list[Exception] = []
        for spelling in spellings(chat):
            try:
                marked_chat, rendered = locate_parts(spelling, self.render)
                _check_all_rendered(chat, spelling, marked_chat, rendered)
            except Exception as error:  # a template raises what it likes
                errors.append(error)
            else:
                return spelling, marked_chat, rendered
        if dropped := [candidate for candidate in errors if isinstance(candidate, DroppedMessageError)]:
            raise max(dropped, key=lambda candidate: candidate.message)  # of the spelling that came furthest
        raise ValueError(f"the model's chat template refuses it: {errors[0]}")

    def _left_out(self, chat: Chat, marked_chat: MarkedChat, rendered: Text) -> Iterator[str]:
        """Yield a description of each part of the conversation that the template has not written."""
        for number, part in enumerate(marked_chat.parts):
            if number not in rendered.places:
                yield "the text beside a tool call" if part.name == CONTENT else part.name
        source = str(self.tokenizer.chat_template)
        # These values can hold no mark.
        for message in chat.messages:
            keys = [key for key, value in message.items() if not isinstance(value, str) and value not in ([], {})]
            yield from (f"a message's {key}" for key in keys if key not in LABELS and key not in source)
        yield from (f"the option {key}" for key in chat.options if key not in source)

    # ---- the answers -------------------------------------------------------------------------------------------------

    def _answer_spans(self, chat: Chat, marked_chat: MarkedChat, rendered: Text, answers: Sequence[int]) -> list[Span]:
        """Return the answers' spans. Raise ValueError unless each contains its answer and no other message."""
        spans = {index: self._answer_span(chat, marked_chat, rendered, index) for index in answers}
        for number, places in rendered.places.items():
            index, name = marked_chat.parts[number]
            candidate_spans = [spans[index]] if index in spans else spans.values()
            is_inside = any(span.start < place <= span.end for span in candidate_spans for place in places)
            if name in (CONTENT, CALLS) and is_inside != (index in spans):
                raise ValueError(f"it writes message {index + 1} inside another one")
        return [*spans.values()]

    def _answer_span(self, chat: Chat, marked_chat: MarkedChat, rendered: Text, index: int) -> Span:
        """Locate an answer: it begins where its prompt ends, and ends as it would if it were the last message."""
        text, messages = rendered.text, marked_chat.chat.messages
        mark_positions = [
            places[0] for number, places in rendered.places.items() if marked_chat.parts[number].message == index
        ]
        end = len(text)
        if index < len(messages) - 1:
            end = self._agreeing_length(
                self.render(marked_chat.chat._replace(messages=messages[: index + 1])), rendered
            )
        mark_positions = [place for place in mark_positions if place <= end]
        start = -1
        with suppress(Exception):  # a template may refuse a prompt without a question
            prompt = partial(
                self.render, marked_chat.chat._replace(messages=messages[:index]), add_generation_prompt=True
            )
            start = self._agreeing_length(prompt(), rendered) if index else -1
        if start < 0 and isinstance(content := chat.messages[index]["content"], str) and content.strip():
            start = text.rfind(content.rpartition("</think>")[2].strip(), 0, max(mark_positions, default=end))
        if not 0 <= start < end:
            raise ValueError(f"nothing shows where message {index + 1} begins")
        stop = max([start, *mark_positions])
        ends = {*self._end_tags.answer, *self._end_tags.call}
        closing = [match.end() for match in self.tag.finditer(text, stop, end) if match[0] in ends or not ends]
        if closing:
            return Span(start, stop, closing[0], min(end, _skip_spaces(text, closing[-1])))
        # The template writes another tag after the last message, or leaves it to the next one to end an answer.
        if (following := self.tag.match(text, _skip_spaces(text, end))) and following[0] in ends:
            return Span(start, stop, following.end(), following.end())
        return Span(start, stop, stop, end)

    def _agreeing_length(self, beginning: str, rendered: Text) -> int:
        """Return how far the rendering of the first messages agrees with the whole, from their last mark on.

        What lies before that mark may differ: reasoning templates write the last turn in another way than the others.
        """
        prefix = remove_marks(beginning)
        common_marks = [
            (places[-1], rendered.places[number][: len(places)][-1])
            for number, places in prefix.places.items()
            if number in rendered.places
        ]
        prefix_position, position = max(common_marks, default=(0, 0))
        prefix_pieces = self._tag_or_character.finditer(prefix.text, prefix_position)
        pieces = self._tag_or_character.finditer(rendered.text, position)
        for prefix_piece, piece in zip(prefix_pieces, pieces, strict=False):
            if prefix_piece[0] != piece[0]:
                break
            position = piece.end()
        return position

    # ---- the end of an answer ----------------------------------------------------------------------------------------

    @cached_property
    def _end_tags(self) -> _Ends:
        """The tags that end answers and tool calls, found by rendering a few small conversations."""
        after_last = self._tags_after(_ANSWER)
        after_earlier = self._tags_after(_ANSWER, _QUESTION)
        after_last_call = self._tags_after(_CALLING)
        after_earlier_call = self._tags_after(_CALLING, _RESULT)
        if not after_last:  # only the next message's role ends an answer
            return _Ends(after_earlier[:1], after_earlier_call[len(after_last_call) : len(after_last_call) + 1], [])
        if len(after_last) > 1 and after_last == self._tags_after() and self._always_prompts():
            return _Ends(after_last[:1], [], [])
        length = common_prefix_length(after_last, after_earlier)
        # What an answer with reasoning, or with two calls, has before its end cannot stop generation.
        inner = [*self._tags_inside(_REASONING), *self._tags_inside(_CALLING | {"tool_calls": [_CALL, _CALL]})]
        ends = after_last[-1:] + (after_last[length - 1 : length] if length else after_earlier[:1])
        call_ends = [tag for tag in after_last_call[-1:] if tag not in inner or tag in ends]
        inner_ends = [tag for tag in ends[1:] if tag in inner and tag != ends[0]]
        return _Ends(ends, call_ends, inner_ends)

    def _always_prompts(self) -> bool:
        """Whether every text ends with the prompt for another answer, asked for or not."""
        with suppress(Exception):
            return bool(self.render(Chat([_QUESTION])) == self.render(Chat([_QUESTION]), add_generation_prompt=True))
        return False

    def _tags_after(self, *messages: Message) -> list[str]:
        """Return the tags that follow the first of these messages, or without any the question before them."""
        text, places = self._render_probe(*messages)
        return self.tag.findall(text, places[-1]) if places else []

    def _tags_inside(self, answer: Message) -> list[str]:
        text, places = self._render_probe(answer)
        return self.tag.findall(text, places[0], places[-1]) if places else []

    def _render_probe(self, *messages: Message) -> tuple[str, list[int]]:
        """Render a question and these messages. Return the text and the first one's mark positions; none if refused."""
        tools = [_TOOL] if messages and "tool_calls" in messages[0] else None
        for first in [_QUESTION], [_SYSTEM, _QUESTION]:
            with suppress(ValueError):
                _, marked_chat, (text, places) = self._render_checked(Chat([*first, *messages], tools))
                index = len(first) - (not messages)
                starts = [
                    positions[0] for number, positions in places.items() if marked_chat.parts[number].message == index
                ]
                return text, sorted(starts)
        return "", []


def common_prefix_length(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    shorter = min(len(first), len(second))
    if first[:shorter] == second[:shorter]:
        return shorter
    return next(index for index in range(shorter) if first[index] != second[index])


def _skip_spaces(text: str, position: int) -> int:
    return len(text) - len(text[position:].lstrip())


def _has_verbatim(rendered: Text, marked_chat: MarkedChat, part: Part, text: str) -> bool:
    """Whether the rendered conversation has this text unchanged, ending at a mark of this part if there is one."""
    places = [
        position
        for number, positions in rendered.places.items()
        if marked_chat.parts[number] == part
        for position in positions
    ]
    return any(rendered.text.endswith(text, 0, position) for position in places) if places else text in rendered.text


def _check_all_rendered(original_chat: Chat, chat: Chat, marked_chat: MarkedChat, rendered: Text) -> None:
    """Raise DroppedMessageError unless each message of the record, passed to the template as `chat`, is in the text."""
    for number, (index, name) in enumerate(marked_chat.parts):
        if number not in rendered.places and (
            name == CALLS or (name == CONTENT and "tool_calls" not in chat.messages[index])
        ):
            role = chat.messages[index]["role"]
            what = (
                f"a tool call of message {index + 1}" if name == CALLS else f"message {index + 1}, of the role {role}"
            )
            raise DroppedMessageError(
                f"the model's chat template leaves out {what}: remove it, or name another --model", index
            )
    for index, (original, message) in enumerate(zip(original_chat.messages, chat.messages, strict=True)):
        content = message["content"]
        if isinstance(content, list) and re.search(r"""\[\{(["'])type\1: \1text\1""", rendered.text):
            raise ValueError("it prints a list of parts as it is")
        for original_call, call in zip(original.get("tool_calls", ()), message.get("tool_calls", ()), strict=True):
            arguments = function_of(call).get("arguments")
            raw_arguments = function_of(original_call).get("arguments")
            part = Part(index, CALLS)
            if isinstance(arguments, str) and not _has_verbatim(rendered, marked_chat, part, arguments.strip()):
                raise DroppedMessageError(
                    f"the arguments of a call in message {index + 1} must be a JSON object, got {raw_arguments!r:.60}",
                    index,
                )
            was_parsed = isinstance(raw_arguments, str) and isinstance(arguments, dict)
            if was_parsed and arguments and str(arguments) in rendered.text:
                raise ValueError("it prints an object of arguments in Python's syntax")
