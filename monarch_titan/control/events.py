"""The events of a run: the dataclasses behind ``events.jsonl``.

Every line of ``events.jsonl`` is one :class:`Event` as a JSON object with ``time`` (seconds since the epoch,
float) and ``event`` (the class name in snake case) followed by the fields below. Fields are only ever added,
never renamed or removed, because other tools read them. Steps count from 1, ranks and replicas from 0.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import re
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from monarch_titan.released import moved_names

if not TYPE_CHECKING:  # or it would accept any name
    __getattr__ = moved_names(__name__)

TOO_FEW_REPLICAS = "too few replicas"
"""The reason of a ``RunEnding`` that no user has asked for."""

OWN_STATE = "own state"
"""Key of ``SourceUsed.passed_over`` if a returned replica has missed its peers' outer step and heals again."""

WRONG_SUM = "the sum does not match what the members have sent"
"""The beginning of ``OuterStep.error`` if the check of the sum has failed."""

HAS_OUTLIER = "a member is an outlier"
"""The error of an ``OuterStep`` that is repeated without that member's update."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Event:
    """Base of everything written to ``events.jsonl``."""

    kinds: ClassVar[dict[str, type[Event]]] = {}

    time: float = field(default_factory=time.time)
    """Seconds since the epoch, taken where the event happened."""


def _kind(cls: type[Event]) -> type[Event]:
    """Register an event class under its name in snake case."""
    Event.kinds[re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower()] = cls
    return cls


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunStarted(Event):
    """The controller is about to launch replicas."""

    dump_folder: str
    num_replicas: int
    min_replicas: int
    ranks_per_replica: int
    steps: int
    """Target number of inner steps per replica (``training.steps``)."""
    method: str
    """``none``, ``local_sgd`` or ``diloco``."""
    sync_steps: int
    device: str
    """``cpu``, ``cuda`` or another of TorchTitan's device types; on a cluster, the scheduler."""
    versions: dict[str, str]
    """Package name -> version, for torch, torchtitan, torchft, torchmonarch and, since 0.2.0, monarch-titan."""
    spares: int = 0
    """Number of hot spares."""
    rank_tokens: int = 0
    """Tokens per step and rank; 0 in older files, and for models that take no tokens."""
    notes: list[str] = field(default_factory=list)
    """Notes on options whose effect may be surprising, one line each."""
    exportable: bool = True
    """Whether ``monarch-titan export`` can write the model for ``transformers``; true in older files."""
    run_id: str = ""
    """The same in all starts that continue each other's checkpoints; empty in older files."""
    start_id: str = ""
    """The id of this start, as in its checkpoints' manifests; empty in older files."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseStarted(Event):
    """TorchFT's quorum server listens at ``address``, on its host's loopback; ``attempt`` counts its restarts."""

    address: str
    attempt: int
    pid: int
    host: str = ""
    """Name of the cluster host that runs it; empty in a local run."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseFailed(Event):
    """The quorum server failed and restarts."""

    cause: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Resumed(Event):
    """A stopped run continues from a checkpoint, or found no intact one (``step`` is 0).

    Another one follows if the ranks find that checkpoint damaged, and the run takes the one before.
    """

    step: int
    outer_step: int
    replicas: list[int]
    """Replicas that have a part in the checkpoint. The others heal from them."""
    ignored: list[str]
    """Newer checkpoints that were skipped, with the reason, one line each."""
    notes: list[str] = field(default_factory=list)
    """Effects of options changed since the checkpoint was written, one line each."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Restarted(Event):
    """No replica had a state any more, so the run continues from the newest saved one."""

    source: str
    """``copies`` in host memory, or a ``checkpoint``, whose ``step`` is 0 if none had been written yet."""
    step: int
    outer_step: int
    replicas: list[int]
    """Replicas that load this state. The others heal from them."""
    stopped: list[int]
    """Replicas that were waiting to heal, and start again without having failed."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaStarted(Event):
    """All trainer processes of one attempt of a replica are up."""

    replica: int
    attempt: int
    """Number of restarts so far; 0 for the first launch."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int
    """Process id of the ReplicaActor, which drives the trainers."""
    spare: int | None = None
    """The hot spare that provided these processes, if any."""
    hosts: list[str] = field(default_factory=list)
    """Name of each rank's host."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaBehind(Event):
    """A restarted replica is up and waits to heal at its peers' next outer step."""

    replica: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaRejoined(Event):
    """A restarted replica has a state again and trains the rest of its peers' window."""

    replica: int
    outer_step: int
    """The last committed outer step."""
    step: int
    """Inner step after which it continues."""
    source: int | None
    """The peer that it healed from; None if it restored its own copy from host memory."""
    transport: str = ""
    """The way of rank 0's state: ``memory`` on the same host, ``tcp`` or ``rdma``. Empty in files of 0.1.0."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SourceUsed(Event):
    """A restarted or added replica has a state, from the first of its sources that could give one."""

    replica: int
    source: str
    """``own copy``, ``peer's copy``, ``peer`` (a snapshot that a peer took on request), ``outer step`` (healing in a
    quorum), ``checkpoint`` or ``initial state``."""
    step: int
    """Inner step of that state."""
    peer: int | None = None
    """The replica behind ``peer's copy`` or ``peer``."""
    transport: str = ""
    """As in ``replica_rejoined``; empty for ``checkpoint`` and ``initial state``."""
    passed_over: dict[str, str] = field(default_factory=dict)
    """Better source -> why it was not used, as in ``{"own copy": "its host was lost"}``. The best comes first."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class TransportLimited(Event):
    """A replica cannot use RDMA hardware, which ``monarch.state_transport`` asks for or its host seems to have."""

    replica: int
    reason: str
    """A whole sentence without its full stop: the cause, and the way that snapshots take instead."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointSaved(Event):
    """All ranks of a replica have written its part of a checkpoint."""

    replica: int
    step: int
    outer_step: int
    members: int
    """Number of replicas that save this step. The checkpoint is complete when each has sent this event."""
    seconds: float
    """Time from the start of the save until its last file was on disk."""
    paused_seconds: float
    """The part of ``seconds`` for which rank 0 did not train."""
    bytes: int
    """Bytes that the replica has written. Files that it shares with its peers count only for their writer."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointDamaged(Event):
    """A replica's ranks have found a damaged file in the checkpoint that they were to load, and start again."""

    replica: int
    step: int
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DownloadStarted(Event):
    """The hosts download the files of a checkpoint that the run's folder lacks. No replica starts before that."""

    step: int
    url: str
    """The step's folder."""
    bytes: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DownloadFailed(Event):
    """The first failure of a download, which is repeated."""

    url: str
    error: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointDownloaded(Event):
    """The download has ended, ``seconds`` after its ``DownloadStarted``."""

    step: int
    seconds: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadStarted(Event):
    """The upload of a checkpoint to the bucket begins, or continues after a failure."""

    step: int
    bytes: int
    """Size of the files that the bucket lacks. A file that replicas share counts once."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointUploaded(Event):
    """A checkpoint is complete in the bucket."""

    step: int
    url: str
    """The step's folder."""
    bytes: int
    seconds: float
    """Time since the last ``UploadStarted``, which also has the ``bytes``."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadFailed(Event):
    """The first failure of a series of uploads. They are repeated, and training continues."""

    url: str
    error: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadsRecovered(Event):
    """The bucket is up to date again, ``seconds`` after an ``UploadFailed``."""

    url: str
    seconds: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class UploadAwaited(Event):
    """The replicas have ended, and the run waits until the bucket has its last checkpoint."""

    url: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BucketNotFreed(Event):
    """``checkpoint.keep_latest_k`` frees no space in the bucket. A start reports this once."""

    url: str
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CopyRestored(Event):
    """A restarted replica has loaded its own copy from host memory."""

    replica: int
    step: int
    """Step of the copy. The replica trains again on the batches after it."""
    outer_step: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CopiesOff(Event):
    """A replica trains without copies in host memory until its next restart."""

    replica: int
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareStarted(Event):
    """All trainer processes of a hot spare are up and start building the model."""

    spare: int
    """Index from 0 to ``monarch.spares`` - 1. When a spare replaces a replica, a new spare reuses its index."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareReady(Event):
    """A hot spare has built its model and is ready to replace a replica."""

    spare: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareFailed(Event):
    """A hot spare failed before it was assigned to a replica."""

    spare: int
    rank: int | None
    """The rank that failed first; None when no single rank is known."""
    cause: str
    log: str
    """Path of the log to read, relative to the dump folder."""
    action: str
    """Next action: ``respawn``, or ``give up``, after which the run continues without this spare."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Step(Event):
    """One inner step, reported every ``metrics.log_freq`` steps."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens of all ranks of the replica; ``null`` in the file when it is not finite."""
    tokens: int
    """Tokens trained by all ranks of the replica since its previous ``step`` event."""
    seconds: float
    """Wall time since the previous ``step`` event of this attempt."""
    memory: float = 0.0
    """Peak memory of the first rank in that time, in GiB: GPU memory, or process memory when training on a CPU."""
    float8: dict[str, dict[str, float]] = field(default_factory=dict)
    """Path of ``[float8_comm]`` inside the replica -> ``bytes`` that the first rank sent in FP8 since the previous
    ``step`` event, their size ``plain_bytes`` in the original dtype, and the ``seconds`` it took."""
    loss_tokens: int = 0
    """Tokens in ``loss``, which are its weight in the run's loss; 0 if the trainer does not tell them."""
    grad_norm: float | None = None
    """Norm of the replica's gradients before clipping; ``null`` in the file when it is not finite."""
    lr: float | None = None
    """Learning rate of the first group of the first optimizer."""
    mfu: float | None = None
    """Model FLOPs utilization in percent, as TorchTitan estimates it. None on a CPU, and where TorchTitan has none."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Validation(Event):
    """A replica ran validation after a step (``validator.enable``)."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens that were validated; ``null`` in the file when it is not finite."""
    loss_tokens: int = 0
    """Their number with ``monarch.shard_validation``, which is the weight of ``loss`` in the run's; otherwise 0."""


