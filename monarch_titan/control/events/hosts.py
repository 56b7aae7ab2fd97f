"""Events about hosts and the scheduler's jobs."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.events.base import Event, event_kind


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsAwaited(Event):
    """A job is waiting for hosts. Logged whenever the reason changes."""

    job: str
    """Name of the replica or spare that the job was submitted for."""
    number: str
    """The scheduler's job id."""
    reason: str


@event_kind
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


@event_kind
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
    """Number of failures of each of these hosts in this start of the run."""
    paid: int = 1
    """Number of allocated hosts that each name in ``hosts`` counts as. It is 0 if the scheduler has taken the host
    back, and above 1 if several agents share the name."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OutageBegan(Event):
    """No replica can train for lack of storage or hosts. The run waits for up to ``limit_seconds``."""

    reason: str
    limit_seconds: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsIdle(Event):
    """Healthy hosts have been idle for long, and ``monarch.min_hosts_per_replica`` is not set. Logged once."""

    hosts_per_replica: int
    """The size that would train most."""
    training_hosts: int
    """The hosts that would train with it."""
    training_now: int
    healthy_hosts: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SizeChanged(Event):
    """The start ends, and the next has replicas of another size. No ``run_finished`` lies between them."""

    from_hosts: int
    hosts_per_replica: int
    training_hosts: int
    training_now: int
    healthy_hosts: int
    """These four are as in ``HostsIdle``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SizeKept(Event):
    """The replicas keep their size or return to it, because a change to the ``other`` has failed."""

    hosts_per_replica: int
    other: int
    reason: str

    def describe(self) -> str:
        cause = self.reason.partition("\n")[0]
        return f"the replicas keep {self.hosts_per_replica} hosts, since the change to {self.other} has failed: {cause}"


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobsKept(Event):
    """A start ends at its time limit, or for another size. The jobs with these ids wait ``seconds`` for the next."""

    numbers: list[str]
    seconds: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobsAwaited(Event):
    """The run has ended, and waits until the scheduler has cancelled the jobs with these ids."""

    numbers: list[str]


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class JobNotCancelled(Event):
    """The controller has given up cancelling a job, which may still hold its hosts."""

    number: str
    """The scheduler's job id."""
    reason: str

    def describe(self) -> str:
        """Return the line that a run and ``check`` print."""
        return f"job {self.number} may still hold its hosts; cancelling it failed: {self.reason}"


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ControllerCutOff(Event):
    """The controller is in contact with fewer than half of its hosts.

    Replicas keep training, and their events arrive later.
    """

    silent: int
    hosts: int
    timeout_seconds: float
    """``monarch.controller_timeout_seconds``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ControllerReconnected(Event):
    """The controller is in contact with at least half of its hosts again, after being cut off for ``seconds``."""

    seconds: float


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsLeftOut(Event):
    """These hosts are excluded from future allocations."""

    hosts: list[str]
    reason: str = "a replica failed there again and again"


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class GpusIdle(Event):
    """A host has more GPUs than ranks. Only the first such host is logged."""

    host: str
    gpus: int
    ranks: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RdmaUnusable(Event):
    """These hosts have RDMA cards that NCCL or RCCL cannot use. The hosts are still used for training."""

    hosts: list[str]
    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class FallbackUsed(Event):
    """These hosts train, but in a way that recovers more slowly or needs more memory."""

    hosts: list[str]
    subject: str
    """``fork server``, ``host memory``, ``pinned memory``, ``RDMA``, ``ROCm`` or ``bucket``."""
    reason: str
