"""From a TOML file and ``key=value`` arguments to one ``MonarchTrainer.Config``.

Precedence: the base configuration or the TOML era's defaults < ``extends`` < the file < the command line. What can be
checked without TorchTitan is checked before it is imported, which takes seconds.

Defaults that follow other options: one that the user has not given does not contradict one that is given.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import titan, upstream
from monarch_titan.config import legacy
from monarch_titan.config.legacy import ERA
from monarch_titan.config.notes import notes
from monarch_titan.config.sources import gather, with_overrides
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import OptionStatus, SourcedValue, give, leaves
from monarch_titan.options.overlay import apply
from monarch_titan.options.sections import SECTIONS, Base, FaultTolerance, Monarch

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


OWN = {"fault_tolerance", "monarch"}
"""Those that ask for replicas to be joined."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Loaded:
    """A configuration and how each key of its file became a part of it."""

    config: MonarchTrainer.Config
    rows: list[OptionStatus]
    notes: list[str]
    """What was applied and may not do what it seems to."""


@upstream.without_remarks()
def load(path: str | os.PathLike[str], *overrides: str) -> MonarchTrainer.Config:
    """The configuration that a TOML file of either dialect or a recipe describes, every key and every type checked.

    Args:
        path: the file, or the name of a recipe.
        overrides: ``key=value`` each, laid over it in turn, values in Hydra's grammar; ``group=option`` for a recipe.

    Raises ConfigError, whose message is one line that names the file or the command line, the option and the rule.
    Whether the options fit together is for :func:`monarch_titan.config.checks.check`.
    """
    return load_given(find(path, overrides)).config


def find(name: str | os.PathLike[str], overrides: Iterable[str] = ()) -> SourcedValue:
    """What a file or a recipe says, with ``key=value`` arguments laid over it.

    Raises ConfigError if it is neither.
    """
    path = Path(name)
    if path.suffix == ".toml" or path.exists() or len(path.parts) > 1:
        return gather(path, overrides)
    from monarch_titan.config import recipes

    choices, rest = recipes.split(overrides)
    tree = recipes.compose(path.name, choices)
    return with_overrides(give(tree, f"recipe {path.name}"), rest)


def load_given(given: SourcedValue) -> Loaded:
    """The configuration of what was given, in either dialect."""
    if legacy.is_legacy(given):
        translation = legacy.translate(given)
        _check_own_sections(translation.native)
        translation.raise_refused()
        given, rows = translation.native, translation.rows
    else:
        rows = [OptionStatus.applied(key, key, item) for key, item in leaves(given)]
        _check_own_sections(given)
    check_keys(given)
    config = build(given)
    return Loaded(config=config, rows=rows, notes=notes(config))


def check_keys(given: SourcedValue) -> bool:
    """Raise ConfigError for a wrong key or type without loading TorchTitan; 0.3.0's names only.

    Returns whether that could be done: of a configuration function that is not TorchTitan's own, only ``build`` knows
    the options.
    """
    chosen = given.value.get("torchtitan")
    return chosen is not None and titan.check_keys(apply(Base(), chosen, "torchtitan"), given)


def base_config(base: Base) -> MonarchTrainer.Config:
    """Return the configuration that ``[torchtitan]`` names, with this package's sections. Raises ConfigError."""
    config = titan.base_config(base)
    from monarch_titan.training.trainer import as_monarch

    return dataclasses.replace(as_monarch(config), torchtitan=base)


def build(given: SourcedValue) -> MonarchTrainer.Config:
    """The base configuration that ``[torchtitan]`` names, with everything laid over it; 0.3.0's names only."""
    given = _with_home(given)
    chosen = given.value.get("torchtitan")
    base = apply(Base(), chosen, "torchtitan") if chosen else Base()
    if not (base.module and (base.config or base.flavor)):
        raise ConfigError(
            f'{given.source}: add what to start from: a table [torchtitan] with module = "llama3" and '
            'config = "llama3_debugmodel", TorchTitan\'s --module and --config, or flavor = "8B" for a bare model.'
        )
    assert chosen is not None
    with _blamed_on(chosen):
        config = base_config(base)
    if not OWN & given.value.keys() and (config.monarch, config.fault_tolerance) == (Monarch(), FaultTolerance()):
        config.fault_tolerance = FaultTolerance(enable=False)  # nobody spoke of replicas: plain TorchTitan
    config = titan.apply_options(config, given)
    follow(config, given)
    return _with_ranks(config, given)


