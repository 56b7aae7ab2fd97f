"""Marks around each text of a chat, which show whether and where a template renders that text.

A mark is a run of digits, so it survives JSON and changes of case. Marks stand inside of white space and of tags,
because templates trim the former and split at the latter::

    "<think> hm </think>Yes"   becomes   "<think> [0]hm[1] </think>[2]Yes[3]"
"""

from __future__ import annotations

import bisect
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

from monarch_titan.data.chat.chat_forms import with_function
from monarch_titan.data.chat_messages import ASSISTANT, CALLS, REASONING, Message
from monarch_titan.data.chat_rows import ChatRow

PREFIX = "940571382607"
MARK = re.compile(PREFIX + r"(\d{8})")
MARK_LENGTH = len(PREFIX) + 8

TAG = re.compile(r"(<[^<>\s]{1,40}>|\[/?[A-Z_]{3,20}\]|/(?:no_?)?think\b)")
THINK_TAG = re.compile(r"(</?think>)")

NO_MESSAGE = -1
"""The message number of the texts in the definitions of tools."""

Span: TypeAlias = tuple[int, int]


class MarkedText(NamedTuple):
    """A stretch of a chat between two marks."""

    message: int
    """Index of its message."""
    kind: str
    """``content``, ``reasoning``, ``tool_calls`` or ``tools``."""
    characters: int
    """Its length without white space."""


class RenderedPlace(NamedTuple):
    """Where a template has rendered a text, with both marks."""

    begin: int
    end: int
    number: int
    """Index in ``MarkedChat.texts``."""
    message: int


class MarkedChat:
    """A copy of a chat in which each text has its marks."""

    def __init__(self, chat: ChatRow) -> None:
        self.texts: list[MarkedText] = []
        tools = chat.tools and [with_function(each, self._tool) for each in chat.tools]
        messages = [self._message(each, index) for index, each in enumerate(chat.messages)]
        self.chat = replace(chat, messages=messages, tools=tools)

    def places(self, rendered: str) -> list[RenderedPlace]:
        """Return the texts that are whole in a rendering, in its order."""
        places = []
        opened: dict[int, re.Match[str]] = {}
        for mark in MARK.finditer(rendered):
            number, is_closing = divmod(int(mark[1]), 2)
            if not is_closing:
                opened[number] = mark
            elif (opening := opened.pop(number, None)) is not None:
                text = self.texts[number]
                if _characters(rendered[opening.end() : mark.start()]) >= text.characters:
                    places.append(RenderedPlace(opening.start(), mark.end(), number, text.message))
        return places

    def messages_in(self, rendered: str) -> set[int]:
        """Return the messages that have a mark in a piece of a rendering."""
        return {self.texts[int(number) // 2].message for number in MARK.findall(rendered)}

    def _tool(self, function: dict[str, Any]) -> dict[str, Any]:
        """Mark a tool's name and description. Templates may abridge the schema of its parameters."""
        keys = [key for key in ("name", "description") if key in function]
        return function | self._marked({key: function[key] for key in keys}, NO_MESSAGE, "tools")

    def _message(self, message: Message, index: int) -> Message:
        def call(function: dict[str, Any]) -> dict[str, Any]:
            return function | {
                key: self._marked(function[key], index, CALLS) for key in function.keys() - {"id", "type"}
            }

        marked = dict(message)
        if REASONING in message:
            marked[REASONING] = self._marked(message[REASONING], index, "reasoning")
        if content := message["content"]:
            reasoning, tag, answer = (
                content.rpartition("</think>") if message["role"] == ASSISTANT else ("", "", content)
            )
            marked["content"] = (
                self._marked(reasoning, index, "reasoning") + tag + self._marked(answer, index, "content")
            )
        if CALLS in message:
            marked[CALLS] = [with_function(each, call) for each in message[CALLS]]
        return marked

    def _marked(self, value: Any, message: int, kind: str) -> Any:
        """Mark the strings in a value, at any depth."""
        if isinstance(value, dict):
            return {key: self._marked(item, message, kind) for key, item in value.items()}
        if isinstance(value, list):
            return [self._marked(item, message, kind) for item in value]
        if not isinstance(value, str):
            return value
        pieces = TAG.split(value)
        if not any(map(str.strip, pieces[::2])):  # the tags are the text
            pieces = THINK_TAG.split(value)
        pieces[::2] = [self._enclosed(piece, message, kind) for piece in pieces[::2]]
        return "".join(pieces)

    def _enclosed(self, piece: str, message: int, kind: str) -> str:
        if not (text := piece.strip()):
            return piece
        opening = 2 * len(self.texts)
        self.texts.append(MarkedText(message, kind, _characters(text)))
        return piece.replace(text, f"{PREFIX}{opening:08}{text}{PREFIX}{opening + 1:08}", 1)


def _characters(text: str) -> int:
    return len(text) - sum(map(text.count, " \t\r\n"))


def unmarked(rendered: str) -> str:
    return MARK.sub("", rendered)


def unmarked_spans(rendered: str, spans: Sequence[Span]) -> list[Span]:
    """Return where spans of a rendering lie once its marks are removed."""
    ends = [mark.end() for mark in MARK.finditer(rendered)]

    def moved(position: int) -> int:
        return position - MARK_LENGTH * bisect.bisect_right(ends, position)

    return [(moved(begin), moved(end)) for begin, end in spans]