@_kind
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
        """Whether the mean of the other replicas would lack a part of the data."""
        return self.is_share and bool(self.error)


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Metrics(Event):
    """Custom metrics that a trainer logged on one rank."""

    replica: int
    step: int
    values: dict[str, float]


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RowsLeftOut(Event):
    """A rank skipped unusable documents. Other ranks may report the same ones."""

    replica: int
    rows: list[int]
    """Indices of the documents, in file order."""
    more: int
    """Number of documents skipped since the previous such event but not listed in ``rows``."""
    why: list[str]
    """File, line and reason for the first few documents."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DataWarning(Event):
    """Rows are trained, but perhaps not as they are meant: a key is not used, for example. Reported once per start."""

    reason: str
    where: str
    """The file and line of one such row."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class DataEnded(Event):
    """A replica finished because all shards of the data are trained."""

    replica: int
    step: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsAwaited(Event):
    """A job is waiting for hosts. Logged whenever the reason changes."""

    job: str
    """Name of the replica or spare that the job was submitted for."""
    number: str
    """The scheduler's job id."""
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsLent(Event):
    """Hosts were allocated to a replica or spare."""

    job: str
    """Name of the replica or spare."""
    number: str
    """The scheduler's ids of their jobs, with commas between them."""
    hosts: list[str]
    devices: list[str] = field(default_factory=list)
    """GPUs of each host, such as ``8 x MI325X``; empty if they were not checked."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsChanged(Event):
    """These hosts have a new entry in the run's table of hosts. Each start begins with an empty table."""

    hosts: list[str]
    state: str
    """``checking``, ``free``, ``lent``, ``bad``, ``down``, or ``released`` to the scheduler."""
    owner: str = ""
    """The replica or spare that they are lent to, such as ``replica3``."""
    reason: str = ""
    failures: int = 0
    """Failures of each of them in this start."""
    paid: int = 1
    """How many of the run's hosts each name stands for: 0 if the scheduler has it back, more if agents share it."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OutageBegan(Event):
    """No replica can train for lack of storage or hosts. The run waits for up to ``limit_seconds``."""

    reason: str
    limit_seconds: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobsKept(Event):
    """The controller ends at its time limit. The jobs with these ids wait ``seconds`` for the next controller."""

    numbers: list[str]
    seconds: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobsAwaited(Event):
    """The run has ended, and waits until the scheduler has cancelled the jobs with these ids."""

    numbers: list[str]


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobNotCancelled(Event):
    """The controller has given up cancelling a job, which may still hold its hosts."""

    number: str
    """The scheduler's job id."""
    reason: str

    def describe(self) -> str:
        """Return the line that a run and ``check`` print."""
        return f"job {self.number} may still hold its hosts; cancelling it failed: {self.reason}"


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ControllerCutOff(Event):
    """The controller hears fewer than half of its hosts. Replicas keep training, and their events arrive later."""

    silent: int
    hosts: int
    timeout_seconds: float
    """``monarch.controller_timeout_seconds``."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ControllerReconnected(Event):
    """The controller hears at least half of its hosts again, after a cut of ``seconds``."""

    seconds: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsLeftOut(Event):
    """These hosts are excluded from future allocations."""

    hosts: list[str]
    reason: str = "a replica failed there again and again"


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RdmaUnusable(Event):
    """These hosts have RDMA cards that NCCL or RCCL cannot use. They train all the same."""

    hosts: list[str]
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class FallbackUsed(Event):
    """These hosts train, but in a way that recovers more slowly or needs more memory."""

    hosts: list[str]
    subject: str
    """``fork server``, ``pinned memory``, ``RDMA``, ``ROCm`` or ``bucket``."""
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CodeWarning(Event):
    """A user's code may train otherwise than under torchrun. Reported once per start."""

    reason: str


