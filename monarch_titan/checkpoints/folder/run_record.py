"""What has happened to a run up to one of its checkpoints. Each step has it among its options."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Self, TypeAlias

EndCause: TypeAlias = Literal["", "callback", "data"]

RUN_RECORD = "run"
"""Its key in a step's options."""


@dataclass(frozen=True, kw_only=True, slots=True)
class OneTimeOptions:
    """The options that act only once, as a start was given them. A later start with the same ones leaves them out."""

    load_step: int = -1
    excluded: list[str] = field(default_factory=list)
    skip_data: list[int] = field(default_factory=list)
    schedule: dict[str, Any] = field(default_factory=dict)
    """The options of ``[lr_scheduler]``. An excluded schedule begins anew whenever they change."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SourceTokens:
    """The tokens that a run has read from one source of ``local_text``."""

    path: str
    tokens: int = 0
    earlier: int = 0
    """The part of ``tokens`` from before the last resharding or reset of the dataloaders."""
    size: int = 0
    """The tokens of one epoch, from a sample if the source is large; 0 if unknown."""
    bytes: int = 0
    """The stored size at which that was measured."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ParentRun:
    """The step of another run at which a run has begun."""

    run: str
    """Its folder or URL."""
    step: int
    tokens: int | None


@dataclass(frozen=True, kw_only=True, slots=True)
class MakeUp:
    """How far a run has made up for the steps that its replicas have missed."""

    owed: float = 0.0
    """Steps of all planned replicas that are still missing."""
    uncounted: int = 0
    """The last steps, of which no outer step has told yet who has trained them."""
    added: int = 0
    """Steps by which the run's end lies after ``training.steps``, and its schedule before the step's number."""
    repeated: int = 0
    """How many step numbers have come a second time."""
    highest: int = 0
    """The highest number from which the run has gone back."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunRecord:
    """The controller derives it for a start from that of its checkpoint, and the ranks complete it at each save."""

    one_time: OneTimeOptions = field(default_factory=OneTimeOptions)
    schedule_start: int = 0
    """The step after which the learning-rate schedule has begun, without any added steps."""
    earlier_phases: list[str] = field(default_factory=list)
    """The last ``config.toml`` of each phase before that."""
    ended_by: EndCause = ""
    """What has finished the run at this step, other than ``training.steps``."""
    tokens: int | None = 0
    """The tokens in the weights, over all phases. None if an earlier release has trained an unknown number."""
    sources: list[SourceTokens] = field(default_factory=list)
    """In the order of the data manifest, followed by the sources of earlier phases."""
    sources_since: int = 0
    """The step from which on ``sources`` were counted."""
    parent: ParentRun | None = None
    make_up: MakeUp = field(default_factory=MakeUp)

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> Self:
        """Return the record in a step's options, or that of a new run."""
        if (stored := options.get(RUN_RECORD)) is None:
            return cls()
        parts = {
            "one_time": OneTimeOptions(**stored["one_time"]),
            "sources": [SourceTokens(**each) for each in stored["sources"]],
            "parent": stored["parent"] and ParentRun(**stored["parent"]),
            "make_up": MakeUp(**stored.get("make_up", {})),
        }
        return cls(**stored | parts)

    def as_options(self) -> dict[str, Any]:
        return {RUN_RECORD: dataclasses.asdict(self)}

    def branched(self, run: str, step: int) -> Self:
        """Return the record of a new run that begins at this step of ``run``.

        The options that name a step stay applied: the new run has no earlier one to go back to.
        """
        one_time = dataclasses.replace(self.one_time, excluded=[])
        parent = ParentRun(run=run, step=step, tokens=self.tokens)
        return dataclasses.replace(self, one_time=one_time, ended_by="", parent=parent)
