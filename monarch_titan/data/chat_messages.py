"""One message of a chat, as people save it, in the form that chat templates expect.

The functions raise ValueError with the end of a sentence about the row.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any, TypeAlias

ASSISTANT = "assistant"
CALLS = "tool_calls"

COMMON_ROLES = {
    "developer": "system",
    "function": "tool",
    "ipython": "tool",
    "observation": "tool",
    "environment": "tool",
}
"""A role that only some templates know -> its name in the others."""

ROLES = ("system", "user", ASSISTANT, "tool", *COMMON_ROLES)

SPEAKERS = {"human": "user", "gpt": ASSISTANT, "chatgpt": ASSISTANT, "model": ASSISTANT, "function_call": ASSISTANT}
"""ShareGPT's names for roles."""

REASONING = "reasoning_content"
REASONING_KEYS = (REASONING, "thinking", "reasoning")

WEIGHT_KEYS = ("weight", "loss_weight", "train", "training", "loss")
"""Keys with which datasets take a message out of the loss."""

Message: TypeAlias = dict[str, Any]


class NotForTraining(ValueError):
    """A row is well-formed, but its label or its weights exclude it."""


def parsed(value: Any) -> Any:
    """Parse a string of JSON, and return any other value unchanged.

    Datasets store values that have no fixed schema as such strings.
    """
    if isinstance(value, str):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def objects(value: object, field: str) -> list[dict[str, Any]]:
    """Return the list of objects in a field."""
    items = parsed(value)
    if isinstance(items, list) and all(isinstance(parsed(each), dict) for each in items):
        return list(map(parsed, items))
    raise ValueError(f'has no list of objects in "{field}" but {json.dumps(value, default=str)[:80]}')


def is_trained(message: Message) -> bool:
    return message["role"] == ASSISTANT and message.get("weight", 1) == 1


def read_message(saved: Message, number: int) -> Message:
    """Return a message with a role and a string as its content. It may have reasoning, calls, a weight and own keys."""
    message = {key: item for key, item in saved.items() if item is not None}
    if "content" not in message and "value" in message:
        message["content"] = message.pop("value")
    speaker = _read_role(message, number)
    _read_weight(message, number)
    calls = objects(message.pop(CALLS, None) or [], CALLS)
    if not calls and message["role"] == ASSISTANT and isinstance(parsed(message.get("function_call")), dict):
        calls = _calls(message.pop("function_call") or [])
    if speaker == "function_call":
        calls += _calls(message.pop("content", None))
    _read_reasoning(message, number)
    if isinstance(message.get("content"), list):
        calls += _read_parts(message, number)
    if calls:
        message = {"content": ""} | message | {CALLS: calls}
    message["content"] = _string(message.get("content"), "content", number)
    return message


def _string(value: object, key: str, number: int) -> str:
    if not isinstance(value, str):
        raise ValueError(f'has no string in "{key}" of its message {number}')
    return value.encode(errors="replace").decode()  # JSON can escape half of a surrogate pair


def _read_role(message: Message, number: int) -> str:
    """Set the role, and return the name that the row has for it."""
    is_sharegpt = "role" not in message
    given = message.pop("from", None) if is_sharegpt else message["role"]
    speaker = str(given).strip().lower()
    role = SPEAKERS.get(speaker, speaker)
    if role not in ROLES:
        raise ValueError(f"has the role {given!r} in its message {number}, and not system, user, {ASSISTANT} or tool")
    message["role"] = COMMON_ROLES.get(role, role) if is_sharegpt else role
    return speaker


def _weights(message: Message) -> dict[str, Any]:
    """Return the weights of a message or a part. A ``loss`` other than 0 or 1 is a measurement."""
    given = {key: message[key] for key in WEIGHT_KEYS if message.get(key) is not None}
    return {key: weight for key, weight in given.items() if key != "loss" or weight in (0, 1)}


def _read_weight(message: Message, number: int) -> None:
    for key, weight in _weights(message).items():
        del message[key]
        if weight not in (0, 1):
            raise ValueError(f"has the {key} {weight!r} in its message {number}, and not 0 or 1")
        if weight == 0:
            message["weight"] = 0


def _read_reasoning(message: Message, number: int) -> None:
    keys = [key for key in REASONING_KEYS if not isinstance(message.get(key, False), bool)]  # a flag is no text
    given = {_string(message.pop(key), key, number) for key in keys}
    if len(given - {""}) > 1:
        raise ValueError(f"has two different texts of reasoning in its message {number}")
    if given:
        message[REASONING] = max(given)


def _read_parts(message: Message, number: int) -> list[dict[str, Any]]:
    """Join the parts of the content, move reasoning to its key, and return the calls."""
    texts = []
    calls = []
    for part in objects(message["content"], "content"):
        if is_trained(message) and any(weight != 1 for weight in _weights(part).values()):
            raise NotForTraining(f"has a weight for a part of its message {number}, which can only be trained whole")
        kind = str(part.get("type"))
        value = next((part[key] for key in ("text", "value", kind) if part.get(key) is not None), None)
        if kind == "text":
            texts.append(_string(value, "content", number))
        elif kind in REASONING_KEYS:
            message[REASONING] = message.get(REASONING, "") + _string(value, kind, number)
        elif kind == "tool_call":
            calls += _calls(value)
        else:
            raise ValueError(f"has a part of the type {kind!r} in its message {number}, and not text")
    message["content"] = "".join(texts)
    return calls


def _calls(value: object) -> list[dict[str, Any]]:
    """Return the calls in the JSON of one or of several."""
    content = parsed(value)
    return list(map(as_function, objects([content] if isinstance(content, dict) else content, CALLS)))


def as_function(tool: dict[str, Any]) -> dict[str, Any]:
    """Return a tool's definition, or a call, in the nested form of OpenAI's API."""
    if "function" in tool:
        return {"type": "function"} | tool
    outer = {key: tool[key] for key in ("id", "type") if key in tool}
    return {"type": "function"} | outer | {"function": {key: item for key, item in tool.items() if key not in outer}}
