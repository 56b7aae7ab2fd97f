"""``monarch-titan validate``: check every key and the whole configuration, and estimate its memory."""

from __future__ import annotations

import dataclasses
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rich.text import Text

from monarch_titan.cli.imports import importing_libraries
from monarch_titan.config import legacy
from monarch_titan.config.loader import LoadedConfig, load_given
from monarch_titan.errors import ConfigError, UnknownOption, WrongKey, options_in
from monarch_titan.options.data import as_spelled
from monarch_titan.options.given import (
    OptionStatus,
    SourcedValue,
    applied_rows,
    is_within,
    located,
    lookup,
    with_location,
)
from monarch_titan.runtime.secret_values import with_references
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import current_name, dialect_of
from monarch_titan.titan.user_code.inspection import InspectionFailed

if TYPE_CHECKING:
    from rich.console import Console

    from monarch_titan.estimate.job_fit import JobEstimate
    from monarch_titan.plugin.start_check import StartCheck
    from monarch_titan.training.trainer import MonarchTrainer

BASE = ("torchtitan.module", "torchtitan.config", "torchtitan.flavor", "torchtitan.model", "torchtitan.revision")
"""The options without which no other can be checked."""

GROUPS = (
    (
        "parallelism.",
        "monarch.procs_per_host",
        "monarch.hosts_per_replica",
        "training.global_batch",
        "training.num_tok",
    ),
    ("data", "hf_assets_path"),
    ("validator.dataloader.", "validator.steps"),
)
"""Beginnings of the options that are checked together, although a message does not name them all."""

SELECTORS = ("dataset", "mode")
"""The keys that select the class of their table, and so decide which other keys it has."""

STYLES = {"applied": "green", "default": "dim", "not applied": "yellow", "refused": "bold red"}


@dataclass(frozen=True, kw_only=True, slots=True)
class ValidationResult:
    """The result of validating a user's options."""

    dialect: str
    config: MonarchTrainer.Config | None
    """None if a key was refused."""

    rows: list[OptionStatus]
    errors: list[str]
    """One line for each error that prevents the run."""

    notes: list[str]
    """Notes on options that were applied but may not have the expected effect."""

    data: list[str] = dataclasses.field(default_factory=list)
    """The files that are read and ignored, one line for each source."""

    estimate: JobEstimate | None
    """The memory estimate; None if the model cannot be built or counted."""

    host_error: str
    """The reason why this host cannot run the job; empty if it can."""


def validate_options(given: SourcedValue) -> ValidationResult:
    """Validate the options key by key. Unlike ``load``, this continues after the first error."""
    dialect = dialect_of(given)
    rows = []
    errors = []
    loaded: LoadedConfig | None = None
    try:
        if legacy.is_legacy(given):
            dialect = "TorchTitan 0.1 and 0.2"
            rows = legacy.translate(given).rows
        else:
            rows = applied_rows(given)
        with importing_libraries():
            loaded = load_given(given)
    except ConfigError as error:
        # The translation of a legacy file has refused all its unknown keys at once.
        known = [ConfigError(row.reason, option=row.old, where=row.where) for row in rows if row.status == "refused"]
        known = known or [error]
        for each in [*known, *_further_errors(known, given, rows)]:
            rows = [_refused_by(row, each) for row in rows]
            errors.append(as_spelled(str(each), given))
        rows = [_as_written(row, given) for row in rows]
    if loaded is None:
        none = {"config": None, "notes": [], "estimate": None, "host_error": ""}
        return ValidationResult(dialect=dialect, rows=rows, errors=errors, **none)
    from monarch_titan.plugin.start_check import without_starting

    rows = loaded.rows + loaded.settings
    with located(rows, given.source, current_name), without_starting(loaded.config) as start:
        notes = list(loaded.notes)
        estimate, failure, host_error = _check_and_measure(start, rows, given.source, notes)
    config = start.config
    notes = [*start.all_notes, *notes, *start.data.warnings]
    data = [*start.data.lines, *start.data.sample.splitlines()]
    for each in [failure, *_further_errors([failure], given, rows)] if failure else ():
        rows = [_refused_by(row, each) for row in rows]
        errors = errors + as_spelled(str(each), given).splitlines()
    found = {"notes": notes, "data": data, "estimate": estimate, "host_error": host_error}
    return ValidationResult(dialect=dialect, config=config, rows=rows, errors=errors, **found)


