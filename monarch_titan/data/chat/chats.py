"""Chats as ids and labels. Three rules hold for every row and any template, or the row is skipped:

1. Each text of the row is rendered (``data.chat.chat_marks``).
2. Only the assistant's tokens count in the loss.
3. Each answer is trained as it is generated (``data.chat.chat_answers``).

By the third rule, a chat may need several sequences. The first has the whole chat, and trains as many of its last
answers as possible. The next ends with the answer before those, and so on.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import itertools
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

import numpy

from monarch_titan.data.chat.chat_answers import UnfitChat, earlier_answers, last_turn
from monarch_titan.data.chat.chat_forms import forms, with_inline_reasoning, with_separate_reasoning
from monarch_titan.data.chat.chat_marks import (
    NO_MESSAGE,
    PREFIX,
    MarkedChat,
    MarkedText,
    Span,
    unmarked,
    unmarked_spans,
)
from monarch_titan.data.chat_messages import ASSISTANT, CALLS, REASONING, REASONING_KEYS, is_trained
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import (
    ANSWER_MARK,
    CHAT_TEMPLATE,
    IGNORED,
    MAX_WARNINGS,
    ReadOptions,
    UnusableDocument,
)
from monarch_titan.errors import ConfigError, reason_of

BLOCK_MARK = "\U0010fffd"
"""A character for private use, which shows the ends of the ``{% generation %}`` blocks."""

KNOWN_KEYS = frozenset({"role", "content", "weight", "tool_call_id", REASONING, CALLS})

PIECE = 2**14
"""Characters that are tokenized at a time, to tell that a long chat cannot fit."""

CUT_TOKENS = 32
"""An upper bound on the extra tokens that a cut between two pieces causes."""

QUESTION = {"role": "user", "content": "Why?"}
ANSWER = {"role": ASSISTANT, "content": "Because"}
"""Messages with which a template is tried."""


@runtime_checkable
class ChatTokenizer(Protocol):
    """The part of ``titan.text.tokenizer.TransformersTokenizer`` that chats need."""

    has_chat_template: bool

    def apply_chat_template(self, messages: Any, **options: Any) -> str: ...

    def locate_tokens(self, text: str) -> tuple[list[int], list[Span], list[Span]]: ...


@dataclass(frozen=True, kw_only=True, slots=True)
class LabelledChat:
    """One sequence of a chat."""

    inputs: numpy.ndarray
    labels: numpy.ndarray
    done: int
    """The number of messages at the chat's end that need no further sequence."""
    text: str
    trained: list[Span]
    """The characters of ``text`` that count in the loss."""
    end_token: int | None
    """The special token that ends the last answer."""
    warnings: list[str]


@dataclass(frozen=True, kw_only=True, slots=True)
class _Rendering:
    text: str
    trained: list[Span]
    rest: int
    """The number of messages up to the last answer that needs another sequence."""
    lost: list[MarkedText]
    warnings: list[str]


class _TooLong(UnfitChat):
    def __init__(self, tokens: object, seq_len: int) -> None:
        super().__init__(f"is a chat of {tokens} tokens, longer than training.seq_len ({seq_len})")


def chat_tokenizer(tokenizer: object, options: ReadOptions, where: str = "") -> ChatTokenizer:
    """Return the tokenizer if it can render chats. Raises ConfigError."""
    if not (isinstance(tokenizer, ChatTokenizer) and tokenizer.has_chat_template):
        rule = f"hold a tokenizer with a chat template, for the chats of {where or options.option}"
        raise ConfigError.must("hf_assets_path", rule, f"none: name a Jinja file in {CHAT_TEMPLATE}")
    return tokenizer


