"""The options and the faults of one seed."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum, auto


class Moment(StrEnum):
    """A place in a rank's code at which it asks whether a fault is due."""

    START = auto()
    """Its model is built, and it has no state yet."""
    RESTORE = auto()
    """It is about to load its copy."""
    LOAD = auto()
    """It has loaded a part of a peer's state."""
    SERVE = auto()
    """It is about to send its state."""
    BACK = auto()
    """It has a state again, and has not trained since."""
    STEP = auto()
    COPY = auto()
    """It has emptied a slot, and is about to write or receive a snapshot there."""
    QUORUM = auto()
    """It is about to request a quorum."""
    EXCHANGE = auto()
    """It is about to send its update."""
    COMMIT = auto()
    """It has committed an outer step, and has not reported it yet."""
    SAVE = auto()
    """It is about to write its share of a checkpoint, to link a peer's, or to write its manifest."""
    BUCKET = auto()
    """Its backward pass has just started the sum of a bucket."""


RETURNING = Moment.START, Moment.RESTORE, Moment.LOAD, Moment.SERVE, Moment.BACK
"""Moments that come only after a failure. A fault at one of them is dropped once all replicas train again."""


class Kind(StrEnum):
    """What a fault does."""

    KILL = auto()
    KILL_TWO = auto()
    KILL_ALL = auto()
    LOSE_HOST = auto()
    """The replica dies, and its copies are gone."""
    LOSE_ALL_HOSTS = auto()
    OVERTAKE = auto()
    """The replica dies. Before it is back, its peers save a checkpoint and lose their hosts: only its copy is left."""
    DIVERGE = auto()
    """The weights become so large that the next loss is NaN."""
    CORRUPT = auto()
    """One global parameter changes."""
    LIGHTHOUSE = auto()
    SCALE = auto()
    STOP = auto()
    """The run is stopped, and continued."""
    RESIZE = auto()
    """The same, and it continues with another number of replicas."""
    DISK_ERROR = auto()
    SLOW_DISK = auto()
    """A file of a checkpoint takes longer than the peers wait for it."""


CHAINS = 16
"""Chains of faults in a schedule. A run may end before the last."""

FIRST_DAMAGED_SEED = 1000
"""Lower seeds have no finite damage, so that they keep finding the faults of ``--without``."""

WEIGHTS = dict(zip(Kind, (20, 4, 4, 2, 1, 2, 1, 1, 1, 1, 1, 1, 3, 2), strict=True))


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault that strikes the rank that is the first at its moment, after ``skip`` others. Faults come in turn."""

    kind: Kind
    moment: Moment
    skip: int = 0
    peers_wait: bool = False
    """Whether the others pause until the victims have started again, as they would in a long window."""
    lags: bool = False
    """Whether the victims' first step after their return takes a whole window, as when they compile kernels."""
    number: int = 0
    """Chooses the second victim, or the next number of replicas."""

    def __str__(self) -> str:
        return f"{self.kind} at {self.moment} {self.skip + 1}" + ", peers wait" * self.peers_wait + ", lags" * self.lags


@dataclass(frozen=True, kw_only=True)
class Schedule:
    options: dict[str, object]
    """Laid over ``tiny.toml``."""
    documents: int
    """Size of the data."""
    faults: tuple[Fault, ...]
    slow: tuple[bool, ...]
    """For each start of a replica or spare, in turn, whether it is slow."""
    damage: float
    """Share of the steps in which a rank computes wrong but finite numbers, and of the batches that cause some."""

    def __str__(self) -> str:
        options = " ".join(f"{name}={value}" for name, value in self.options.items())
        slow = f"{sum(self.slow)} of {CHAINS} starts are slow; damage {self.damage}"
        return f"{options}\n{self.documents} documents; {slow}; {'; '.join(map(str, self.faults))}"

    @classmethod
    def draw(cls, seed: int) -> Schedule:
        dice = random.Random(seed)
        options = _options(dice)
        finite = dice.random() < 0.2
        documents = dice.randint(30, 60) if finite else 1500
        faults = (*_faults(dice),)
        options["monarch.state_transport"] = dice.choice(["auto", "tcp"])
        options["monarch.save_inner_optimizer"] = dice.choice(["each", "each", "once"])
        share = dice.choice([0, 0.3, 0.5, 0.5])
        slow = tuple(dice.random() < share for _ in range(CHAINS))
        damage = dice.choice([0.0, 0.01, 0.03]) if seed >= FIRST_DAMAGED_SEED else 0.0
        options["monarch.recovery.outliers"] = dice.choice(["leave_out", "leave_out", "skip"])
        options["dataloader.infinite"] = not finite
        return cls(options=options, documents=documents, faults=faults, slow=slow, damage=damage)

    def in_overlapped_sums(self) -> Schedule:
        """Return it for replicas that average their gradients, with its kills in a backward pass."""
        replicas = max(2, self.options["monarch.num_replicas"])
        options = {name: value for name, value in self.options.items() if "fragment" not in name}
        options |= {"monarch.num_replicas": replicas, "monarch.max_replicas": replicas}
        options |= {"fault_tolerance.semi_sync_method": "none", "training.steps": 50}
        kills = (each for each in self.faults if each.kind in (Kind.KILL, Kind.KILL_TWO, Kind.LOSE_HOST))
        faults = (
            replace(each, moment=Moment.BUCKET, skip=each.number % 6, peers_wait=True, lags=False) for each in kills
        )
        return replace(self, options=options, faults=tuple(faults))