def _as_written(row: OptionStatus, given: SourcedValue) -> OptionStatus:
    """Show a refused key with its references. In the wrong table, nothing tells that it may hold a secret."""
    item = lookup(given, row.old) if row.status == "refused" else None
    return row if item is None else dataclasses.replace(row, value=item.as_written())


def _further_errors(known: list[ConfigError], given: SourcedValue, rows: list[OptionStatus]) -> list[ConfigError]:
    """Find more errors by removing each wrong key in turn and checking again.

    Returns only the errors that the removal itself cannot have caused.
    """
    from monarch_titan.config.checks import check

    found = []
    missing = set[str]()
    last = known
    while True:
        for error in last:
            own = [row for row in rows if row.old and lookup(given, row.old) is not None]
            suspects = _rows_of(error, own)
            if not suspects or any(row.new in BASE for row in suspects):
                return found
            missing.update(re.findall(r"did you mean ([\w.]+)\?", error.message))
            for row in suspects:
                key = error.option if _is_in_wrong_table(row, error) else row.old
                given = _without(given, key)
                missing |= {key, row.new or row.old, current_name(row.new or row.old)}
        places = rows
        try:
            loaded = load_given(given)
            places = loaded.rows  # they have the installed release's names, as the errors of the checks do
            check(loaded.config)
            return found
        except ConfigError as error:
            if _is_emptied(error.option, given, rows):  # compile.components.0 leaves a table in place of a list
                given = _without(given, error.option)
                last = []
                continue
            last = [error if error.where else with_location(error, places, given.source, current_name)]
            if not _may_follow(error, missing):
                found += last


def _rows_of(error: ConfigError, rows: list[OptionStatus]) -> list[OptionStatus]:
    """Return the keys that an error is about: one of its options, or all of its table, or the only one at its place."""
    for option in filter(None, (error.option, *error.related)):
        for row in rows:
            if option == row.old or _sets(row, option) or _is_in_wrong_table(row, error):
                return [row]
    if table := [row for row in rows if is_within(current_name(row.old), current_name(error.option))]:
        return table
    here = [row for row in rows if row.where == error.where]
    return here if len(here) == 1 else []


def _sets(row: OptionStatus, option: str) -> bool:
    """Return whether a key sets an option. An error has the installed release's name, and a key that of any release."""
    return is_within(current_name(option.partition("[")[0]), current_name(row.new))


def _is_in_wrong_table(row: OptionStatus, error: ConfigError) -> bool:
    return isinstance(error, WrongKey) and is_within(row.old, error.option)


def _may_follow(error: ConfigError, missing: set[str]) -> bool:
    """Return whether an error may only be due to the options that are missing."""
    if isinstance(error, WrongKey):
        table = error.option.rpartition(".")[0]
        return isinstance(error, UnknownOption) and any(f"{table}.{name}" in missing for name in SELECTORS)
    named = {error.option, *error.related, *options_in(error.message), *re.findall(r"(?<![\w.])\w+", error.message)}
    if any({option, option.rpartition(".")[2]} & named for option in missing):
        return True
    return any(error.option.startswith(group) and option.startswith(group) for group in GROUPS for option in missing)


def _is_emptied(table: str, given: SourcedValue, rows: list[OptionStatus]) -> bool:
    """Return whether the search has removed all keys of one of the user's tables."""
    had_keys = any(row.old.startswith(f"{table}.") for row in rows)
    return had_keys and lookup(given.plain(), table) == {}


def _without(given: SourcedValue, key: str) -> SourcedValue:
    name, _, rest = key.partition(".")
    if not isinstance(given.value, dict) or name not in given.value:
        return given
    others = {other: item for other, item in given.value.items() if other != name}
    return dataclasses.replace(given, value=others | ({name: _without(given.value[name], rest)} if rest else {}))


def _refused_by(row: OptionStatus, error: ConfigError) -> OptionStatus:
    """Mark an option as refused if one of the checks has rejected its value."""
    if isinstance(error, WrongKey):
        rejected = _is_in_wrong_table(row, error) or _sets(row, error.option)
    else:
        rejected = row.where == error.where and current_name(row.old) == current_name(error.option)
    return dataclasses.replace(row, status="refused") if rejected else row