def label_chat(
    chat: ChatRow, tokenizer: ChatTokenizer, seq_len: int, done: int = 0, *, skips_incomplete: bool = True
) -> LabelledChat | UnusableDocument:
    """Return the next sequence of a chat: its ids without the last one, and their labels. It is never cut.

    Args:
        done: ``LabelledChat.done`` of the chat's previous sequence; 0 for the first sequence.
        skips_incomplete: see ``ReadOptions``.
    """
    start = replace(chat, messages=chat.messages[: len(chat.messages) - done])
    where = f"{chat.where}, up to its message {len(start.messages)}," if done else chat.where
    try:
        rendering = _Renderer(tokenizer, seq_len).most_complete(start)
        warnings = [*map(_unused_key, chat.unused), *rendering.warnings]
        for text in rendering.lost:
            if skips_incomplete or text.kind == CALLS:
                place = "" if text.message == NO_MESSAGE else f" in its message {text.message + 1}"
                raise UnfitChat(f"has {text.kind}{place} that the chat template leaves out")
            warnings.append(f"rows are trained without {text.kind} that the chat template leaves out")
        return _labelled(rendering, tokenizer, seq_len, len(chat.messages) - rendering.rest, warnings)
    except UnfitChat as error:
        return UnusableDocument(where, str(error), is_too_long=isinstance(error, _TooLong))
    except Exception as error:  # noqa: BLE001 (a template can raise anything, which affects only this chat)
        if chat.has_system_column and not skips_incomplete:
            return _without_system_column(chat, tokenizer, seq_len, done)
        return UnusableDocument(where, f"is refused by the chat template: {reason_of(error)}")


def _without_system_column(
    chat: ChatRow, tokenizer: ChatTokenizer, seq_len: int, done: int
) -> LabelledChat | UnusableDocument:
    """Train a row as version 0.3.0 has, for a template that refuses a system message."""
    rest = ChatRow(chat.where, chat.messages[1:], chat.tools, (*chat.unused, "system"))
    sequence = label_chat(rest, tokenizer, seq_len, done, skips_incomplete=False)
    if isinstance(sequence, LabelledChat) and sequence.done == len(rest.messages):
        return replace(sequence, done=len(chat.messages))
    return sequence


def answer_ends(tokenizer: object) -> list[int]:
    """Return the special tokens with which a tokenizer's template ends an answer or a tool call."""
    if not (isinstance(tokenizer, ChatTokenizer) and tokenizer.has_chat_template):
        return []
    function = {"name": "ask", "description": "Ask.", "parameters": {"type": "object", "properties": {}}}
    call = {"id": "123456789", "type": "function", "function": {"name": "ask", "arguments": {}}}
    chats = [
        ChatRow("", [QUESTION, ANSWER]),
        ChatRow("", [QUESTION, ANSWER | {REASONING: "Well"}]),
        ChatRow("", [QUESTION, ANSWER | {"content": "", CALLS: [call, call]}], [function]),
        ChatRow("", [QUESTION, ANSWER | {"content": "", CALLS: [call]}], [function]),
    ]
    results = (label_chat(each, tokenizer, PIECE, skips_incomplete=False) for each in chats)
    labelled = [each for each in results if isinstance(each, LabelledChat)]
    ends = {each.end_token for each in labelled if each.end_token is not None}
    # A token that also stands between two calls would stop the model after the first.
    return sorted(end for end in ends if all((each.labels == end).sum() <= 1 for each in labelled))


def _labelled(
    rendering: _Rendering, tokenizer: ChatTokenizer, seq_len: int, done: int, warnings: list[str]
) -> LabelledChat:
    ids, places, special = tokenizer.locate_tokens(rendering.text)
    if len(ids) - 1 > seq_len:
        raise _TooLong(len(ids) - 1, seq_len)
    begins, ends = numpy.array(places).reshape(-1, 2).T
    counts = numpy.zeros(len(ids), dtype=bool)
    for begin, end in rendering.trained:
        counts[ends.searchsorted(begin, "right") : begins.searchsorted(end)] = True
    if not counts[1:].any():
        raise UnfitChat("has no answer that the chat template renders")

    answer_end = len(rendering.text[: rendering.trained[-1][1]].rstrip())
    last = begins.searchsorted(answer_end) - 1
    end_token = ids[last] if places[last] in special else None
    if end_token is None:
        warnings.append("the chat template ends an answer with no special token, so the model does not learn to stop")
    tokens = numpy.array(ids, dtype=numpy.int64)
    return LabelledChat(
        inputs=tokens[:-1],
        labels=numpy.where(counts, tokens, IGNORED)[1:],
        done=done,
        text=rendering.text,
        trained=rendering.trained,
        end_token=end_token,
        warnings=list(dict.fromkeys(warnings)),
    )


