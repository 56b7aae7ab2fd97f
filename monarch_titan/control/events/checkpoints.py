"""Events about checkpoints, their transfers and exports."""

from __future__ import annotations

from dataclasses import dataclass

from monarch_titan.control.events.base import Event, event_kind


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointSaved(Event):
    """All ranks of one replica have written that replica's checkpoint of ``step``."""

    replica: int
    step: int
    outer_step: int
    members: int
    """Number of replicas that save this step. The checkpoint is complete when each has sent this event."""
    seconds: float
    """Time from the start of the save until its last file was on disk."""
    paused_seconds: float
    """Time within ``seconds`` during which rank 0 did not train."""
    bytes: int
    """Bytes that the replica has written. Files that it shares with its peers count only for their writer."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointDamaged(Event):
    """A replica's ranks have found a damaged file in the checkpoint that they were to load, and start again."""

    replica: int
    step: int
    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DownloadStarted(Event):
    """The hosts download the files of a checkpoint that the run's folder lacks. No replica starts before that."""

    step: int
    url: str
    """The step's folder."""
    bytes: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DownloadFailed(Event):
    """A download from the bucket has failed and is retried. Only its first failure is logged."""

    url: str
    error: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointDownloaded(Event):
    """The download has ended, ``seconds`` after its ``DownloadStarted``."""

    step: int
    seconds: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadStarted(Event):
    """The upload of a checkpoint to the bucket begins, or continues after a failure."""

    step: int
    bytes: int
    """Size of the files that the bucket lacks. A file that replicas share counts once."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointUploaded(Event):
    """A checkpoint is complete in the bucket."""

    step: int
    url: str
    """The step's folder."""
    bytes: int
    seconds: float
    """Time since the last ``UploadStarted``. That event has the same ``bytes``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadFailed(Event):
    """An upload has failed and is retried while training continues. Only the first failure in a row is logged."""

    url: str
    error: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadsRecovered(Event):
    """The bucket is up to date again, ``seconds`` after an ``UploadFailed``."""

    url: str
    seconds: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadAwaited(Event):
    """The replicas have ended, and the run waits until the bucket has its last checkpoint."""

    url: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BucketNotFreed(Event):
    """``checkpoint.keep_latest_k`` frees no space in the bucket. Reported once per start of the run."""

    url: str
    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ExportRefused(Event):
    """The final model is saved in PyTorch's format, and is not exported for ``transformers``.

    The model that ``transformers`` would run from such an export differs from the trained one.
    """

    replica: int
    step: int
    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class WriteFailed(Event):
    """A write failed; training continues."""

    replica: int | None
    """Replica whose checkpoint or metrics were not written; None for ``events.jsonl``."""
    step: int
    """Step of the checkpoint; 0 for other files."""
    error: str
    again: bool = False
    """Whether the write is retried, as for the last checkpoint of a run."""