def _options(dice: random.Random) -> dict[str, object]:
    replicas, window = dice.choice([1, 2, 2, 2, 2, 3, 3, 3]), dice.choice([8, 12])
    options: dict[str, object] = {
        "monarch.num_replicas": replicas,
        "monarch.max_replicas": replicas + dice.choice([0, 0, 1]),
        "monarch.procs_per_host": dice.choice([1] * 6 + [2]),
        "monarch.spares": dice.choice([0, 0, 0, 0, 1]),
        "training.steps": dice.randint(5 * window, 7 * window),
        "fault_tolerance.sync_steps": window,
        "checkpoint.interval": dice.choice([1, 1, 2, 5]) * window,
        "float8_comm.between_replicas": dice.random() < 0.25,
    }
    if dice.random() < 0.35:
        options["monarch.min_replicas"] = dice.randint(replicas // 2 + 1, replicas)
        if dice.random() < 0.2:
            options |= {"monarch.recovery.max_failures": 3, "monarch.recovery.respawns": 3}
    if dice.random() < 0.35:
        options["monarch.recovery.copy_interval"] = dice.choice([0, 1, 3, 35, 35])
    if dice.random() < 0.1:
        options["monarch.recovery.heal_within_window"] = False
    if dice.random() < 0.1:
        options["monarch.global_batch"] = "fixed"
    if (method := dice.choice(["diloco"] * 8 + ["local_sgd", "none"])) == "none":
        options |= {"training.steps": 3 * window, "checkpoint.interval": window}
    if method == "diloco" and dice.random() < 0.35:
        options["fault_tolerance.num_fragments"] = dice.choice([1, 2, 2])
        options["fault_tolerance.fragment_sync_delay"] = dice.choice([0, 1, 2])
        options["fault_tolerance.fragment_update_alpha"] = dice.choice([0.0, 0.5])
    return options | {"fault_tolerance.semi_sync_method": method}


def _faults(dice: random.Random) -> Iterator[Fault]:
    """Yield chains: a fault during ordinary training, then faults during the recovery from it."""
    for _ in range(CHAINS):
        (kind,) = dice.choices(list(WEIGHTS), list(WEIGHTS.values()))
        moment = dice.choice([Moment.STEP] * 4 + [each for each in Moment if each not in (*RETURNING, Moment.BUCKET)])
        if kind in (Kind.DIVERGE, Kind.CORRUPT):
            moment = Moment.STEP
        if kind in (Kind.DISK_ERROR, Kind.SLOW_DISK):
            moment = Moment.SAVE
        skip = dice.randint(0, {Moment.STEP: 12, Moment.COPY: 3, Moment.SAVE: 7}.get(moment, 1))
        yield _fault(dice, kind, moment, skip)
        while dice.random() < 0.65:
            kind = dice.choice([Kind.KILL] * 8 + [Kind.KILL_TWO, Kind.KILL_ALL, Kind.LOSE_HOST])
            moment = dice.choice([*RETURNING, Moment.LOAD, Moment.QUORUM, Moment.EXCHANGE, Moment.EXCHANGE])
            yield _fault(dice, kind, moment, dice.choice([0, 0, 0, 1]))


def _fault(dice: random.Random, kind: Kind, moment: Moment, skip: int) -> Fault:
    peers_wait, lags = dice.random() < 0.7, dice.random() < 0.4
    return Fault(kind=kind, moment=moment, skip=skip, peers_wait=peers_wait, lags=lags, number=dice.randrange(60))
