"""Events about steps, validations and data."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.events.base import Event, event_kind


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Step(Event):
    """One inner step, reported every ``metrics.log_freq`` steps."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens of all ranks of the replica; ``null`` in the file when it is not finite."""
    tokens: int
    """Tokens trained by all ranks of the replica since its previous ``step`` event, without ``step_padded``'s."""
    seconds: float
    """Wall time since the previous ``step`` event of this attempt."""
    memory: float = 0.0
    """Peak memory of the first rank in that time, in GiB: GPU memory, or process memory when training on a CPU."""
    float8: dict[str, dict[str, float]] = field(default_factory=dict)
    """The first rank's FP8 traffic since the previous ``step`` event, for each path of ``[float8_comm]`` inside the
    replica. Each entry has the ``bytes`` sent in FP8, their size ``plain_bytes`` in the original dtype, and the
    ``seconds`` that sending took."""
    loss_tokens: int = 0
    """Number of tokens that count in ``loss``, which is this replica's weight in the run's mean loss. 0 if the trainer
    does not report the number."""
    grad_norm: float | None = None
    """Norm of the replica's gradients before clipping; ``null`` in the file when it is not finite."""
    lr: float | None = None
    """Learning rate of the first group of the first optimizer."""
    mfu: float | None = None
    """Model FLOPs utilization in percent, as TorchTitan estimates it. None on a CPU, and where TorchTitan has none."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Validation(Event):
    """A replica ran validation after a step (``validator.enable``)."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens that were validated; ``null`` in the file when it is not finite."""
    loss_tokens: int = 0
    """With ``monarch.shard_validation``, the number of validated tokens, which is this replica's weight in the run's
    validation loss. Otherwise 0."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ValidationSkipped(Event):
    """A replica's validation has no result; training continues."""

    replica: int
    step: int
    error: str
    """Why its data could not be read. Empty if the data has no token for this replica."""
    is_share: bool = False
    """Whether no other replica reads that data (``monarch.shard_validation``)."""

    @property
    def leaves_gap(self) -> bool:
        """Whether the mean loss of the other replicas would miss some of the validation data."""
        return self.is_share and bool(self.error)


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Metrics(Event):
    """Custom metrics that a trainer logged on one rank."""

    replica: int
    step: int
    values: dict[str, float]


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RowsLeftOut(Event):
    """A rank skipped unusable documents. Other ranks may report the same ones."""

    replica: int
    rows: list[int]
    """A number for each document, which is the same in every report of it."""
    more: int
    """Number of documents skipped since the previous such event but not listed in ``rows``."""
    why: list[str]
    """File, line and reason for the first few documents."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DataWarning(Event):
    """Rows of the data are trained, but perhaps not as the user intends. Reported once per start.

    For example, the rows have a key that is not used.
    """

    reason: str
    where: str
    """The file and line of one such row."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class StepPadded(Event):
    """With data that ends: a replica's step had padding, or its number of ranks without data has changed."""

    replica: int
    step: int
    shard: int
    first_batch: int
    """Number of the shard's batches before this step; 0 without fault tolerance, where batches are not counted."""
    tokens: int
    """Tokens of padding, over all ranks. The usual padding after the last chat of a sample does not count."""
    idle_ranks: int
    """Ranks that had no data for this step."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DataLeft(Event):
    """A shard has ended with batches that do not fill a step on all ranks, and that its dataloader cannot pad."""

    replica: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DataEnded(Event):
    """A replica finished because all shards of the data have ended."""

    replica: int
    step: int
