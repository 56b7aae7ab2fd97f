"""How the arguments of ``monarch-titan`` are read, and how its mistakes are told: in one line.

What a shell completes after ``monarch-titan``: recipes, their choices, and our own options.
"""

from __future__ import annotations

import argparse
import codecs
import importlib.metadata
import locale
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from monarch_titan import versions
from monarch_titan.control.files import spell_out
from monarch_titan.errors import ConfigError, RunFailed

PROGRAM = "monarch-titan"


def fail(error: object, code: int) -> int:
    """Tell the user, and give the exit code back."""
    # TorchTitan's own messages may be several lines long.
    print(f"{PROGRAM}: error: {' '.join(str(error).split())}", file=sys.stderr)
    return code


def guarded(function: Callable[[Any], int], argument: Any) -> int:
    """The exit code of a function, with what it raises for the user told in one line."""
    spell_out()
    try:
        return function(argument)
    except ConfigError as error:
        return fail(error, 2)
    except RunFailed as failure:
        return fail(failure, 1)
    except (ImportError, AttributeError) as error:  # both are raised by imports of a version that has changed
        if (told := versions.explain(error)) is None:
            raise
        return fail(told, 2)
    except KeyboardInterrupt as stop:
        number = getattr(stop, "signal", signal.SIGINT)
        print(f"{PROGRAM}: stopped by {number.name}", file=sys.stderr)
        return 128 + number


def leave_ascii() -> None:
    """Start this program again in Python's UTF-8 mode if the locale is ASCII and the mode is off.

    torch reads files of its own in the locale's encoding, and they are UTF-8.
    """
    if codecs.lookup(locale.getencoding()).name == "ascii" and os.environ.get("PYTHONUTF8") != "1":
        os.environ["PYTHONUTF8"] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


class Parser(argparse.ArgumentParser):
    """argparse, with mistakes on one line."""

    def error(self, message: str) -> NoReturn:
        if message.startswith("unrecognized arguments: --") and "." in message:
            message += "; options are written without dashes, as training.steps=100"
        self.exit(fail(f"{message} (see {self.prog} --help)", 2))


class Version(argparse.Action):
    """Looks the version up only when it is asked for."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        print(f"{PROGRAM} {importlib.metadata.version('monarch-titan')}")
        parser.exit()


def positive(text: str) -> float:
    """A number of minutes or seconds."""
    number = float(text)
    if not 0 < number < float("inf"):
        raise argparse.ArgumentTypeError(f"must be greater than 0, got {text}")
    return number


def add(verbs: Any, function: Callable[[argparse.Namespace], int], name: str = "") -> argparse.ArgumentParser:
    """A verb of its own, named and described by its function."""
    summary = (function.__doc__ or "").splitlines()[0]
    parser = verbs.add_parser(name or function.__name__, help=summary.rstrip("."), description=summary)
    parser.set_defaults(verb=function)
    return parser


def overrides(verb: argparse.ArgumentParser, help_: str) -> None:
    """Have a verb take options of a configuration."""
    argument = verb.add_argument("overrides", nargs="*", default=[], metavar="KEY=VALUE", help=help_)
    completed(argument, lambda **asked: [*choices(), *own_options()])


def write_new(path: Path | None, text: str) -> None:
    """Write a new file, or to the terminal without one; a file that is there is somebody's."""
    if path is None:
        print(text, end="")
        return
    try:
        with open(path, "x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise ConfigError(f"{path} must be a new file that can be written: {error.strerror}.") from error


def completed(argument: argparse.Action, completer: Callable[..., list[str]]) -> None:
    argument.completer = completer  # type: ignore[attr-defined]


def configs(prefix: str = "", **_: Any) -> list[str]:
    from argcomplete.completers import FilesCompleter

    return [*recipe_names(), *FilesCompleter(["toml"])(prefix)]


def recipe_names(**_: Any) -> list[str]:
    from monarch_titan.config.recipes import available

    return [recipe.name for recipe in available()]


def choices(**_: Any) -> list[str]:
    from monarch_titan.config.recipes import options

    return [f"{group}={option}" for group, found in options().items() for option in found]


def saved_steps(parsed_args: argparse.Namespace, **_: Any) -> list[str]:
    """Steps of which a run has checkpoints."""
    from monarch_titan.control.checkpoints import sealed_steps

    return [str(step) for step in sealed_steps(parsed_args.run_dir.glob("replica_*/checkpoint"))]


def own_options(**_: Any) -> list[str]:
    """The options that are known without loading TorchTitan."""
    from monarch_titan.options.overlay import paths
    from monarch_titan.options.sections import FaultTolerance, Float8Comm, Monarch

    sections = {"fault_tolerance": FaultTolerance(), "float8_comm": Float8Comm(), "monarch": Monarch()}
    return [f"{name}.{path}=" for name, section in sections.items() for path in paths(section)]
