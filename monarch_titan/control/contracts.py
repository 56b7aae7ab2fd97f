"""The controller's interfaces to hosts, replicas and the lighthouse, and the messages that cross them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from monarch_titan.control.data_positions import DataLedger, Positions
from monarch_titan.control.failure_causes import FailureKind, kind_of
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.recovery_sources import RecoverySources
from monarch_titan.control.restart_policy import Action
from monarch_titan.errors import message_of, one_line
from monarch_titan.runtime.tasks import cancel

RANKS_PER_GPU = "MONARCH_TITAN_RANKS_PER_GPU"
"""Environment variable with the most ranks that use this rank's GPU memory. Only set if NCCL sees others on its GPU."""


class LaunchError(Exception):
    """No hosts can be allocated. The message is one line."""


class HostsLost(Exception):
    """Hosts were lost while processes were starting on them. The message names the hosts and the cause."""


class HostAllocation(Protocol):
    """The hosts of one replica or spare. Respawns reuse them; ``Action.REALLOCATE`` requests new ones."""

    names: Sequence[str] = ()
    """The name of each host of a cluster, in the order of the ranks."""

    async def lost(self) -> str:
        """Wait until a host is lost, and return its name and the cause. Never returns for the local host."""

    async def memory_kill(self) -> str:
        """Once a host is lost: return the message if a memory limit has killed it, and else "". May take seconds."""
        return ""

    async def near_time_limit(self) -> float:
        """Wait until new hosts are needed, and return the seconds left. Never returns for the local host."""

    async def stopping(self) -> None:
        """Wait until a host gets SIGTERM, which starts its grace time. Never returns for the local host."""

    async def release(self, *, bad: str = "", replace: bool = False) -> None:
        """Release the hosts. Safe to call twice, and for lost hosts.

        Args:
            bad: a reason to exclude the hosts with two strikes, or else all.
            replace: the owner is about to ask for hosts again, so the run keeps the healthy ones.
        """

    def hand_over(self, name: str) -> None:
        """Record that the hosts of a spare now belong to a replica."""
        return

    def note_failure(self, names: Collection[str], *, is_gpu_fault: bool) -> None:
        """Count a failure for some of the hosts. The second fault of a host's GPUs excludes it."""
        return

    def suspect(self, names: Collection[str], reason: str, *, longer_each_time: bool) -> None:
        """Exclude some of the hosts for their failures, unless a host that is bad or lost explains those."""
        return

    def readmit(self) -> None:
        """End the exclusions by the two methods above. It also works after ``release``."""
        return

    def note_wrong_numbers(self) -> bool:
        """Count a strike for silent data corruption against each host. Return whether any host now has two."""
        return False

    async def pass_check(self) -> bool:
        """Check the GPUs again while no rank runs. Returns False if a host is excluded."""
        return True


class HostLauncher(Protocol):
    """Allocates hosts."""

    async def allocate(self, name: str) -> HostAllocation:
        """Allocate hosts for ``replica1`` or ``spare0``, which may take hours in a queue. Cancelling leaves no job.

        Raises LaunchError if the allocation can never succeed.
        """


HostShortage: TypeAlias = Callable[[Callable[[], int]], Awaitable[str]]
"""In one allocation: waits until it is certain that so many replicas will never have hosts, and returns the reason."""


async def lost_already(hosts: HostAllocation) -> bool:
    """Whether any of the hosts is already known to be lost."""
    lost = asyncio.create_task(hosts.lost())
    try:
        done, _ = await asyncio.wait([lost], timeout=0)
    finally:
        await cancel(lost)
    return bool(done)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFailure:
    """The reason that a replica stopped early."""

    cause: str
    kind: FailureKind = FailureKind.UNCLEAR
    rank: int | None = None
    log: str = ""
    """Path of the log to read, relative to the dump folder."""
    last_lines: list[str] = field(default_factory=list)
    """Last lines of that log."""
    hopeless: bool = False
    """Whether a retry would fail the same way, because hosts can never be allocated."""
    state_fault: StateFault | None = None
    damaged_file: str = ""
    """The file of its checkpoint that did not match its checksum, if that is the cause."""

    @classmethod
    def of(cls, error: BaseException) -> ReplicaFailure:
        """Return the failure for an error in the controller's calls to hosts and processes."""
        if isinstance(error, LaunchError | HostsLost):
            return cls(cause=message_of(error), hopeless=isinstance(error, LaunchError))
        return cls(cause=one_line(error), kind=kind_of(error))

    @classmethod
    async def of_lost(cls, hosts: HostAllocation, cause: str) -> ReplicaFailure:
        """Return the failure for the result of ``hosts.lost()``."""
        message = await hosts.memory_kill()
        return cls(cause=message, kind=FailureKind.NO_MEMORY) if message else cls(cause=cause)


