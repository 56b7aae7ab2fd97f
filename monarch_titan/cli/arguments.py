"""Argument parsing, one-line errors and shell completion for ``monarch-titan``."""

from __future__ import annotations

import argparse
import contextlib
import errno
import itertools
import os
import re
import shlex
import signal
import sys
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from monarch_titan.errors import ConfigError, RunFailed, message_of
from monarch_titan.installation import versions
from monarch_titan.runtime.file_io import escape_unencodable
from monarch_titan.runtime.shared_files import UnreadablePath
from monarch_titan.titan import installed

PROGRAM = "monarch-titan"

GROUPS = {
    "start": ("demo train recipes manifests convert completion", "train run.toml training.steps=1000"),
    "check": ("validate plan check chaos", "validate run.toml monarch.target_gpu=MI325X"),
    "watch": ("attach dashboard logs report", "logs outputs/run --replica 1 --follow"),
    "change": ("scale join save stop export branch", "scale outputs/run 6"),
}
"""The groups of ``--help``, each with its commands and an example."""


def fail(error: object, code: int) -> int:
    """Print an error in one line and return ``code``."""
    # TorchTitan's own messages may be several lines long.
    message = message_of(error) if isinstance(error, BaseException) else " ".join(str(error).split())
    print(f"{PROGRAM}: error: {message}", file=sys.stderr)
    return code


def guarded(function: Callable[[Any], int], argument: Any) -> int:
    """Call a command and return its exit code, reporting expected errors in one line."""
    escape_unencodable()
    try:
        with installed.explaining_forks():
            return function(argument)
    except ConfigError as error:
        return fail(error, 2)
    except RunFailed as failure:
        return fail(failure, 1)
    except OSError as error:
        if not isinstance(error, UnreadablePath) and error.errno not in (errno.EIO, errno.ESTALE):
            raise
        advice = " Repeat the command once the file system has recovered." if error.errno != errno.EACCES else ""
        return fail(f"{error}.{advice}", 1)
    except (ImportError, AttributeError) as error:  # importing an incompatible version raises either
        if (message := versions.explain(error)) is None:
            raise
        return fail(message, 2)
    except KeyboardInterrupt as stop:
        with contextlib.suppress(OSError):  # the terminal may have closed
            print(f"{PROGRAM}: stopped by {str(stop) or signal.SIGINT.name}", file=sys.stderr)
        return getattr(stop, "exit_code", 128 + signal.SIGINT)


class CommandParser(argparse.ArgumentParser):
    """An argument parser with one-line errors."""

    def error(self, message: str) -> NoReturn:
        if message.startswith("unrecognized arguments: --") and "." in message:
            message += "; options are written without dashes, as training.steps=100"
        self.exit(fail(f"{message} (see {self.prog} --help)", 2))


class GroupedParser(CommandParser):
    """The main parser, whose help sorts the commands into ``GROUPS``."""

    commands: dict[str, CommandParser]

    def format_help(self) -> str:
        lines = [self.format_usage(), self.description or ""]
        for group, (names, example) in GROUPS.items():
            lines.append(f"\n{group}:")
            lines += [f"  {name:<12}{_summary(self.commands[name].description)}" for name in names.split()]
            lines.append(f"  Example: {PROGRAM} {example}")
        return "\n".join([*lines, "", textwrap.fill(self.epilog or "", 79), ""])


def _summary(description: str | None) -> str:
    return (description or "").partition("\n")[0].rstrip(".")


class VersionAction(argparse.Action):
    """The ``--version`` action, which looks up the version only on demand."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> NoReturn:
        print(f"{PROGRAM} {versions.running(versions.NAME)}")
        parser.exit()


def positive(text: str) -> float:
    """Parse a finite number greater than 0."""
    number = float(text)
    if not 0 < number < float("inf"):
        raise argparse.ArgumentTypeError(f"must be greater than 0, got {text}")
    return number


def add(commands: Any, function: Callable[[argparse.Namespace], int], name: str = "") -> argparse.ArgumentParser:
    """Add a command that takes its name and help from its function."""
    summary = _summary(function.__doc__)
    parser = commands.add_parser(name or function.__name__, help=summary, description=function.__doc__)
    parser.set_defaults(command=function)
    return parser


def overrides(command: argparse.ArgumentParser, help_: str) -> None:
    """Add ``KEY=VALUE`` arguments to a command."""
    argument = command.add_argument("overrides", nargs="*", default=[], metavar="KEY=VALUE", help=help_)
    completed(argument, lambda **_: [*choices(), *option_names()])


def model_options(command: argparse.ArgumentParser) -> None:
    """Add ``--model`` and ``--data``."""
    command.add_argument("--model", metavar="NAME", help="published model: its name on Hugging Face, or its folder")
    command.add_argument("--data", metavar="PATH", help="file or folder with the training text")
    command.set_defaults(command_parser=command)


def expand_model_options(parser: CommandParser, options: argparse.Namespace) -> None:
    """Turn ``--model`` and ``--data`` into overrides. With a model, the file or recipe is optional."""
    from monarch_titan.config.recipes.composition import quoted

    source = "config" if hasattr(options, "config") else "name"
    takes_file = hasattr(options, "file")
    # argparse cannot tell which of the positional arguments is omitted.
    words = [getattr(options, source), getattr(options, "file", None), *options.overrides]
    words = [word for word in words if word is not None]
    max_paths = 2 if takes_file else 1
    paths = list(itertools.takewhile(lambda word: not _is_override(word), words[:max_paths]))
    options.overrides = words[len(paths) :]
    if takes_file:
        options.file = Path(paths.pop()) if paths else parser.error("the following arguments are required: FILE")
    setattr(options, source, paths[0] if paths else None)
    if "" in (options.model, options.data):
        parser.error(f"{'--model' if options.model == '' else '--data'} must not be empty")
    if options.data:
        options.overrides[:0] = ["dataloader.dataset=local_text", f"dataloader.dataset_path={quoted(options.data)}"]
    if options.model:
        options.overrides.insert(0, f"torchtitan.model={quoted(options.model)}")
    names_base = any(re.match(r"\+*torchtitan\.(model|module)=", word) for word in options.overrides)
    if not (paths or names_base):
        parser.error(
            f"the following arguments are required: {source.upper()} or --model{', FILE' if takes_file else ''}"
        )


def refuse_titan_flags(arguments: Sequence[str]) -> None:
    """Exit with the command that does the same, if the arguments have TorchTitan's ``--module`` or ``--config``."""
    titan = CommandParser(prog=PROGRAM, add_help=False, allow_abbrev=False)
    titan.add_argument("--module")
    titan.add_argument("--config")
    flags, rest = titan.parse_known_args(arguments)
    if not (flags.module or flags.config):
        return
    base = [f"torchtitan.module={flags.module}", f"torchtitan.config={flags.config or 'FUNCTION'}"]
    if flags.module in (None, "monarch_titan"):  # then --config is a file or a recipe
        base = [flags.config or "CONFIG"]
    if not rest or rest[0].startswith("-"):
        rest.insert(0, "train")
    command = shlex.join([PROGRAM, rest[0], *base, *_without_dashes(rest[1:])])
    titan.exit(fail(f"--module and --config are flags of torchtitan.train; here, write: {command}", 2))


