"""The shapes of rows that hold a chat: messages, ShareGPT, Alpaca, and prompt with completion."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from monarch_titan.data.chat_messages import (
    ASSISTANT,
    CALLS,
    Message,
    NotForTraining,
    is_trained,
    objects,
    parsed,
    read_message,
)

MESSAGES = "messages"
MESSAGE_LISTS = (MESSAGES, "conversations", "conversation")

MESSAGE_KEYS = ({"role", "content"}, {"role", CALLS}, {"role", "function_call"}, {"from", "value"})
"""An object with one of these sets of keys is a message."""

PAIRS = {"completion": "prompt", "output": "instruction"}
"""The field of an answer -> that of its question."""

CHAT_FIELDS = (*MESSAGE_LISTS, *PAIRS, *PAIRS.values(), "input", "history", "system", "tools", "label")
"""All fields that ``read_chat`` may use, beside the one that it is given."""


@dataclass(frozen=True, slots=True)
class ChatRow:
    """A row with messages, which ``data.chat.chats`` renders."""

    where: str
    messages: list[Message]
    tools: list[Any] | None = None
    unused: tuple[str, ...] = ()
    """The row's other fields, unless they are empty."""
    has_system_column: bool = False
    """Whether the first message is the row's field ``system``."""


def chat_field(fields: Collection[str]) -> str | None:
    """Return the field with the answers, if a row with these fields has the shape of a chat."""
    answers = (answer for answer, question in PAIRS.items() if question in fields)
    return next((name for name in (*MESSAGE_LISTS, *answers) if name in fields), None)


def is_message_list(value: object) -> bool:
    """Return whether a value, or the JSON in it, is meant to be a list of messages."""
    items = parsed(value) if isinstance(value, str) and value[:64].lstrip().startswith("[") else value
    return isinstance(items, list) and any(_is_message(parsed(each)) for each in items)


def _is_message(value: object) -> bool:
    return isinstance(value, dict) and any(keys <= value.keys() for keys in MESSAGE_KEYS)


def is_chat(row: Mapping[str, Any]) -> bool:
    """Return whether an object is a chat, and not settings that have one of its keys."""
    return any(is_message_list(row.get(field)) for field in MESSAGE_LISTS)


def other_fields(row: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return a row without one of its fields, and without the empty ones."""
    return {name: value for name, value in row.items() if name != field and value not in (None, "", [])}


def read_chat(row: Mapping[str, Any], field: str, where: str) -> ChatRow:
    """Return the chat whose answers are in a field. Raises ValueError with the end of a sentence about the row."""
    unread = other_fields(row, field)
    if isinstance(unread.get("label"), bool) and not unread.pop("label"):
        raise NotForTraining('has "label": false, which marks an unwanted answer')
    saved = _saved_messages(row[field], field, unread)
    messages = [read_message(each, number) for number, each in enumerate(saved, 1)]
    answers = [each for each in messages if each["role"] == ASSISTANT and (each["content"].strip() or CALLS in each)]
    if not answers:
        raise ValueError(f'has no answer: no message of the role "{ASSISTANT}" has content')
    if not any(map(is_trained, answers)):
        raise NotForTraining("has no answer with the weight 1")
    if isinstance(unread.get("system"), str):
        system = read_message({"role": "system", "content": unread.pop("system")}, 1)
        messages = _with_system(system, messages)
    tools = objects(parsed(unread.pop("tools", None)) or [], "tools")
    return ChatRow(where, messages, tools or None, tuple(unread), has_system_column=len(messages) > len(saved))


def _with_system(system: Message, messages: list[Message]) -> list[Message]:
    """Add a system message, or join it with the one that exists. Many templates take only one."""
    first, *others = messages
    if first["role"] != "system":
        return [system, *messages]
    if system["content"].strip() in first["content"]:
        return messages
    return [first | {"content": f"{system['content']}\n\n{first['content']}"}, *others]


def _saved_messages(value: object, field: str, unread: dict[str, Any]) -> list[Message]:
    """Return all messages, given the value of the field with the answers. Takes the fields it uses from ``unread``."""
    is_list = isinstance(value, list) or (field != "output" and is_message_list(value))
    messages = objects(value, field) if is_list or field not in PAIRS else [{"role": ASSISTANT, "content": value}]
    if field in PAIRS and (PAIRS[field] in unread or not is_list):
        return (_instruction(unread) if field == "output" else _prompt(unread)) + messages
    if messages and "prompt" in unread and read_message(messages[0], 1)["role"] == ASSISTANT:
        return messages if field in MESSAGE_LISTS else _prompt(unread) + messages
    return messages


def _prompt(unread: dict[str, Any]) -> list[Message]:
    """Return the messages before a completion. Answers among them are not trained."""
    if (prompt := unread.pop("prompt", None)) is None:
        raise ValueError('has no question in "prompt"')
    if is_message_list(prompt):
        return [each | {"weight": 0} for each in objects(prompt, "prompt")]
    return [{"role": "user", "content": prompt}]


def _instruction(unread: dict[str, Any]) -> list[Message]:
    """Return the messages before Alpaca's output: the history, and the instruction with its input."""
    history = parsed(unread.pop("history", []))
    if not (isinstance(history, list) and all(isinstance(turn, list) and len(turn) == 2 for turn in history)):
        raise ValueError('has no list of pairs of a question and an answer in "history"')
    texts = [unread.pop(name) for name in ("instruction", "input") if name in unread]
    if not (texts and all(isinstance(each, str) for each in texts)):
        raise ValueError('has no string in "instruction" or "input"')
    messages = []
    for question, answer in history:
        messages += [{"role": "user", "content": question}, {"role": ASSISTANT, "content": answer}]
    return [*messages, {"role": "user", "content": "\n\n".join(texts)}]