def _with_home(given: SourcedValue) -> SourcedValue:
    """``~/`` at the beginning of a value is the user's home, as in a shell, whichever option it is."""
    value = given.value
    if isinstance(value, dict):
        value = {name: _with_home(item) for name, item in value.items()}
    elif isinstance(value, list):
        value = [_with_home(item) for item in value]
    elif isinstance(value, str) and value.startswith("~/"):
        value = os.path.expanduser(value)
    return dataclasses.replace(given, value=value)


def _with_ranks(config: MonarchTrainer.Config, given: SourcedValue) -> MonarchTrainer.Config:
    """As many ranks as the degrees of parallelism need, where nobody says how many there are: torchrun did before."""
    section = given.value.get("monarch")
    if (section is not None and "procs_per_host" in section.value) or config.monarch.ranks_per_replica > 1:
        return config
    facts = titan.facts(config)
    ranks = max(facts.dp_replicate * facts.tp * facts.pp * facts.cp, 1) * max(facts.dp_shard, 1)
    if facts.dp_shard == -1:  # the experts' ranks are those of the others, so there must be enough
        ranks *= max(1, facts.ep // ranks)
    config.monarch = dataclasses.replace(config.monarch, procs_per_host=ranks)
    return config


def _check_own_sections(given: SourcedValue) -> None:
    for name, section in SECTIONS.items():
        item = given.value.get(name)
        if item is not None and not isinstance(item.value, dict):
            raise ConfigError(f"{item.where}: {name} must be a table, got {item.plain()!r}.")
        if item is not None:
            apply(section(), item, name)


@contextlib.contextmanager
def _blamed_on(table: SourcedValue) -> Generator[None]:
    """Put the place of the option that a message begins with before it."""
    try:
        yield
    except ConfigError as error:
        option = str(error).split(":")[0].split()[0]
        names = option.split(".")[1:] if isinstance(table.value, dict) else []
        where = table.value[names[0]].where if names and names[0] in table.value else table.where
        raise ConfigError(f"{where}: {error}") from error


def follow(config: MonarchTrainer.Config, given: SourcedValue) -> None:
    """Adapt in place the defaults of our sections to the options that were given.

    An option counts as given where a file, the command line or a configuration function sets it. A run's
    ``config.toml`` holds defaults, too: they follow options that are laid over that file.
    """

    def free(path: str, *leaders: str) -> bool:
        """Whether an option has its default, while some of those that lead it were given."""
        followed, leading = _at(given, path), {name: _at(given, name) for name in leaders}
        sources = {item.source for name, item in leading.items() if item is not None and item.plain() != _default(name)}
        if followed is not None and followed.source == ERA:
            return bool(sources)
        return (
            _value(config, path) == _default(path)
            and bool(sources)
            and (followed is None or followed.source not in sources)
        )

    recovery, ours = config.monarch.recovery, config.fault_tolerance
    if free("monarch.recovery.respawns", "monarch.recovery.max_failures") and recovery.max_failures > 0:
        recovery.respawns = min(recovery.respawns, recovery.max_failures)
    if free("monarch.recovery.max_backoff_seconds", "monarch.recovery.backoff_seconds"):
        recovery.max_backoff_seconds = max(recovery.max_backoff_seconds, recovery.backoff_seconds)
    if free("monarch.recovery.stall_timeout_seconds", "monarch.recovery.hang_timeout_seconds"):
        recovery.stall_timeout_seconds = max(recovery.stall_timeout_seconds, recovery.hang_timeout_seconds)
    outer = "fault_tolerance.outer_optimizer"
    if free(f"{outer}.nesterov", f"{outer}.momentum") and ours.outer_optimizer.momentum == 0:
        ours.outer_optimizer.nesterov = False
    fragments, delay = ours.num_fragments, ours.fragment_sync_delay
    leaders = ("fault_tolerance.num_fragments", "fault_tolerance.fragment_sync_delay")
    if free("fault_tolerance.sync_steps", *leaders) and ours.semi_sync_method == "diloco" and fragments > 0:
        interval = max(-(-ours.sync_steps // fragments), delay + 1)  # steps between two fragments
        ours.sync_steps = interval * fragments
    facts = titan.facts(config)
    shared = config.monarch.shard_validation and facts.validates and ours.sync_steps > 0
    if shared and _at(given, "validator.freq") is None:
        facts.validation_interval = -(-facts.validation_interval // ours.sync_steps) * ours.sync_steps


def _at(given: SourcedValue, path: str) -> SourcedValue | None:
    """The option of this path, if it was given."""
    for name in path.split("."):
        found = given.value.get(name) if isinstance(given.value, dict) else None
        if found is None:
            return None
        given = found
    return given


def _default(path: str) -> Any:
    section, _, rest = path.partition(".")
    return _value(SECTIONS[section](), rest)


def _value(config: Any, path: str) -> Any:
    for name in path.split("."):
        config = getattr(config, name)
    return config
