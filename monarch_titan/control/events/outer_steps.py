"""Events about outer steps and their checks."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.events.base import OPTIONAL, Event, event_kind

WRONG_SUM = "the sum does not match what the members have sent"
"""The beginning of ``OuterStep.error`` if the check of the sum has failed."""

MEMBER_LOST = "a replica of the quorum failed"
"""``OuterStep.error`` if the controller has announced that a member is gone."""

HAS_OUTLIER = "a member is an outlier"
"""``OuterStep.error`` if a replica is an outlier. The outer step is repeated without that replica's update."""

OTHER_STEPS = "a member has to train up to the step of the others"
"""``OuterStep.error`` if a save has found trainers that skip no steps at different ones. The outer step is repeated."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Quorum(Event):
    """A quorum was formed, seen by rank 0 of ``replica``."""

    replica: int
    quorum_id: int
    participants: int
    """Replicas in the quorum."""
    healing: bool
    """True when this replica took its state from a peer in this quorum."""
    seconds: float
    """Wall time from the request until the quorum formed, including healing."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OuterStep(Event):
    """One synchronisation across replicas, seen by rank 0 of ``replica``."""

    replica: int
    outer_step: int
    """Number of outer steps committed, this one included when ``committed``."""
    step: int
    """Inner step at which it happened."""
    participants: int
    committed: bool
    contributed: bool
    """False if this replica had just healed and contributed nothing to the average."""
    seconds: float
    """Wall time from the first byte sent until the new parameters are in place."""
    bytes: int
    """Payload of all ranks of this replica: the input of the all-reduce, or the bytes sent in FP8."""
    error: str | None = None
    """Reason that the outer step did not commit."""
    first_batch: int = 0
    """Batches of ``shard`` that had been drawn for rank 0 when its window began."""
    training_seconds: float = 0.0
    """Training time of rank 0 since the previous outer step, excluding waits for peers."""
    seen_batches: list[int] = field(default_factory=list)
    """For each data shard, the number of batches from rank 0's slice that the global parameters have seen so far. With
    more than 32 ``participants``, ``events.jsonl`` has an empty list wherever a line would repeat the previous list of
    the same outer step."""
    shard: int | None = None
    """The shard read in this window: the replica's own, or that of an absent peer."""
    weight: float = 1.0
    """Share of its window's steps that the replica has trained. Masked labels lower its weight in the average further.
    Always 1 in older files."""
    steps_cut: int = 0
    """Steps that the replica left out at the end of the window because it is slow."""
    waiting_seconds: float = 0.0
    """Time for which rank 0 has waited for its peers to join the quorum, before ``seconds``; 0 if it has healed."""
    update_norm: float | None = None
    """Norm of the difference between the replica's parameters and the global ones, over all ranks and the outer step's
    fragment. None if the outer step has not committed, if the replica has not contributed, or if the run averages
    gradients."""
    skipped_batches: int = 0
    """Number of the batches in ``seen_batches``, over all shards, that were skipped instead of trained."""
    tokens: int = field(default=0, metadata={OPTIONAL: True})
    """The tokens in the global parameters as a checkpoint counts them, but with the padding of ``step_padded``."""
    made_up: int = field(default=0, metadata={OPTIONAL: True})
    """The steps that the run now repeats or adds, to make up for missed ones. ``step`` is that after going back."""
    repeated_steps: int = field(default=0, metadata={OPTIONAL: True})
    """How many step numbers the run has repeated for that so far, in all its starts."""
    added_steps: int = field(default=0, metadata={OPTIONAL: True})
    """The steps by which the run's end lies after ``training.steps`` for that."""
    merged: int = field(default=0, metadata={OPTIONAL: True})
    """Only in the file of a synchronous run: the healthy outer steps before this one that have no line. Their
    ``bytes`` and seconds are included here. Their quorums have no lines either. With ``metrics.log_freq = 1``,
    every event has a line."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OutlierFound(Event):
    """Statistics of a replica's window are above their limits (``monarch.recovery.outliers``)."""

    replica: int
    step: int
    """The last step of the window."""
    shard: int
    values: dict[str, float]
    """Name -> value of each statistic above its limit: ``loss``, ``gradient_norm``, ``optimizer_norm``,
    ``largest_update`` or ``largest_weight``. With the action ``differs``, the statistic is ``median_gradient_norm``,
    which may also be below its limit."""
    limits: dict[str, float]
    in_all: bool
    """Whether this is a spike: every replica that has trained this window sends this event."""
    action: str
    """``left out``; ``trained``; ``window undone``, to train its batches again; ``window dropped``, with its batches;
    ``restored`` from the global parameters, after the last outer step; ``differs``, for a lasting difference from its
    peers; or ``none`` if the run only reports."""
    checkpoint: int | None = None
    """If the window is trained: the step of the last checkpoint before the statistics rose. That checkpoint is kept
    until the loss is back to normal."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BatchesCleared(Event):
    """A replica has trained the batches on which an outlier was found, and was not an outlier on them."""

    replica: int
    shard: int
    cause: str = "hosts"
    """The probable cause of the earlier outlier. ``data`` if this replica's statistics were close to the outlier's.
    Otherwise ``hosts``, which counts as a strike against the outlier's hosts, or ``unknown`` if an ordinary spike could
    explain the outlier."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BatchesSkipped(Event):
    """Batches of a data shard were skipped: they count as read, but have no effect on the model's weights."""

    replica: int
    shard: int
    first_batch: int
    """Number of the shard's batches before the skipped ones; 0 without fault tolerance, where batches are not
    counted."""
    batches: int
    """Number of skipped batches per rank."""
    reason: str
    """``outlier`` if the shard has made an outlier twice in a row, ``spike``, or ``monarch.skip_data``."""
    places: list[str]
    """For each source of ``local_text``, the files and positions between which rank 0 has read the skipped batches."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpikePersisted(Event):
    """Shards were skipped for ``steps`` steps in a row, so the run saves and fails. Each replica sends this."""

    replica: int
    steps: int
    shards: list[int]


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaState(Event):
    """Hashes of one rank's state, which show in what replicas differ (``monarch.compare_replicas``)."""

    replica: int
    rank: int
    outer_step: int
    step: int
    healed: bool
    """True when the state before this outer step came from a peer."""
    global_parameters: str
    outer_optimizer: str
    optimizer: str
    """Adam's moments and step counts as they entered the outer step."""
    lr: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicasDiffer(Event):
    """Replicas have different states after an outer step."""

    outer_step: int
    rank: int
    right: list[int]
    """Replicas that continue; the others heal from them. Empty if that cannot be decided, and the run fails."""
    wrong: list[int]
    what: str = ""
    """``history``, ``step``, ``outer settings`` or ``global parameters``; empty in older files."""
