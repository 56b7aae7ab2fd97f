"""The defaults that have changed between versions, and the values that a run has had for these options.

An upgrade must not change a resumed run's results, so an option of ``CHANGED`` that the user has not set keeps the
value that the run had before. Each checkpoint and ``config.toml`` therefore store these values and this package's
version. This module loads neither torch nor TorchTitan.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from packaging.version import InvalidVersion, Version

from monarch_titan.checkpoints.folder.choice import ResumePoint
from monarch_titan.control.recovery import RecoveryPolicy
from monarch_titan.options.given import lookup
from monarch_titan.released import VERSION
from monarch_titan.titan.configuration import stored_options

# Version 0.1.0 was released three times. The first two, 3c8985f and f89a996, have the same defaults.
FIRST = "0.1.0"
THIRD = "0.1.0+84bb2be"


# Keys in a checkpoint's options.json.
VERSION_KEY = "monarch_titan_version"
VALUES_KEY = "changed_defaults"


HEADING = "# Written by monarch-titan "
"""The text before the version in the first line of ``config.toml``.

The line is a comment, so that training from this file does not read the version as an option.
"""

MOMENTUM = "fault_tolerance.outer_optimizer.momentum"
"""Stored too, because the default of its ramp depends on it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ChangedDefault:
    """An option that behaved like ``old`` before ``version``, and defaults to ``new`` since."""

    option: str
    version: str
    old: Any
    new: Any
    unset: Any = None
    """The value which means that the user has not chosen one, such as None or ``"auto"``."""
    scope: str = ""
    """The runs that it applies to, for the manual; empty for all."""
    for_old_runs: bool = False
    """Whether a new run has no use for the option. The manual then describes it only on the page about upgrading."""


RAMP = ChangedDefault(
    option="fault_tolerance.outer_optimizer.ramp_momentum",
    version=THIRD,
    old=False,
    new=True,
    scope="while `momentum` is unchanged",
)
PROCESS_GROUP = ChangedDefault(
    option="fault_tolerance.process_group",
    version="0.2.0",
    old="gloo",
    new="auto",
    unset="auto",
    scope="on GPUs, where `auto` meant gloo from torch 2.15 on. Only gloo is kept",
)
COMPILE = ChangedDefault(
    option="compile.enable",
    version="0.2.0",
    old=False,
    new=True,
    scope="in `llama3_8b_diloco` and the DeepSeek recipes for GPUs, with `compile.components = [model, loss]`",
)
ROUTING = ChangedDefault(
    option="torchtitan.routing",
    version="0.3.0",
    old="torchtitan",
    new="transformers",
    unset="auto",
    scope="with `auto`, as in the recipes with experts",
)
TOKENIZATION = ChangedDefault(option="torchtitan.tokenization", version="0.2.0", old="torchtitan", new="transformers")
MUON = (
    ChangedDefault(
        option="torchtitan.muon_dtype",
        version="0.3.0",
        old="bfloat16",
        new="auto",
        scope="with Muon",
        for_old_runs=True,
    ),
    ChangedDefault(
        option="torchtitan.muon_split_qkv", version="0.3.0", old=False, new=True, scope="with Muon", for_old_runs=True
    ),
)
CHANGED = (
    *MUON,
    ROUTING,
    ChangedDefault(option="torchtitan.find_boundaries", version="0.3.0", old=False, new=True, for_old_runs=True),
    ChangedDefault(option="monarch.recovery.outliers", version="0.3.0", old="report", new="leave_out"),
    ChangedDefault(option="fault_tolerance.align_windows", version="0.3.0", old=False, new=True, for_old_runs=True),
    ChangedDefault(option="fault_tolerance.weigh_by_tokens", version="0.3.0", old=False, new=True, for_old_runs=True),
    ChangedDefault(option="fault_tolerance.seed_per_replica", version="0.3.0", old=False, new=True, for_old_runs=True),
    ChangedDefault(option="fault_tolerance.sync_frozen_parameters", version="0.3.0", old=True, new=False),
    ChangedDefault(option="monarch.filter_validation_files", version="0.2.0", old=False, new=True, for_old_runs=True),
    TOKENIZATION,
    ChangedDefault(
        option="monarch.recovery.max_window_factor", version="0.2.0", old=0.0, new=RecoveryPolicy().window_factor
    ),
    ChangedDefault(
        option="monarch.save_inner_optimizer",
        version="0.2.0",
        old="each",
        new="once",
        unset="auto",
        scope="with `auto`, as in the GPU recipes",
    ),
    PROCESS_GROUP,
    COMPILE,
    RAMP,
)
"""The table, newest first. ``python -m tests.tools.pages`` copies it to docs/upgrading.md."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunDefaults:
    """The version that wrote a checkpoint or a ``config.toml``, and the values stored there by full option name."""

    version: str
    stored: dict[str, Any]

    @classmethod
    def of(cls, config: Any, version: str = VERSION) -> RunDefaults:
        """Collect the values of a ``MonarchTrainer.Config``, or of a parsed file that ``version`` wrote."""
        values = {option: lookup(config, option) for option in (*(change.option for change in CHANGED), MOMENTUM)}
        values[COMPILE.option] = stored_options.compiled_its_model(config) if config else None
        for change in CHANGED:  # an old "auto" meant the old value
            if values[change.option] == change.unset and Version(version) < Version(change.version):
                del values[change.option]
        return cls(version=version, stored={name: item for name, item in values.items() if item not in (None, "null")})

    def value(self, change: ChangedDefault) -> Any:
        """Return the stored value, else the old one if the version is older than the change, else the new one."""
        is_older = Version(self.version) < Version(change.version)
        return self.stored.get(change.option, change.old if is_older else change.new)

    def record(self) -> dict[str, Any]:
        """Return the entries for a checkpoint's ``options.json``."""
        return {VERSION_KEY: self.version, VALUES_KEY: self.stored}