def _unused_key(key: str, of: str = "a row") -> str:
    return f'the key "{key[:80]}" of {of} is not used'


class _Renderer:
    """Renders one sequence of a chat, and checks the result."""

    def __init__(self, tokenizer: ChatTokenizer, seq_len: int) -> None:
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._now = time.gmtime()
        """Templates print the time, which must be the same in renderings that are compared."""

    def most_complete(self, chat: ChatRow) -> _Rendering:
        """Return the first form's rendering that loses no text, or else the best. Raises if there is none."""
        if len(chat.messages) > self._seq_len + 1:
            raise _TooLong(f"at least {len(chat.messages) - 1}", self._seq_len)
        renderings = []
        errors = []
        for form in forms(self._with_reasoning_in_place(chat)):
            try:
                rendering = self._checked(form)
            except _TooLong:
                raise
            except Exception as error:  # noqa: BLE001 (the next form may do)
                errors.append(error)
                continue
            if not rendering.lost:
                return rendering
            renderings.append(rendering)
        if not renderings:
            raise next((each for each in errors if isinstance(each, UnfitChat)), errors[0])
        return min(renderings, key=lambda each: len(each.lost))

    def _with_reasoning_in_place(self, chat: ChatRow) -> ChatRow:
        """Put reasoning under its key if the template reads that, or between tags if its prompt opens them."""
        separated = with_separate_reasoning(chat)
        if not any(REASONING in each for each in separated.messages):
            return chat
        probe = ChatRow("", [QUESTION, ANSWER | {REASONING: PREFIX}])
        with contextlib.suppress(Exception):  # a template may refuse the probe, and still take the chat
            if PREFIX in self._render(probe):
                return separated
            if opening := re.search(r"<think>(\s*)\Z", self._render(probe, 1, with_prompt=True)):
                return with_inline_reasoning(chat, opening[1])
        return chat

    def _render(self, chat: ChatRow, count: int | None = None, with_prompt: bool = False, **variables: Any) -> str:
        messages = [
            each | dict.fromkeys(REASONING_KEYS, each[REASONING]) if REASONING in each else each
            for each in chat.messages[:count]
        ]
        return self._tokenizer.apply_chat_template(
            messages,
            tools=chat.tools,
            documents=None,
            add_generation_prompt=with_prompt,
            strftime_now=lambda pattern: time.strftime(pattern, self._now),
            **variables,
        )

    def _checked(self, chat: ChatRow) -> _Rendering:
        plain = self._render(chat)
        self._require_room(plain)
        marked = MarkedChat(chat)
        render = functools.lru_cache(1)(functools.partial(self._render, marked.chat))
        whole = render(len(chat.messages), False)
        *earlier, last = (index for index, each in enumerate(chat.messages) if is_trained(each))
        turn = last_turn(render, marked, last)
        count = len(chat.messages) if whole.startswith(turn.text) else last + 1
        text = whole if count > last + 1 else turn.text
        self._require_room(unmarked(text))
        answers = earlier_answers(render, marked, text, earlier) | {last: (turn.begin, len(turn.text))}

        missing = _missing_texts(marked, text, answers, count)
        lost = [each for each in missing if each.message in answers or not _is_reasoning(each, chat)]
        if not lost and unmarked(whole) != plain:
            raise UnfitChat("has a text that the chat template rewrites, so that its answers cannot be found")
        blocks = _generation_blocks(
            self._render(marked.chat, count, with_prompt=False, **{ANSWER_MARK: BLOCK_MARK}), text
        )
        trained = sorted({each for span in answers.values() for each in _overlapping(blocks, span) or [span]})
        if others := {each for begin, end in trained for each in marked.messages_in(text[begin:end])} - answers.keys():
            what = "tools" if min(others) == NO_MESSAGE else f"a message {min(others) + 1}"
            raise UnfitChat(f"has {what} that the chat template renders within an answer")

        warnings = list(self._unused_keys(chat, plain))
        if any(_is_reasoning(each, chat) and not is_trained(chat.messages[each.message]) for each in missing):
            warnings.append(
                "the chat template leaves out the reasoning, or the text beside a call, of an untrained answer"
            )
        if count < len(chat.messages):
            warnings.append("the messages after a row's last trained answer are not used")
        if turn.prefill:
            warnings.append(
                f"the chat template's prompt ends with {turn.prefill!r}, and answers are trained without it"
            )
        return _Rendering(
            text=unmarked(text),
            trained=unmarked_spans(text, trained),
            rest=max((index + 1 for index in earlier if index not in answers), default=0),
            lost=lost,
            warnings=warnings,
        )

    def _require_room(self, text: str) -> None:
        """Raise for a text that is far too long, after tokenizing little more than one sequence of it."""
        if len(text) <= max(PIECE, 8 * self._seq_len):
            return
        tokens = 0
        for start in range(0, len(text), PIECE):
            tokens += len(self._tokenizer.locate_tokens(text[start : start + PIECE])[0]) - CUT_TOKENS
            if tokens > self._seq_len:
                raise _TooLong(f"about {tokens * len(text) // min(start + PIECE, len(text))}", self._seq_len)

    def _unused_keys(self, chat: ChatRow, rendered: str) -> Iterator[str]:
        """Yield a warning for each key of the messages without which the template renders the same."""
        keys = {key for each in chat.messages for key, value in each.items() if value not in ("", [], {})}
        for key in sorted(keys - KNOWN_KEYS)[:MAX_WARNINGS]:
            others = [{name: value for name, value in each.items() if name != key} for each in chat.messages]
            try:
                is_unused = self._render(replace(chat, messages=others)) == rendered
            except Exception:  # noqa: BLE001 (the template needs the key)
                is_unused = False
            if is_unused:
                yield _unused_key(key, "a message")


