"""One configuration and one version of the user's files for a whole start, although each rank runs the user's code.

A rank reports the values in which its call of the function differs from the controller's. The first report of each rank
number holds for all replicas and restarts. A value that also differs without another ``RANK``, such as a drawn seed or
the time, does not follow from the rank and stays the controller's.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from types import FunctionType
from typing import NamedTuple

from monarch_titan.stock import file_hash, file_of, is_stock_module, package_of
from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.patches import LIBRARIES, is_installed
from monarch_titan.titan.user_code.tree import Keys

SHOWN_NAMES = 5


class Value(NamedTuple):
    """A node of a configuration, on its way between processes."""

    fingerprint: str
    """Covers its descendants too."""
    pickled: bytes
    """Empty if it cannot be pickled."""
    is_comparable: bool = True
    """False for an object that is compared by its pickle. Equal tensors or sets have different pickles."""

    @classmethod
    def of(cls, node: object) -> Value:
        is_comparable = isinstance(node, (*tree.PLAIN, FunctionType)) or tree.children(node) is not None
        return cls(tree.whole_fingerprint(node), tree.pickled(node), is_comparable)


Values = dict[Keys, Value]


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

    def _is_drawn(self, path: Keys, value: Value) -> bool:
        return value.is_comparable and any(path[:length] in self._drawn for length in range(len(path) + 1))


@dataclass(frozen=True, slots=True)
class LoadedFiles:
    """A process's report of the user's files that it has imported."""

    hashes: dict[str, tuple[str, str]]
    """Module -> its file and the hash of that."""


class FileScan:
    """Finds the user's files in this process: all that are not stock, except those of other installed packages.

    Args:
        module: the module with the configuration function.
    """

    def __init__(self, module: str) -> None:
        self._packages = {package_of(module), *LIBRARIES}
        self._seen = {"__main__", "__mp_main__"}  # the program's two names; ranks do not run it
        self._count = 0

    @property
    def is_due(self) -> bool:
        """Whether a module has been imported since the last scan."""
        return len(sys.modules) != self._count

    def new_files(self) -> LoadedFiles:
        self._count = len(sys.modules)
        new = set(sys.modules) - self._seen
        self._seen |= new
        candidates = (name for name in new if package_of(name) in self._packages or not is_installed(name))
        files = {name: file_of(name) for name in candidates if file_of(name) and not is_stock_module(name)}
        return LoadedFiles({name: (file, file_hash(file)) for name, file in files.items()})


class FileVersions:
    """The controller's record of the versions of the user's files that this start has seen."""

    def __init__(self) -> None:
        self._hashes: defaultdict[str, set[str]] = defaultdict(set)

    def take(self, report: LoadedFiles) -> str:
        """Take a report, and return a warning if it has a new version of a known file."""
        changed = set()
        for module, (file, found) in report.hashes.items():
            known = self._hashes[module]
            if found and known and found not in known:
                changed.add(file)
            known.update(filter(None, [found]))
        if not changed:
            return ""
        effect = "a replica that has started later may train other code than its peers"
        return f"{listed(changed)} changed after the start, so {effect}: undo that, or stop and resume the run"


def listed(names: Collection[str]) -> str:
    """Return the first few names for a message."""
    more = f" and {len(names) - SHOWN_NAMES} more" if len(names) > SHOWN_NAMES else ""
    return ", ".join(sorted(names)[:SHOWN_NAMES]) + more
