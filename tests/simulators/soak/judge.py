"""Gives the oracle what the ranks of a replica have read from their shards of the weights."""

from __future__ import annotations

import json
from dataclasses import dataclass

from tests.simulators.histories.oracle import Oracle
from tests.simulators.histories.reading import Reading, of_all_ranks
from tests.simulators.soak.audit import WRONG
from tests.support.titan import option


@dataclass(frozen=True)
class Forward:
    """A rank begins a forward pass, and asks for its number."""

    reading: Reading
    place: tuple[int, int] | None
    """The shard of its batch, and the batch's number there. None if the rank's data has ended."""


@dataclass(frozen=True)
class Commit:
    """A rank has taken an outer step."""

    reading: Reading
    state: str
    """A hash of its shards of all global parameters and of the outer optimizer."""
    largest: float
    """Of the global parameter that the schedule damages."""


@dataclass(frozen=True)
class End:
    """The controller lets a finished rank exit."""

    reading: Reading


class Judge:
    """Watches all starts of one schedule."""

    def __init__(self):
        self.broken = {}
        """The kind of each violation -> a description of its first case."""
        self.oracle = Oracle(self.broken.setdefault)
        self._states = {}
        self._finished = []

    def note_start(self, config, checkpoint):
        self._finished = []
        self.oracle.note_start(config, checkpoint)

    def answer(self, of_ranks):
        """Take a ``Forward``, a ``Commit`` or an ``End`` of each rank of a replica. Return their answer."""
        reading = of_all_ranks([each.reading for each in of_ranks])
        match of_ranks[0]:
            case Forward():
                if len(places := {each.place for each in of_ranks} - {None}) > 1:
                    self.broken.setdefault("ranks read other batches", places)
                return self.oracle.note_pass(reading, *min(places)) if places else None
            case Commit():
                self.oracle.note_commit(reading)
                self._check_other_parameters(reading, of_ranks)
            case End():
                self._finished.append(reading)
        return None

    def _check_other_parameters(self, reading, commits):
        states = [each.state for each in commits]
        if self._states.setdefault((reading.quorum, reading.outer_step), states) != states:
            self.broken.setdefault("members differ", f"at step {reading.step}")
        if (largest := max(each.largest for each in commits)) > WRONG / 1000:
            self.broken.setdefault("damage in the model", f"a weight is {largest:.0f} at step {reading.step}")

    def note_end(self, config, folder):
        """Check a start that has succeeded."""
        lengths = None
        if not option(config, "dataloader.infinite"):
            names = (json.loads(path.read_text(encoding="utf-8")) for path in folder.path.glob("batches_*.json"))
            lengths = [max(map(len, shard)) for shard in zip(*names, strict=True)]
        self.oracle.note_end(self._finished, folder, lengths)
