"""One configuration for a whole start, although each rank runs the user's code.

A rank reports the values in which its call of the function differs from the controller's. The first report of each rank
number holds for all replicas and restarts. A value that also differs without another ``RANK``, such as a drawn seed or
the time, does not follow from the rank and stays the controller's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from types import FunctionType
from typing import NamedTuple

from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.tree import Keys

SHOWN_NAMES = 5


class ConfigValue(NamedTuple):
    """A node of a configuration, on its way between processes."""

    fingerprint: str
    """Covers its descendants too."""
    pickled: bytes
    """Empty if it cannot be pickled."""
    is_comparable: bool = True
    """False for an object that is compared by its pickle. Equal tensors or sets have different pickles."""

    @classmethod
    def of(cls, node: object) -> ConfigValue:
        is_comparable = isinstance(node, (*tree.PLAIN, FunctionType)) or tree.children(node) is not None
        return cls(tree.whole_fingerprint(node), tree.pickled(node), is_comparable)


Values = dict[Keys, ConfigValue]


@dataclass(frozen=True, kw_only=True, slots=True)
class OwnValues:
    """A rank's report of the values that differ from the controller's."""

    rank: int
    values: Values
    repeats_controller: bool
    """Whether the user's code has seen the same rank and sizes here as in the controller."""


class RankValues:
    """The controller's record of the values that follow from each rank.

    Args:
        drawn: the paths at which the controller's own calls have differed.
    """

    def __init__(self, drawn: Collection[Keys]) -> None:
        self._drawn = set(drawn)
        self._first: dict[int, Values] = {}
        self._waiting: list[tuple[int, Callable[[Values], None]]] = []

    def ask(self, report: OwnValues, answer: Callable[[Values], None]) -> None:
        """Call ``answer`` with the rank's values, as soon as a rank 0 has shown which of them are drawn."""
        if report.rank not in self._first and report.rank == 0 and report.repeats_controller:
            self._drawn.update(report.values)
        self._first.setdefault(report.rank, report.values)
        self._waiting.append((report.rank, answer))
        while self._waiting and 0 in self._first:
            rank, send = self._waiting.pop()
            send({path: value for path, value in self._first[rank].items() if not self._is_drawn(path, value)})

    def _is_drawn(self, path: Keys, value: ConfigValue) -> bool:
        return value.is_comparable and any(path[:length] in self._drawn for length in range(len(path) + 1))


def listed(names: Collection[str]) -> str:
    """Return the first few names for a message."""
    more = f" and {len(names) - SHOWN_NAMES} more" if len(names) > SHOWN_NAMES else ""
    return ", ".join(sorted(names)[:SHOWN_NAMES]) + more
