"""Random failures within sums over NCCL: ``python -m tests.support.nccl.failures --count 500 --seed 0``.

In each quorum of three or four peers, one or two fail: while they connect, in their first sum, which opens NCCL's
connections, or in a later one. The survivors go on to the next quorum with new peers. The seed fixes that schedule,
but not the timing of the threads.
"""

from __future__ import annotations

import argparse
import itertools
import random
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass

from monarch_titan.gpu_check.nccl import new_store
from monarch_titan.rank.process_groups import member_name
from tests.simulators.cuda.rocm_faults import BEHAVIOURS
from tests.support.nccl.peers import (
    CONNECTING,
    FIRST_SUM,
    HELD_BYTES,
    KINDS,
    LATER_SUM,
    MOMENTS,
    OVERLAPPED,
    Peer,
    PeerResult,
)

LIMIT_SECONDS = 15.0
"""From the moment at which a failure is known until the last survivor can vote: half of a peer's timeout."""

SOAK_LIMIT_SECONDS = 5.0
"""The same in the soak, which has the machine to itself."""


@dataclass(frozen=True, kw_only=True)
class Failure:
    size: int
    kind: str
    victims: list[int]
    frozen: bool
    """A frozen peer closes no connection, so only the controller notices it, as with RDMA."""
    moment: str
    delays: list[float]
    """Seconds before each victim fails."""
    report: float | None
    """Seconds from the last failure to its report. None: only NCCL notices, as when a connection breaks."""

    @classmethod
    def draw(cls, draws: random.Random, *, overlapped: bool) -> Failure:
        size, count = draws.choice((3, 4)), draws.choice((1, 1, 2))
        frozen, (moment,) = draws.random() < 0.4, draws.choices(MOMENTS, weights=(1, 3, 6))
        if overlapped:
            moment = LATER_SUM  # the first sum of a quorum follows its backward pass
        unreported = moment == LATER_SUM and not frozen and draws.random() < 0.5
        return cls(
            size=size,
            kind=draws.choice(list(OVERLAPPED if overlapped else KINDS)),
            victims=draws.sample(range(size), count),
            frozen=frozen,
            moment=moment,
            delays=[draws.uniform(0, 0.02 if moment == FIRST_SUM else 0.1), draws.uniform(0, 0.2)][:count],
            report=None if unreported else draws.choice((0.0, draws.uniform(0, 1))),
        )


def play(failure: Failure, peers: list[Peer], store: str) -> tuple[list[Peer], float, int]:
    """Return the survivors, the seconds that the last of them has waited, and the sums that were compared."""
    names, victims = [peer.name for peer in peers], [peers[index] for index in failure.victims]
    survivors = [peer for peer in peers if peer not in victims]
    for peer in peers:
        peer.join(store, names, failure.kind, sums=10**9)
    for peer in peers:
        peer.expect(failure.moment)
    for victim, delay in zip(victims, failure.delays, strict=True):
        time.sleep(delay)
        victim.freeze() if failure.frozen else victim.kill()
    time.sleep(failure.report or 0)
    known = time.monotonic()
    for victim, peer in itertools.product(victims, survivors if failure.report is not None else ()):
        peer.report(victim.name)
    outcomes = [peer.expect(PeerResult) for peer in survivors]
    for victim in victims:
        victim.kill()
    check(outcomes)
    waited = max(0, *(outcome.ended - known for outcome in outcomes))
    assert waited < LIMIT_SECONDS, f"a survivor has waited for {waited:.1f} s: {outcomes}"
    return survivors, waited, sum(len(outcome.sums) for outcome in outcomes)


def check(outcomes: list[PeerResult]) -> None:
    assert not any(outcome.wrong for outcome in outcomes), "a wrong sum would have committed"
    assert all(len(set(filter(None, sums))) == 1 for sums in itertools.zip_longest(*(each.sums for each in outcomes)))
    assert max(outcome.memory for outcome in outcomes) < HELD_BYTES, f"a failed sum still holds its buffers: {outcomes}"


def main(count: int, seed: int, faults: Sequence[str] = (), *, overlapped: bool = False) -> None:
    draws, replicas, store = random.Random(seed), itertools.count(), new_store()
    peers, waits, sums, within = [], [], 0, 0
    try:
        while within < count:
            number, failure = len(waits), Failure.draw(draws, overlapped=overlapped)
            within += failure.moment != CONNECTING
            peers += [Peer(member_name(next(replicas), 0), faults=faults) for _ in range(failure.size - len(peers))]
            draws.shuffle(peers)
            print(number, failure, flush=True)
            peers, waited, compared = play(failure, peers, f"{store.host}:{store.port}/{number}")
            assert waited < SOAK_LIMIT_SECONDS, f"a survivor has waited for {waited:.1f} s"
            waits, sums = [*waits, waited], sums + compared
    finally:
        for peer in peers:
            peer.kill()
    print(f"{count} failures within sums and {len(waits) - count} while connecting; {sums} right sums")
    print(f"the last survivor has waited {statistics.median(waits):.2f} s in the median, at most {max(waits):.2f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=500, help="failures within sums")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--faults", nargs="*", choices=BEHAVIOURS, default=[], help="those of RCCL")
    parser.add_argument("--overlapped", action="store_true", help="only in sums during a backward pass")
    main(**vars(parser.parse_args()))
