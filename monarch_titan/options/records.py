"""The facts that travel with a configuration and are no options. No ``config.toml`` or log has them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.runtime.secret_values import SecretCarrier

WATCHED = ("monarch", "monarch.recovery", "fault_tolerance", "fault_tolerance.outer_optimizer")
"""This package's tables with a default that follows other options. They record assignments after ``load``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class OptionOrigins:
    """Where the values of a loaded configuration came from, by full option name. Empty for a function's result."""

    sources: dict[str, str] = field(default_factory=dict)
    """The file, recipe or command line that has set each option."""

    underived: dict[str, Any] = field(default_factory=dict)
    """The values before any default followed another option."""

    loaded: dict[str, Any] = field(default_factory=dict)
    """The values that ``load`` returned."""

    for_model: dict[str, Any] = field(default_factory=dict)
    """The settings that were chosen for ``torchtitan.model``. ``sources`` lists them as the file's."""

    enabling: tuple[str, ...] = ()
    """If fault tolerance is off only by default, the sections in which any option turns it on."""

    checkpointer: dict[str, Any] = field(default_factory=dict)
    """The options of checkpoints that are off, for which TorchTitan 0.4 has no section."""

    secrets: SecretCarrier = field(default_factory=SecretCarrier, compare=False, repr=False)


@dataclass(frozen=True, kw_only=True, slots=True)
class StartFacts:
    """The findings of a start that its trainers need."""

    record: RunRecord | None = None
    """The run's record at the start. None without checkpoints."""

    tokenizer_copy: str = ""
    """The folder to which the tokenizer was copied, if any."""

    special_inputs: list[int] | None = None
    """The special tokens that the model has read so far; None if they are unknown."""

    eos_of_model: bool = True
    """Whether a tokenizer without an EOS token takes that of ``config.json``.

    A run keeps its value, because that token ends each document, and decides where token files are cut.
    """

    step_share: float = 1.0
    """A step's share of its planned tokens. It is below 1 while the replicas have fewer hosts."""