def run_defaults(previous: ResumePoint) -> RunDefaults | None:
    """Return the version and the values of a run at its checkpoint. None for a new run, or a step of TorchTitan's.

    The checkpoint decides, because a later start may have saved nothing. ``config.toml`` adds the values that the
    checkpoint does not store.
    """
    if not previous.step or previous.plain:
        return None
    options = previous.options
    version = _version(options.get(VERSION_KEY), options=options)
    own = options.get(VALUES_KEY, {"torchtitan.tokenization": tokenization_of(options)})
    return RunDefaults(version=version, stored=last_start(previous).stored | own)


def last_start(previous: ResumePoint) -> RunDefaults:
    """Return the version and the values in a run's ``config.toml``."""
    if not (config := previous.config()):
        return RunDefaults(version=FIRST, stored={})
    heading = re.match(rf"{HEADING}(\S+)", previous.config_text())
    return RunDefaults.of(config, _version(heading and heading[1], config=config))


def with_version(text: str) -> str:
    """Return the text of a ``config.toml`` with this package's version."""
    return f"{HEADING}{VERSION}\n\n{text}"


def without_version(text: str) -> str:
    """Return the text of a ``config.toml`` from before ``with_version``."""
    return re.sub(rf"\A{HEADING}\S+\s+", "", text)


def tokenization_of(options: Mapping[str, Any]) -> Any:
    """Return ``torchtitan.tokenization`` of a checkpoint's options. Version 0.1.0 had only TorchTitan's."""
    return lookup(options, "torchtitan.tokenization") or "torchtitan"


def _version(stored: object, *, options: object = None, config: object = None) -> str:
    """Return the stored version. That of a release before 0.3.0 follows from the keys that its files have.

    Args:
        stored: the version in the file, or None.
        options: a checkpoint's ``options.json``, which 84bb2be introduced.
        config: or else a parsed ``config.toml``.
    """
    with contextlib.suppress(InvalidVersion):
        return str(Version(str(stored)))
    if lookup(options, "torchtitan.tokenization") or lookup(config, "monarch.state_transport"):
        return "0.2.0"
    return THIRD if options or lookup(config, RAMP.option) is not None else FIRST
