"""Finds the answers in the rendering of a marked chat.

A model generates an answer as the last turn: after the template's prompt for the messages before it. Many templates
render the same answer differently once another turn follows, without its reasoning or with another end token. Such an
answer cannot be trained in the rendering of the whole chat.

If a template's prompt ends with text that its own answers lack, as DeepSeek-R1's does with ``<think>``, answers are
trained without that text, with a warning.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple, TypeAlias

from monarch_titan.data.chat.chat_marks import MARK, TAG, THINK_TAG, MarkedChat, RenderedPlace, Span, unmarked

RENDERED_ANSWERS = 16
"""Up to this many answers, each is rendered as the last turn. That takes quadratic time, so longer chats use frames."""

Render: TypeAlias = Callable[[int, bool], str]
"""Renders a number of the chat's first messages, with or without the prompt for an answer."""


class UnfitChat(ValueError):
    """A chat cannot be trained correctly with this template. The message is the end of a sentence about the row."""


class ChatTurn(NamedTuple):
    """A prompt, and the answer that is generated after it."""

    text: str
    begin: int
    """The position of the answer."""
    prefill: str = ""
    """The end of the template's prompt that the template's answer lacks, such as ``<think>``."""


def last_turn(render: Render, marked: MarkedChat, index: int) -> ChatTurn:
    """Return the answer in a message as it is generated. Raises UnfitChat."""
    text = render(index + 1, False)
    if index == 0:  # templates cannot render an empty chat
        return ChatTurn(text, next((each.begin for each in marked.places(text) if each.message == 0), len(text)))
    prompt = render(index, True)
    if text.startswith(prompt):
        return ChatTurn(text, len(prompt))

    # The answer may change the turns before it, as gpt-oss drops the reasoning of its calls. The prompt's form counts.
    ends = {mark[0]: mark.end() for mark in MARK.finditer(text)}
    if shared := [mark for mark in MARK.finditer(prompt) if mark[0] in ends]:
        text = prompt[: shared[-1].end()] + text[ends[shared[-1][0]] :]
    begin = _common_start(prompt, text)
    prefill = prompt[begin:]
    if THINK_TAG.sub("", prefill).strip() and begin <= _common_start(prompt, render(index, False)):
        lacked = unmarked(prefill)[-40:]
        raise UnfitChat(
            f"has an answer in its message {index + 1} that the chat template renders without its prompt {lacked!r}"
        )
    return ChatTurn(text, begin, prefill)


def _common_start(text: str, other: str) -> int:
    """Return the length of the common start of two renderings, which ends neither in a tag nor in a mark."""
    length = len(os.path.commonprefix([text, other]))  # noqa: RUF071 (these are no paths)
    for rendered in (text, other):
        for pattern in (MARK, TAG):
            nearby = pattern.finditer(rendered, max(0, length - 50), length + 50)
            length = next((each.start() for each in nearby if each.start() < length < each.end()), length)
    return length


def earlier_answers(render: Render, marked: MarkedChat, text: str, answers: Sequence[int]) -> dict[int, Span]:
    """Return the span in ``text`` of each of ``answers``, by the index of its message.

    The search goes backwards, and stops at the first answer that ``text`` renders differently from how it is generated.
    """

    def rendered_span(index: int) -> Span | None:
        turn = last_turn(render, marked, index)
        return (turn.begin, len(turn.text)) if text.startswith(turn.text) else None

    if len(answers) > RENDERED_ANSWERS:
        frames = _Frames(marked, text, rendered_span)
        spans = _last_spans(frames.span, answers)
        if all(rendered_span(index) == spans[index] for index in frames.earliest.values()):
            return spans
    return _last_spans(rendered_span, answers)


def _last_spans(find: Callable[[int], Span | None], answers: Sequence[int]) -> dict[int, Span]:
    spans = {}
    for index in reversed(answers):
        if (span := find(index)) is None:
            break
        spans[index] = span
    return spans


class _Frame(NamedTuple):
    """What a template puts around the texts of an answer."""

    opening: int
    """Characters of the answer before its first text."""
    closing: str
    closings: int
    """Occurrences of ``closing`` between its last text and the next message's first."""


class _Frames:
    """Finds answers by the frame of a later answer that has the same kinds of texts and the same heading."""

    def __init__(self, marked: MarkedChat, text: str, rendered_span: Callable[[int], Span | None]) -> None:
        self._marked = marked
        self._text = text
        self._rendered_span = rendered_span
        self._counts = Counter(each.message for each in marked.texts)
        self._places: list[RenderedPlace] = []
        """The first place of each text."""
        self._by_message: dict[int, list[int]] = defaultdict(list)
        seen = set()
        for place in marked.places(text):
            if place.number not in seen:
                seen.add(place.number)
                self._by_message[place.message].append(len(self._places))
                self._places.append(place)
        self._frames: dict[Hashable, _Frame] = {}
        self.earliest: dict[Hashable, int] = {}
        """For each frame, the earliest answer that was found by it. The caller confirms these by rendering them."""

    def span(self, index: int) -> Span | None:
        own = self._by_message[index]
        if not own or len(own) < self._counts[index] or own[0] == 0 or own[-1] + 1 == len(self._places):
            return self._rendered_span(index)
        first = self._places[own[0]].begin
        last = self._places[own[-1]].end
        before = unmarked(self._text[self._places[own[0] - 1].end : first])
        after = self._text[last : self._places[own[-1] + 1].begin]
        kinds = frozenset(self._marked.texts[self._places[each].number].kind for each in own)
        key = (kinds, before, self._marked.chat.messages[index + 1]["role"])

        frame = self._frames.get(key)
        if frame is not None and after.count(frame.closing) == frame.closings:
            self.earliest[key] = index
            return first - frame.opening, last + after.index(frame.closing) + len(frame.closing)
        if (span := self._rendered_span(index)) is not None:
            tail = self._text[last : span[1]]
            closing = tail[max((tag.start() for tag in TAG.finditer(tail)), default=0) :]
            if closing and after.startswith(tail) and tail.count(closing) == 1:
                self._frames[key] = _Frame(first - span[0], closing, after.count(closing))
        return span