def _missing_texts(marked: MarkedChat, text: str, answers: Mapping[int, Span], count: int) -> list[MarkedText]:
    """Return the texts of the first ``count`` messages that a rendering lacks. An answer's must be in its span."""
    rendered = set()
    for place in marked.places(text):
        begin, end = answers.get(place.message, (0, len(text)))
        if begin <= place.begin and place.end <= end:
            rendered.add(place.number)
    return [each for number, each in enumerate(marked.texts) if number not in rendered and each.message < count]


def _is_reasoning(text: MarkedText, chat: ChatRow) -> bool:
    """Return whether templates may drop a text from earlier turns. For gpt-oss, text beside a call is reasoning too."""
    message = chat.messages[text.message]
    return message["role"] == ASSISTANT and (text.kind == "reasoning" or (text.kind == "content" and CALLS in message))


def _generation_blocks(with_marks: str, text: str) -> list[Span]:
    """Return the ``{% generation %}`` blocks of a rendering, with which a template says what counts in the loss."""
    pieces = with_marks.split(BLOCK_MARK)
    if "".join(pieces) != text:
        return []
    bounds = list(itertools.accumulate(map(len, pieces)))
    return list(zip(bounds[:-1:2], bounds[1::2], strict=True))


def _overlapping(blocks: list[Span], span: Span) -> list[Span]:
    first = bisect.bisect_right(blocks, span[0], key=lambda block: block[1])
    return blocks[first : bisect.bisect_left(blocks, span[1], key=lambda block: block[0])]
