"""Hardware or data? A peer trains an outlier's batches again, while the outlier reads that peer's shard.

If the peer's statistics are far below the outlier's, the batches were not the cause.
``controller.failures.suspect_hosts`` counts that against the outlier's hosts, unless an ordinary spike can explain it.
Like the owners of the shards, this state follows from the committed outer steps alone, so all replicas agree on it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from monarch_titan.quorum.outliers.rows import MemberRole, MemberRow
from monarch_titan.quorum.outliers.rule import HealthyBaseline, WindowStatistics, limits
from monarch_titan.rank.data_position import CommittedBatches

BEYOND_SPIKES = 1e4
"""No ordinary spike exceeds its limit by this factor, on batches that are usual for a peer."""


@dataclass(frozen=True, slots=True)
class SuspectWindow:
    """A window that was left out."""

    reader: int
    end: int
    """The shard's batch count at its end."""
    exceeded: tuple[tuple[str, float], ...] = ()
    """The statistics that were above their limits, without those that the next reader has come close to."""
    was_damaged: bool = False
    """Whether training cannot produce one of them."""
    tries: int = 1
    """Times that these batches were left out, each time with another reader than before."""

    def beside(self, peer: WindowStatistics) -> SuspectWindow:
        """Keep the statistics that also exceed their limits if the only reference is a peer on the same batches."""
        allowed = limits(peer, HealthyBaseline(losses={peer.shard: 0.0}), [peer.stats], has_user_code=False)
        ratios = {name: value / allowed.get(name, math.inf) for name, value in self.exceeded}
        return replace(
            self,
            exceeded=tuple((name, value) for name, value in self.exceeded if ratios[name] > 1),
            was_damaged=self.was_damaged or any(ratio > BEYOND_SPIKES for ratio in ratios.values()),
        )

    def cause(self, rows: Mapping[int, MemberRow]) -> str:
        """Return ``BatchesCleared.cause``, given the rows of the outer step that has trained the batches.

        A real spike rarely recurs from other weights. So a high loss or gradient counts against the hosts only if their
        replica is an outlier again, with a peer's weights and on other batches.
        """
        if not self.exceeded:
            return "data"
        is_outlier_again = self.reader in rows and rows[self.reader].role is MemberRole.LEFT_OUT
        return "hosts" if self.was_damaged or is_outlier_again else "unknown"


@dataclass(slots=True)
class SuspectShards:
    """The shards whose next batches are in doubt."""

    readers: dict[int, SuspectWindow] = field(default_factory=dict)
    """Shard -> its window that was left out."""
    streaks: dict[int, int] = field(default_factory=dict)
    """Shard -> its windows that were skipped in a row."""
    undone: int = 0
    """Times that all replicas have undone their next batches."""

    def note_left_out(self, shard: int, suspect: SuspectWindow) -> None:
        if (earlier := self.readers.get(shard)) is not None:
            tries = earlier.tries if earlier.reader == suspect.reader else earlier.tries + 1
            suspect = replace(suspect, tries=tries)
        self.readers[shard] = suspect

    def note_skipped(self, shard: int) -> None:
        self.streaks[shard] = self.streaks.get(shard, 0) + 1

    def note_trained(self, window: WindowStatistics, end: int) -> SuspectWindow | None:
        """Note a window up to the batch count ``end``. Returns the suspect whose batches it completes, if any."""
        were_skipped = self.streaks.pop(window.shard, 0)
        if window.shard not in self.readers:
            return None
        suspect = self.readers[window.shard] = self.readers[window.shard].beside(window)
        if end < suspect.end:
            return None
        del self.readers[window.shard]
        return None if were_skipped else suspect

    def swap_shards(self, consumed: CommittedBatches, healthy: Collection[int]) -> None:
        """Give each suspect shard to one of the ``healthy`` replicas for the next window, in exchange for its own."""
        owners = consumed.owners
        free = [each for each in sorted(healthy) if not consumed.ended[each] and owners.by_shard[each] == each]
        for shard in sorted(self.readers):
            reader = self.readers[shard].reader
            peer = next((each for each in free if each != reader and each not in self.readers), None)
            if owners.by_shard[shard] == reader and peer is not None and not consumed.ended[shard]:
                free.remove(peer)
                owners.swap(shard, peer)