@_kind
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


@_kind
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
    """Shard -> batches of rank 0's part of it that the global parameters have seen now. With more than 32
    ``participants``, the file has an empty list where a line would repeat the last list of the same outer step."""
    shard: int | None = None
    """The shard read in this window: the replica's own, or that of an absent peer."""
    weight: float = 1.0
    """Share of its window's steps that the replica has trained. Masked labels lower its weight in the average further.
    Always 1 in older files."""
    steps_cut: int = 0
    """Steps that it left out at the end of the window because it is slow."""
    waiting_seconds: float = 0.0
    """Time for which rank 0 has waited for its peers to join the quorum, before ``seconds``; 0 if it has healed."""
    update_norm: float | None = None
    """Norm of the difference between the replica's parameters and the global ones, over all ranks and the outer step's
    fragment. None if it has not committed or contributed, and where gradients are averaged."""
    skipped_batches: int = 0
    """Those of all ``seen_batches`` that were skipped instead of trained."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OutlierFound(Event):
    """A replica's window has figures above their limits (``monarch.recovery.outliers``)."""

    replica: int
    step: int
    """The last step of the window."""
    shard: int
    values: dict[str, float]
    """Those of ``loss``, ``gradient_norm``, ``optimizer_norm``, ``largest_update`` and ``largest_weight``. With the
    action ``differs``, it is ``median_gradient_norm``, which may also be below its limit."""
    limits: dict[str, float]
    in_all: bool
    """Whether every replica that has trained this window sends this event: a spike."""
    action: str
    """``left out``; ``trained``; ``window undone``, to train its batches again; ``window dropped``, with its batches;
    ``restored`` from the global parameters, after the last outer step; ``differs``, for a lasting difference from its
    peers; or ``none`` if the run only reports."""
    checkpoint: int | None = None
    """If the window is trained: the last checkpoint before the rise, which is kept until the loss has returned."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BatchesCleared(Event):
    """A replica has trained an outlier's batches without becoming one."""

    replica: int
    shard: int
    cause: str = "hosts"
    """``data`` if its figures were close to the outlier's. Else ``hosts``, which is a strike against the outlier's
    hosts, or ``unknown`` if an ordinary spike could explain the outlier."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class BatchesSkipped(Event):
    """Batches of a shard count as read, although they are not in the weights."""

    replica: int
    shard: int
    first_batch: int
    """Batches of the shard before them; 0 without fault tolerance, where they are not counted."""
    batches: int
    """Their number for each rank."""
    reason: str
    """``outlier`` if the shard has made an outlier twice in a row, ``spike``, or ``monarch.skip_data``."""
    places: list[str]
    """For each source of ``local_text``, the files and positions between which rank 0 has read them."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpikePersisted(Event):
    """Shards were skipped for ``steps`` steps in a row, so the run saves and fails. Each replica sends this."""

    replica: int
    steps: int
    shards: list[int]


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaState(Event):
    """Hashes of one rank's state, to compare replicas bit for bit (``monarch.compare_replicas``)."""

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