def _check_and_measure(
    start: StartCheck, rows: list[OptionStatus], source: str, notes: list[str]
) -> tuple[JobEstimate | None, ConfigError | None, str]:
    """Check a start, and add to ``notes``. Returns its estimate, its error, and why this host cannot run it."""
    from monarch_titan.plugin.finished import AlreadyFinished

    estimate = None
    try:
        with located(rows, source, current_name):
            start.check_job()
            estimate = _measure(start.config, notes)
            if estimate is not None and (shortage := estimate.shortage()):
                raise ConfigError(shortage, option="monarch.target_gpu")
    except AlreadyFinished as finished:
        notes.append(str(finished))
        return None, None, ""
    except ConfigError as error:
        return estimate, error, ""
    try:
        start.check_host()
    except ConfigError as error:
        return estimate, None, str(error)
    return estimate, None, ""


def _measure(config: MonarchTrainer.Config, notes: list[str]) -> JobEstimate | None:
    from monarch_titan.estimate.job_fit import measure
    from monarch_titan.estimate.number_formats import format_error
    from monarch_titan.estimate.throughput import local_gpu

    config.monarch.target_gpu = config.monarch.target_gpu or local_gpu()
    if wrong_format := format_error(config):
        raise wrong_format
    try:
        return measure(config)
    except InspectionFailed as failure:
        notes.append(str(failure))
        return None


def print_validation(result: ValidationResult, source: str, console: Console, *, all_keys: bool = False) -> None:
    """Print the answer, the keys that need attention or ``all_keys``, the estimate and the notes."""
    options = None if result.config is None else installed.titan_options(result.config)
    model = f", {options.model_name}" if options is not None and options.model_name else ""
    answer = "is not valid" if result.errors else "is valid"
    answer += f", but cannot be trained here: {result.host_error}" if result.host_error else ""
    console.print(Text(f"{source} {answer}", style="bold red" if result.errors else "bold"), soft_wrap=True)
    console.print(Text(f"written for {result.dialect}{model}"), soft_wrap=True)
    if options is not None:
        batch = f": {options.step_batch} sequences of {options.seq_len:,} tokens per step and replica"
        line = f"runs on {installed.description()}{batch if options.is_language_model else ''}"
        console.print(Text(line), soft_wrap=True)
    shown = [row for row in result.rows if all_keys or row.status != "applied" or row.reason]
    for row in sorted(shown, key=lambda row: row.status in ("not applied", "refused")):
        console.print(_format_row(row), soft_wrap=True)
    if result.config is not None and not result.errors and (sync := result.config.fault_tolerance).enable:
        method = f"{sync.semi_sync_method} every {sync.sync_steps} steps"
        console.print(f"replicas sync with {'gradients in every step' if sync.semi_sync_method == 'none' else method}")
    for line in result.data:
        console.print(Text(line), soft_wrap=True)
    if result.estimate is not None:
        from monarch_titan.estimate.job_fit import render
        from monarch_titan.estimate.throughput import GPUS

        console.print(render(result.estimate))
        if result.estimate.gpu is None:
            console.print(f"To see whether it fits, add monarch.target_gpu={'|'.join(GPUS)}", soft_wrap=True)
    for note in result.notes:
        console.print(Text.assemble(("note        ", "yellow"), note), soft_wrap=True)
    count = {status: sum(row.status == status for row in result.rows) for status in STYLES}
    counts = ", ".join(f"{number} {status}" for status, number in count.items() if number)
    console.print(Text(f"keys: {counts}" + ("" if len(shown) == len(result.rows) else "; --all lists them")))


def _format_row(row: OptionStatus) -> Text:
    """Format a row as ``applied  training.dataset -> dataloader.dataset = "c4"  (reason)``."""
    if not row.new or row.old == row.new:
        name = row.old
    elif row.old:
        name = f"{row.old} -> {row.new}"
    else:
        name = row.new
    value = json.dumps(with_references(row.value, row.old), ensure_ascii=False, default=str)
    text = Text.assemble((f"{row.status:<12}", STYLES[row.status]), f"{name} = {value}")
    if row.reason:
        text.append(f"   {row.reason}", style="red" if row.status == "refused" else "dim")
    return text
