"""The exceptions that users see, and the parts that their one-line messages share."""

from __future__ import annotations

import difflib
import re
import sys
import traceback
from collections.abc import Iterable
from types import FrameType

from monarch_titan.runtime.secret_values import redacted


class ConfigError(ValueError):
    """The configuration cannot be run. The message names the option, the rule and the value.

    Attributes:
        message: the sentence, without ``where``.
        option: the dotted path of the option that is wrong, if there is one.
        related: the other options that the rule depends on.
        where: the file and line, or ``command line``. If it is unknown here, ``options.given.located`` adds that of
            ``option`` or, if the user has not set this, of a related option.
    """

    def __init__(self, message: object = "", *, option: str = "", related: Iterable[str] = (), where: str = "") -> None:
        self.message = redacted(str(message))
        super().__init__(f"{where}: {self.message}" if where else self.message)
        self.option = option
        self.related = tuple(related)
        self.where = where

    @classmethod
    def must(cls, option: str, rule: str, got: object, *, cause: object = "", where: str = "") -> ConfigError:
        """Return the error ``option must rule, got value.`` A ``cause``, such as another error, ends the sentence."""
        if isinstance(cause, BaseException):
            cause = message_of(cause)
        end = f": {cause}" if cause else "."
        return cls(f"{option} must {rule}, got {got}{end}", option=option, related=options_in(rule), where=where)

    @classmethod
    def about(cls, option: str, problem: str) -> ConfigError:
        """Return the error ``option: problem``."""
        return cls(f"{option}: {problem}", option=option)


class WrongKey(ConfigError):
    """A key's name, or the type of its value, does not fit its table."""


class UnknownOption(WrongKey):
    """A key is no option."""

    suggestion = ""
    """The path of the option that was probably meant."""

    @classmethod
    def named(cls, option: str, suggestion: str = "", *, among: Iterable[str] = (), where: str = "") -> UnknownOption:
        """Return the error that makes a suggestion or, without one, lists the names in the key's table."""
        hint = f"did you mean {suggestion}?" if suggestion else f"there are: {', '.join(among) or 'none'}."
        error = cls(f"unknown option {option}; {hint}", option=option, where=where)
        error.suggestion = suggestion
        return error


class CallbackFailed(RuntimeError):
    """A callback raised an exception, which is its cause. No handler of the training loop takes it for its own."""


class RunFailed(RuntimeError):
    """The run cannot continue or did not succeed. The message gives the reason."""

    def __init__(self, reason: object = "") -> None:
        super().__init__(redacted(str(reason)))


def options_in(text: str) -> list[str]:
    """Return the dotted names in a rule or in a message of TorchTitan, which may be options."""
    return re.findall(r"\w+(?:\.\w+)+", text)


def _is_standard_library(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names


def _type_and_place(error: BaseException) -> str:
    """Describe an exception without a message by its type and its last line outside the standard library."""
    frames = list(traceback.walk_tb(error.__traceback__))
    if not frames:
        return type(error).__name__
    outside = [(frame, line) for frame, line in frames if not _is_standard_library(frame)]
    frame, line = (outside or frames)[-1]
    file = frame.f_code.co_filename.rpartition("site-packages/")[2]
    return f"{type(error).__name__} in {frame.f_code.co_name} ({file}:{line})"


def message_of(error: BaseException) -> str:
    """Return an exception's whole message in one line, or its type and place if it has no message."""
    return " ".join(redacted(str(error)).split()) or _type_and_place(error)


def one_line(error: BaseException) -> str:
    """Return the type of an exception and the first line of its message, or its place if it has no message."""
    lines = redacted(str(error)).strip().splitlines()
    return f"{type(error).__name__}: {lines[0]}" if lines else _type_and_place(error)


def reason_of(error: BaseException) -> str:
    """Return the first line of an exception's message, or its type and place if it has no message."""
    return (redacted(str(error)).strip().splitlines() or [_type_and_place(error)])[0]


def closest(name: str, names: Iterable[str], *, cutoff: float = 0.6) -> str:
    """Return the most similar of ``names``, or "" if none has a similarity of ``cutoff``, between 0 and 1."""
    return next(iter(difflib.get_close_matches(name, list(names), n=1, cutoff=cutoff)), "")


def did_you_mean(name: str, names: Iterable[str], otherwise: str = "", *, cutoff: float = 0.6) -> str:
    """Return the end of a message about a wrong name: the nearest of ``names``, else ``otherwise``, else all names."""
    names = list(names)
    if near := closest(name, names, cutoff=cutoff):
        return f"did you mean {near}?"
    return otherwise or f"there are: {', '.join(names) or 'none'}."