@_kind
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


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaSlow(Event):
    """A replica keeps its peers waiting (``monarch.recovery.straggler_factor``, and see "Slow replicas")."""

    replica: int
    outer_step: int
    seconds: float
    """The replica's time for ``cause`` before this outer step. Training is scaled to the whole window."""
    others: float
    """The usual time of its peers for the same."""
    cause: str = "training"
    """``training``, ``user code`` (callbacks, loggers and validation) or ``saving``."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaReplaced(Event):
    """A replica that stays slow gives way to a spare."""

    replica: int
    speed: float
    """Its speed in the last window, as a share of that of its peers."""
    windows: int
    """Windows in a row in which it was slow."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareLeft(Event):
    """A spare that was started for a slow replica has taken its place, or is no longer needed."""

    spare: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ExportRefused(Event):
    """The final model is saved in PyTorch's format, because ``transformers`` would run another model."""

    replica: int
    step: int
    reason: str


@_kind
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


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFailed(Event):
    """A replica failed before it finished."""

    replica: int
    attempt: int
    rank: int | None
    """The rank that failed first; None when no single rank is known."""
    step: int
    """Last inner step that the replica had reported."""
    cause: str
    log: str
    """Path of the log to read, relative to the dump folder."""
    action: str
    """Next action: ``respawn``, ``reallocate`` or ``give up``."""
    last_lines: list[str] = field(default_factory=list)
    """Last lines of the log."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLost(Event):
    """A replica was given up. The run continues while ``min_replicas`` are alive."""

    replica: int
    failures: int
    cause: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLeft(Event):
    """A replica that is no longer wanted, or that moves or is replaced, was stopped. Its data position is kept."""

    replica: int
    attempt: int
    """The attempt that ended."""
    moves: bool = False
    """Whether the replica restarts on other hosts because its own are near their time limit."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Scaled(Event):
    """The target number of replicas changed."""

    from_replicas: int
    to_replicas: int
    reason: str
    """Source of the request."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFinished(Event):
    """A replica has trained all its steps and waits for its peers."""

    replica: int
    step: int
    outer_step: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class FaultInjected(Event):
    """A signal was sent on purpose (``monarch.faults``)."""

    replica: int | None
    """None for the lighthouse."""
    rank: int | None
    """None for the lighthouse and for the actor of a replica."""
    step: int
    pid: int
    signal: str
    """Its name, or ``weight damage`` with ``demo --damage``."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ObserverFailed(Event):
    """An observer raised or fell behind and receives no more events. Training continues."""

    observer: str
    error: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunEnding(Event):
    """An early end was requested: all replicas save a checkpoint and stop after their current inner step."""

    reason: str
    """Source of the request, such as a signal."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunFinished(Event):
    """The last line of every run that could still write it."""

    status: str
    """``succeeded``, ``failed`` or ``interrupted``."""
    seconds: float
    reason: str = ""


@functools.cache
def _fields(cls: type[Event]) -> dict[str, Any]:
    """Return the annotation of each field."""
    return {each.name: each.type for each in dataclasses.fields(cls)}


def to_json(event: Event) -> str:
    """Return one line of ``events.jsonl``, without the newline."""
    name = next(name for name, cls in Event.kinds.items() if cls is type(event))
    body: dict[str, Any] = {key: getattr(event, key) for key in _fields(type(event))}
    # JSON has no NaN and no infinity, which a loss can be. from_json reads both as NaN.
    body = {
        key: None if isinstance(value, float) and not math.isfinite(value) else value for key, value in body.items()
    }
    return json.dumps({"time": round(body.pop("time"), 3), "event": name, **body})


def from_json(line: str) -> Event:
    """Read back one line of ``events.jsonl``. Raises ValueError for an event this version does not know."""
    body = json.loads(line)
    cls = Event.kinds.get(name := body.pop("event"))
    if cls is None:
        raise ValueError(f"unknown event {name!r}; this version knows {', '.join(Event.kinds)}.")
    known = _fields(cls)
    body = {key: value for key, value in body.items() if key in known}
    body.update({key: math.nan for key, value in body.items() if value is None and known[key] == "float"})
    if "pids" in body:
        body["pids"] = {int(rank): pid for rank, pid in body["pids"].items()}
    return cls(**body)
