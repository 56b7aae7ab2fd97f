"""The equivalent forms in which templates expect a chat. ``data.chat.chats`` takes the first that is rendered whole."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from monarch_titan.data.chat_messages import ASSISTANT, CALLS, COMMON_ROLES, REASONING, Message, as_function, parsed
from monarch_titan.data.chat_rows import ChatRow

INLINE_REASONING = re.compile(r"\s*<think>(.*?)</think>\n*", re.DOTALL)


def forms(chat: ChatRow) -> Iterator[ChatRow]:
    """Yield the distinct forms of a chat, beginning with the one that is closest to the row."""
    changes = (_with_common_roles, _with_nested_tools, _with_json_arguments, _with_null_beside_calls)
    yield _with_arguments(chat, parsed)
    seen = [_with_arguments(chat, parsed)]
    for chosen in itertools.product((False, True), repeat=len(changes)):
        selected = list(itertools.compress(changes, chosen))
        form = chat if _with_json_arguments in selected else seen[0]
        for change in selected:
            form = change(form)
        if form not in seen:
            seen.append(form)
            yield form


def with_separate_reasoning(chat: ChatRow) -> ChatRow:
    """Move the reasoning that begins an answer, between ``<think>`` and ``</think>``, to its own key."""

    def separated(message: Message) -> Message:
        match = INLINE_REASONING.match(message["content"])
        if match is None or message["role"] != ASSISTANT or message.get(REASONING):
            return message
        return message | {REASONING: match[1].strip("\n"), "content": message["content"][match.end() :]}

    return _changed(chat, separated)


def with_inline_reasoning(chat: ChatRow, space: str) -> ChatRow:
    """Begin each answer with its reasoning, between tags that are set off by this white space."""

    def inlined(message: Message) -> Message:
        if not message.get(REASONING):
            return message
        content = f"<think>{space}{message[REASONING]}{space}</think>{space}{space}{message['content']}"
        return {key: value for key, value in message.items() if key != REASONING} | {"content": content}

    return _changed(chat, inlined)


def with_function(tool: dict[str, Any], change: Callable[[dict[str, Any]], dict[str, Any]]) -> dict[str, Any]:
    """Change the object with the name in a tool's definition or in a call, whether or not it is nested."""
    return tool | {"function": change(tool["function"])} if isinstance(tool.get("function"), dict) else change(tool)


def _changed(chat: ChatRow, change: Callable[[Message], Message]) -> ChatRow:
    return replace(chat, messages=list(map(change, chat.messages)))


def _with_calls(chat: ChatRow, change: Callable[[dict[str, Any]], dict[str, Any]]) -> ChatRow:
    return _changed(chat, lambda each: each | {CALLS: list(map(change, each[CALLS]))} if CALLS in each else each)


def _with_arguments(chat: ChatRow, convert: Callable[[Any], Any]) -> ChatRow:
    def converted(function: dict[str, Any]) -> dict[str, Any]:
        arguments = function.get("arguments")
        return function | {"arguments": convert({} if arguments is None else arguments)}

    return _with_calls(chat, lambda call: with_function(call, converted))


def _with_common_roles(chat: ChatRow) -> ChatRow:
    return _changed(chat, lambda each: each | {"role": COMMON_ROLES.get(each["role"], each["role"])})


def _with_nested_tools(chat: ChatRow) -> ChatRow:
    return replace(_with_calls(chat, as_function), tools=chat.tools and list(map(as_function, chat.tools)))


def _with_json_arguments(chat: ChatRow) -> ChatRow:
    return _with_arguments(chat, lambda each: each if isinstance(each, str) else json.dumps(each, ensure_ascii=False))


def _with_null_beside_calls(chat: ChatRow) -> ChatRow:
    return _changed(chat, lambda each: each | {"content": each["content"] or None} if CALLS in each else each)