@dataclass(frozen=True, kw_only=True, slots=True)
class LaunchSettings:
    """Parameters shared by all ranks in one attempt of a replica."""

    replica: int
    attempt: int
    action: Action
    positions: Positions
    """Positions in the shards that the replica may read. The state that it heals with selects among them."""
    lighthouse_attempt: int
    sources: RecoverySources = field(default_factory=RecoverySources)
    secret: str = field(default="", repr=False)
    """Signs the requests for states between the run's hosts."""
    start: str = ""
    """The id of this start of the run, for the manifests of checkpoints."""
    gone: frozenset[PeerGone] = frozenset()
    """The last attempt of each replica that has ended. The lighthouse may still put it into this replica's quorum."""
    saves_only: bool = False
    """Whether the replica only loads its copy and saves it as a checkpoint, because its next steps would fail."""
    wanted_replicas: int = 0


@dataclass(frozen=True, slots=True)
class LighthouseRestarts:
    """The lighthouse has stopped and restarts with this attempt number."""

    attempt: int


@dataclass(frozen=True, slots=True)
class PeerGone:
    """This attempt of a peer has ended: stop waiting for it."""

    replica: int
    attempt: int


@dataclass(frozen=True, slots=True)
class DataPositions:
    """Data positions of a peer that is down and may not return."""

    positions: Positions


@dataclass(frozen=True, slots=True)
class ReplicasWanted:
    """The run has been scaled, and each further step is planned for this many replicas."""

    replicas: int


@dataclass(frozen=True, slots=True)
class JoinQuorum:
    """Asks a replica held at the end to join one more quorum. It replies afterwards, including any healing."""


@dataclass(frozen=True, slots=True)
class EndEarly:
    """Like ``SaveNow``, but the replica then finishes as if it had trained all steps."""


@dataclass(frozen=True, slots=True)
class SaveNow:
    """Asks a replica to end its window after the current inner step, take the outer step and save a checkpoint."""


@dataclass(frozen=True, slots=True)
class WindowLimit:
    """Asks a replica to end its window after ``outer_step`` early, rather than train for more than ``seconds``."""

    outer_step: int
    seconds: float


@dataclass(frozen=True, slots=True)
class ExitPermission:
    """Allows a replica held at the end to exit."""


@dataclass(frozen=True, slots=True)
class RankDied:
    """A host other than the replica's first reports that the process of a rank has exited."""

    rank: int


Order: TypeAlias = (
    RankDied
    | LighthouseRestarts
    | PeerGone
    | DataPositions
    | JoinQuorum
    | EndEarly
    | SaveNow
    | WindowLimit
    | ExitPermission
    | ReplicasWanted
)


class ReplicaHandle(Protocol):
    """A launched replica. Once it is stopped, calls return without effect."""

    async def run(self) -> ReplicaFailure | None:
        """Train, and return None once all ranks have exited on request. A spare first waits for its assignment."""

    async def assign(self, launch: LaunchSettings) -> None:
        """Assign a spare to a replica, and wait for all started ranks to confirm. Raises if one is unreachable."""

    async def tell(self, order: Order) -> None:
        """Send an order to all ranks and wait for their replies. Also works before ``run``."""

    async def stop(self) -> None:
        """End all processes of the replica, whatever state they are in."""


class LighthouseServer(Protocol):
    """A started lighthouse."""

    async def run(self) -> str | None:
        """Wait until the server dies and return the cause, or return None if it has to move to another host."""

    async def stop(self) -> None:
        """End the server's process."""


class ClusterHandle(HostLauncher, Protocol):
    """Allocates hosts and starts processes on them. Any exception counts as a failure of the thing being started."""

    async def launch(self, launch: LaunchSettings, hosts: HostAllocation) -> ReplicaHandle:
        """Start a replica's processes."""

    async def launch_spare(self, number: int, hosts: HostAllocation) -> ReplicaHandle:
        """Start a hot spare's processes."""

    def free_copies(self, replica: int) -> None:
        """Free the copies in host memory of a replica that does not restart, where its hosts outlive it."""

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> LighthouseServer:
        """Start the quorum server where replicas find it. A quorum requires ``replicas_needed`` replicas."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RestartCheckpoint:
    """A checkpoint. Step 0 stands for the initial state, which every replica can build."""

    step: int = 0
    outer_step: int = 0
    replicas: Sequence[int] = ()
    """Replicas whose checkpoint is intact."""
    heirs: tuple[int, ...] = ()
    """Those of them that load the checkpoint of another."""
    ledger: DataLedger = field(default_factory=DataLedger)
    """The data positions at that step."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointDamage:
    """A damaged file of a checkpoint."""

    reason: str
    replicas: Sequence[int]
    """Replicas whose checkpoints are known to have the same file."""


class CheckpointCatalog(Protocol):
    """The checkpoints of a run."""

    async def last_step(self) -> int:
        """Return the newest step that any replica has saved, without reading its files; 0 if there is none."""

    async def newest_unread(self) -> RestartCheckpoint:
        """Return the newest checkpoint that this start has written, by its manifests alone and without its ledger."""

    async def newest(self, replicas: Sequence[int]) -> RestartCheckpoint:
        """Return the newest checkpoint, which at least one of ``replicas`` can load. May raise RunFailed."""

    async def confirm_damage(self, replica: int, step: int, file: str) -> CheckpointDamage | None:
        """Read a file that a rank has found damaged, and rule it out. Returns None if it is intact."""