def _without_dashes(words: list[str]) -> list[str]:
    """Turn TorchTitan's flags, such as ``--training.steps 100``, into ``key=value`` arguments."""
    groups: list[list[str]] = []
    for word in words:
        if word.startswith("--"):
            groups.append(word.split("=", 1))
        elif groups and not _is_override(word):
            groups[-1].append(word)
        else:
            groups.append([word])
    result = []
    for flag, *values in groups:
        key = flag.removeprefix("--").replace("-", "_")
        if not flag.startswith("--") or not ("." in key or key in ("dump_folder", "hf_assets_path")):
            result += [flag, *values]
        elif not values:
            result.append(f"{key.replace('.no_', '.')}={'false' if '.no_' in key else 'true'}")
        else:
            result.append(f"{key}={values[0]}" if len(values) == 1 else f"{key}=[{','.join(values)}]")
    return result


def _is_override(word: str) -> bool:
    return bool(re.match(r"\+*[\w-]+(\.[\w-]+)*=", word)) and not (word.endswith(".toml") or os.path.exists(word))


def plan_options(command: argparse.ArgumentParser) -> None:
    """Add the flags of ``plan``."""
    command.add_argument("--gpu", metavar="NAME", help="GPU model, such as MI325X (default: monarch.target_gpu)")
    command.add_argument("--hosts", type=int, metavar="N", help="hosts of all replicas (default: from CONFIG)")
    network = "bandwidth per GPU to other replicas (default: one network card per GPU)"
    command.add_argument("--network", type=positive, metavar="GBIT/S", help=network)
    days = "mean time between failures of one host (default: 150)"
    command.add_argument("--host-mtbf-days", dest="days", type=positive, default=150.0, metavar="DAYS", help=days)
    speed = "measured tokens/s per GPU of a single replica (default: an estimate)"
    command.add_argument("--speed", type=positive, metavar="TOKENS", help=speed)
    recovery = "time until a failed replica has started again, before it pins memory and heals (default: 120)"
    command.add_argument("--recovery", type=positive, default=120.0, metavar="SECONDS", help=recovery)
    repair = "mean time until a broken host is repaired or replaced (default: 7.5)"
    command.add_argument("--repair-days", type=positive, default=7.5, metavar="DAYS", help=repair)
    command.add_argument("--disk", type=positive, metavar="GB/S", help="rate of each host to the disk (default: 1)")
    rates = "a report of check, whose measured rates replace the assumed ones; may be repeated"
    command.add_argument("--rates", type=Path, action="append", default=[], metavar="FILE.json", help=rates)


def write_new(path: Path | None, text: str) -> None:
    """Write a new file, or to stdout if ``path`` is None. Never overwrites a file."""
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
    from monarch_titan.config.recipes.composition import available

    return [recipe.name for recipe in available()]


def choices(**_: Any) -> list[str]:
    from monarch_titan.config.recipes.composition import options

    return [f"{group}={option}" for group, names in options().items() for option in names]


def saved_steps(parsed_args: argparse.Namespace, **_: Any) -> list[str]:
    """List the steps of a run's checkpoints."""
    from monarch_titan.resume.read_only import find_run

    return [str(step) for step in find_run(Path(parsed_args.run_dir)).steps()]


def source_options(command: argparse.ArgumentParser) -> None:
    """Add the arguments that name a checkpoint. ``run_dir`` is a Path, or the text of a URL."""
    source = "the dump_folder of a run, the folder of one step, or the URL of either in a bucket"
    command.add_argument("run_dir", type=_path_or_url, metavar="RUN_DIR", help=source)
    step = "step of the checkpoint (default: the newest complete one)"
    completed(command.add_argument("--step", type=int, metavar="N", help=step), saved_steps)


def _path_or_url(text: str) -> Path | str:
    return text if "://" in text else Path(text)


def option_names(**_: Any) -> list[str]:
    """List the options that are known without loading TorchTitan."""
    from monarch_titan.options.overlay import paths
    from monarch_titan.options.sections import FaultTolerance, Float8Comm, Monarch

    sections = {"fault_tolerance": FaultTolerance(), "float8_comm": Float8Comm(), "monarch": Monarch()}
    return [f"{name}.{path}=" for name, section in sections.items() for path in paths(section)]
