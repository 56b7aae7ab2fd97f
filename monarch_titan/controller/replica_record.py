"""The controller's record of a replica across all its attempts.

Other modules read its fields, and change them only through the methods of ``ReplicaRecord``. Each method names an
event in the replica's life, and wakes the tasks that wait for a condition on the records.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from monarch_titan.control.contracts import HostAllocation, ReplicaFailure, ReplicaHandle
from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.in_memory_checkpoint_rules import CopyRecord
from monarch_titan.control.trainer_reports import (
    AtStep,
    CopyKept,
    OuterStepCommitted,
    QuorumFormed,
    QuorumRequested,
    SaveStarted,
    StateAdopted,
    StateServed,
    TrainerFinished,
    TrainerReport,
)
from monarch_titan.runtime.tasks import ConditionSignal


@dataclass(frozen=True, kw_only=True, slots=True)
class InitialState:
    """The saved state that a replica starts with, instead of healing."""

    step: int = 0
    """Step of the checkpoint, or 0 for the initial state. With ``from_copy``, the copy must be at least as new."""
    from_copy: bool = False
    heirs: tuple[int, ...] = ()
    """See ``CheckpointSource``."""


class LeaveReason(Enum):
    """The reason why a replica leaves its hosts after an outer step, to return on others."""

    TIME_LIMIT = auto()
    """The time limit of its hosts is near."""
    SLOW = auto()
    """It stays slow, and a spare is ready to replace it."""


@dataclass(slots=True)
class ReplicaAttempt:
    """One launch of a replica. Reports that arrive after it has ended are stale."""

    number: int = 0
    has_state: bool = False
    """Whether a peer can heal from it: true at the start of the run, and after healing."""
    origin: InitialState | None = None
    """None if it heals."""
    launched: bool = False
    """Whether its processes have been told where their state comes from."""
    has_begun: bool = False
    """Whether its trainers have been built."""
    hosts: Sequence[str] = ()
    """The names of its hosts, which outlast their loss."""
    saves_only: bool = False
    """See ``LaunchSettings``."""
    at: AtStep | None = None
    """Its last step, without the batches once they are trained."""
    at_time: float = 0.0
    first_step: int = 0
    in_exchange: bool = False
    """Whether it has requested a quorum since that step began."""
    has_committed: bool = False
    recalled: bool = False
    """Whether it has to start again, because all replicas return to a saved state."""
    forced_failure: ReplicaFailure | None = None
    """Reason for the controller to stop the attempt although it still runs."""
    leaving: LeaveReason | None = None
    """Why it is to change hosts after its next outer step; None if it stays."""
    dismissed: bool = False
    """Whether it may leave now, because the run scaled down or it changes hosts."""
    slow_windows: int = 0
    """Windows in a row in which it was slow, see ``controller.stragglers``."""
    speed: float = 1.0
    """Its speed in the last slow window, as a fraction of the usual speed."""
    expiring: bool = False
    """Whether the time limit of its hosts is so near that a checkpoint is due."""
    asking: set[int] = field(default_factory=set)
    """Ranks that wait for a quorum."""
    behind: bool = False
    """Whether it has no state yet and has requested a quorum to heal in."""
    with_state: set[int] = field(default_factory=set)
    """Ranks that left a quorum with a state that peers can heal from."""
    addresses: dict[int, str] = field(default_factory=dict)
    """Rank -> address of its state server."""
    saving: set[int] = field(default_factory=set)
    """Steps of the checkpoints that it is writing in the background, and must finish before it leaves."""
    finished: dict[int, TrainerFinished] = field(default_factory=dict)
    """Ranks that have trained all steps and are held."""

    @classmethod
    def starting_from(cls, origin: InitialState | None, number: int = 0) -> ReplicaAttempt:
        """Return an attempt that starts with a saved state, or heals if ``origin`` is None."""
        return cls(number=number, origin=origin, has_state=origin is not None)

    @property
    def votes(self) -> bool:
        """Whether its reports count when states are compared."""
        return self.has_state and self.forced_failure is None


@dataclass(slots=True, eq=False)
class ReplicaRecord:
    """The status of a replica across all its attempts."""

    replica_id: int
    ranks: int
    changes: ConditionSignal
    """Notified when the record changes."""
    takes_outer_steps: bool = True
    hosts: HostAllocation | None = None
    """The replica's hosts, which a respawn reuses."""
    bad_hosts: str = ""
    """The reason to exclude these hosts before its next attempt, if there is one."""
    doubts_hosts: bool = False
    """Whether its last failure calls for a check of the GPUs."""
    queued: bool = False
    """Whether it is queued for hosts. The run does not wait for a queued replica."""
    replica: ReplicaHandle | None = None
    """The running processes, if any."""
    attempt: ReplicaAttempt = field(default_factory=ReplicaAttempt)
    copies: CopyRecord = field(default_factory=CopyRecord)
    failures: int = 0
    """Consecutive failures without progress, see ``_note_progress``."""
    excused: int = 0
    """How many of these failures do not count towards ``max_failures``."""
    run_step_at_failure: int = 0
    """The step that the run had reached at the first of these failures."""
    step: int = 0
    furthest: int = 0
    """The highest step that any attempt has reached."""
    repeated_steps: int = 0
    wanted: bool = True
    """Whether it should train. An unwanted replica that still runs leaves after its next outer step."""
    joined: bool = True
    """Whether it counts when a majority is computed. A replica that scaling adds counts once it has a state."""
    lost: bool = False
    has_been_held: bool = False
    """Whether any attempt has reached the end barrier, and so has got past the callbacks' ``on_end``."""
    probation: int = 0
    """Windows of the usual speed that it must train before it may be replaced as a straggler."""
    in_final_quorum: bool = False
    """Whether it is held at the end and currently in a quorum to help its peers."""
    outer_step: int = 0
    """The last outer step that any of its ranks has committed, loaded or healed to."""
    committed: set[int] = field(default_factory=set)
    """Ranks that have taken an outer step since it was last asked to leave."""
    handed_over: bool = False
    """Whether its work has reached its peers: all ranks are in ``committed``, and it has begun another step since.
    By then, it has also begun any checkpoint that was due."""

    @property
    def name(self) -> str:
        """Its name as the owner of hosts."""
        return f"replica{self.replica_id}"

    @property
    def has_state(self) -> bool:
        """Whether it has a state that peers can heal from, or starts with one."""
        return self.attempt.has_state and not self.lost

    @property
    def healthy(self) -> bool:
        """Whether it is neither given up nor about to be stopped, which could lead to giving it up."""
        return not self.lost and self.attempt.forced_failure is None

    @property
    def present(self) -> bool:
        """Whether it trains, or will as soon as it is up."""
        return (self.wanted and not self.lost and not self.queued) or self.replica is not None

    @property
    def wants_to_leave(self) -> bool:
        """Whether it is to leave after an outer step, for good or to return on other hosts."""
        return not self.wanted or self.attempt.leaving is not None

    @property
    def held(self) -> bool:
        """Whether all ranks have finished training and wait at the end barrier."""
        held = len(self.attempt.finished) == self.ranks and self.attempt.forced_failure is None
        return self.replica is not None and held

    @property
    def outer_steps(self) -> set[int]:
        """Outer steps at which the ranks are held; several while only some ranks have reported healing."""
        return {report.outer_step for report in self.attempt.finished.values()}

    # Hosts -----------------------------------------------------------------------------------------------------------

    def enter_queue(self) -> None:
        """Record that it waits for hosts, so that the run continues without it."""
        self.queued = True
        self.changes.notify()

    def leave_queue(self) -> None:
        """Record that it needs no hosts any more."""
        self.queued = False
        self.changes.notify()

    def receive_hosts(self, hosts: HostAllocation) -> None:
        """Record its new hosts. The caller disposes of any earlier ones."""
        self.hosts = hosts
        self.queued = False
        self.doubts_hosts = False
        self.changes.notify()

    def hand_back_hosts(self) -> HostAllocation | None:
        """Forget its hosts, and return them for the caller to release."""
        hosts = self.hosts
        self.hosts = None
        self.bad_hosts = ""
        if hosts is not None:
            self.changes.notify()
        return hosts

    def note_bad_host(self) -> None:
        """Record that a check has found the cause of its failures in a host."""
        self.excused = self.failures
        run_restarts_from_copy = self.attempt.origin is not None and self.attempt.origin.from_copy
        if not run_restarts_from_copy:
            self.copies.forget("its hosts were replaced")
        self.changes.notify()

    def note_hosts_expiring(self) -> None:
        """Record that its hosts are about to be taken away, so that a checkpoint is urgent."""
        self.attempt.expiring = True
        self.changes.notify()

    # The start and the end of an attempt -----------------------------------------------------------------------------

    def begin_launch(self) -> None:
        """Record that the source of this attempt's state is settled. Only ``recall`` can change it now."""
        self.attempt.launched = True
        self.changes.notify()

    def cancel_launch(self) -> None:
        """Undo ``begin_launch``, because no process has received the launch."""
        self.attempt.launched = False
        self.attempt.recalled = False
        self.changes.notify()

    def note_running(self, replica: ReplicaHandle) -> None:
        """Record that its processes are up."""
        self.replica = replica
        self.attempt.hosts = () if self.hosts is None else self.hosts.names
        self.changes.notify()

    def note_stopped(self) -> None:
        """Record that its processes take no more orders."""
        self.replica = None
        self.changes.notify()

    def force_failure(self, failure: ReplicaFailure) -> None:
        """Stop the attempt as failed, although it still runs."""
        self.attempt.forced_failure = failure
        self.changes.notify()

    def end_attempt(self) -> None:
        """Advance to the next attempt. An attempt that never had hosts has lost no state."""
        self.attempt = ReplicaAttempt.starting_from(
            self.attempt.origin if self.queued else None, self.attempt.number + 1
        )
        self.joined = self.joined and self.wanted
        self.changes.notify()

    def fail(self, kind: FailureKind = FailureKind.UNCLEAR, *, excused: bool = False, run_step: int = 0) -> None:
        """End the attempt, and count it as a failure."""
        if not self.failures:
            self.excused = 0
            self.run_step_at_failure = run_step
        self.failures += 1
        if excused:
            self.excused += 1
        self.doubts_hosts = kind.is_of_gpu or (self.failures > 1 and kind is not FailureKind.OUTAGE)
        self.end_attempt()

    def note_wrong_numbers(self) -> None:
        """Record that its hosts show silent data corruption."""
        self.bad_hosts = "a replica had silent data corruption there"
        self.changes.notify()

    def save_only(self) -> None:
        """Let its next attempt save its copy, and not train."""
        self.attempt.saves_only = True
        self.changes.notify()

    def give_up(self) -> None:
        """Restart it no more, unless scaling admits it again."""
        self.lost = True
        self.changes.notify()

    # Scaling, and changing hosts -------------------------------------------------------------------------------------

    def admit(self) -> None:
        """Include it in the run. A replica that was removed or given up starts without failures."""
        if self.lost or not self.wanted:
            self.wanted = True
            self.lost = False
            self.failures = 0
        self.changes.notify()

    def remove(self) -> None:
        """Exclude it from the run: after its next outer step if it runs, else at once."""
        if self.wanted:
            self.wanted = False
            self.committed = set()
            self.handed_over = False
        if self.replica is None:
            self.joined = False
            self._begin_with(None)  # even if it was never launched
        self.changes.notify()

    def leave(self, reason: LeaveReason) -> None:
        """Ask it to change hosts after its next outer step. The last reason before its dismissal counts."""
        if not self.attempt.dismissed:
            self.attempt.leaving = reason
            self.committed = set()
            self.handed_over = False
        self.changes.notify()

    def cancel_leave(self, reason: LeaveReason) -> None:
        """Let it stay, unless it is leaving for another reason."""
        if self.attempt.leaving is reason:
            self.attempt.leaving = None
        self.changes.notify()

    def dismiss(self) -> None:
        """Let it leave now, because its peers no longer need it."""
        self.attempt.dismissed = True
        self.joined = self.joined and self.wanted
        self.changes.notify()

    def depart(self) -> None:
        """End an attempt that has left without a failure."""
        self.bad_hosts = "a replica stayed slow there" if self.attempt.leaving is LeaveReason.SLOW else ""
        self.copies.forget("the replica changed hosts")
        self.end_attempt()

    # Progress --------------------------------------------------------------------------------------------------------

    def take_step(self, step: int) -> None:
        """Record an inner step. Steps are frequent, so waiting tasks are woken only if the replica wants to leave."""
        self.step = step
        self.handed_over = len(self.committed) == self.ranks
        self.attempt.has_begun = True
        if not self.takes_outer_steps:
            self._note_progress(step)
        if self.wants_to_leave:
            self.changes.notify()

    def note_at(self, report: AtStep, time: float) -> None:
        """Record the step that begins. No task waits for that."""
        attempt = self.attempt
        if attempt.at is None:
            attempt.first_step = report.step
        attempt.at = report
        attempt.at_time = time
        attempt.in_exchange = False
        attempt.has_begun = True

    def take_outer_step(self, step: int, *, contributed: bool, repeated: int = 0) -> None:
        """Record a committed outer step. ``step`` is the inner step; healing makes it jump to that of the peers.

        Args:
            repeated: ``OuterStep.repeated_steps``. A window that makes up for missed steps is progress too.
        """
        self.step = step
        if contributed and repeated > self.repeated_steps:
            self.failures = 0
        self.repeated_steps = max(self.repeated_steps, repeated)
        self.attempt.has_committed = True
        # The outer step after healing involves no training. If it counted as progress, a replica that fails in every
        # window would never be given up.
        if contributed:
            self._note_progress(step)
        self.changes.notify()

    def _note_progress(self, step: int) -> None:
        """Record an outer step that the replica contributed to, or an inner step if there are no outer steps.

        Steps repeated from the same checkpoint are not progress: the replica could fail there forever.
        """
        if step > self.furthest:
            self.furthest = step
            self.failures = 0

    def take(self, report: TrainerReport) -> None:
        """Apply a report from a rank of the current attempt."""
        attempt = self.attempt
        attempt.has_begun = True
        match report:
            case QuorumRequested():
                attempt.asking.add(report.rank)
                if report.rank == 0:  # the reports of other ranks may come after its next ``AtStep``
                    attempt.in_exchange = True
                    attempt.at = attempt.at and replace(attempt.at, batches=range(0))
                self.handed_over = len(self.committed) == self.ranks
                attempt.behind = attempt.behind or (attempt.number > 0 and not attempt.has_state)
            case QuorumFormed():
                attempt.asking.discard(report.rank)
                if report.outer_step is not None:  # it may have healed, also from a peer that is behind
                    self.outer_step = report.outer_step
                # Two replicas without a state can form a quorum. They then request another.
                if report.has_state:
                    attempt.with_state.add(report.rank)
                attempt.has_state = attempt.has_state or len(attempt.with_state) == self.ranks
            case StateServed():
                attempt.addresses[report.rank] = report.address
            case StateAdopted():
                attempt.has_state = True
                self.outer_step = report.outer_step
            case OuterStepCommitted():
                attempt.has_state = True
                self.committed.add(report.rank)
                self.outer_step = report.outer_step
            case CopyKept():
                self.copies.note_copy(report.location, report.step, report.outer_step, report.lineage)
            case SaveStarted():
                # A leaving replica does not wait for later saves. On a slow disk, one would always be running.
                is_ready_to_leave = self.wants_to_leave and self.handed_over
                if not is_ready_to_leave:
                    attempt.saving.add(report.step)
            case TrainerFinished():
                attempt.has_state = True
                attempt.finished[report.rank] = report
                self.outer_step = report.outer_step  # it may have healed while it was held
                self.has_been_held |= len(attempt.finished) == self.ranks
        self.joined = self.joined or (self.wanted and attempt.has_state)
        self.changes.notify()

    def note_peer_commit(self) -> None:
        """Record another replica's outer step. A queued replica's saved state is now out of date, so it will heal."""
        if self.queued:
            self._begin_with(None)
        self.changes.notify()

    def note_save_ended(self, step: int) -> None:
        """Record that the checkpoint of a step is written, or has failed."""
        self.attempt.saving.discard(step)
        self.changes.notify()

    def enter_final_quorum(self) -> None:
        """Record that it is held at the end, and joins a quorum to help its peers."""
        self.in_final_quorum = True
        self.changes.notify()

    def leave_final_quorum(self) -> None:
        """Record that it has returned from that quorum."""
        self.in_final_quorum = False
        self.changes.notify()

    # Speed -----------------------------------------------------------------------------------------------------------

    def note_slow_window(self, speed: float) -> None:
        """Record a window in which it trained at ``speed``, a share of the usual speed."""
        self.attempt.slow_windows += 1
        self.attempt.speed = speed
        self.changes.notify()

    def note_usual_window(self) -> None:
        """Record a window of the usual speed, which counts towards its probation."""
        self.attempt.slow_windows = 0
        self.probation = max(0, self.probation - 1)
        self.changes.notify()

    def start_probation(self, windows: int) -> None:
        """Rule out its replacement until it has trained this many windows at the usual speed."""
        self.probation = windows
        self.changes.notify()

    # The restart of all replicas -------------------------------------------------------------------------------------

    def recall(self) -> None:
        """Stop the attempt without counting a failure, because all replicas return to a saved state."""
        self.attempt.recalled = True
        self.changes.notify()

    def roll_back(self, outer_step: int, *, replay_from: int | None, loads: bool = False) -> None:
        """Record that the run returns to an outer step. Steps after ``replay_from`` count as progress again.

        A replica that ``loads`` that state has it even if it was behind, as when it stands in for a queued one.
        """
        self.outer_step = outer_step if loads else min(self.outer_step, outer_step)
        if replay_from is not None:
            self.furthest = min(self.furthest, replay_from)
        self.changes.notify()

    def restart_from(self, origin: InitialState | None) -> None:
        """Start the next launch with a saved state or, without one, let it heal."""
        self._begin_with(origin)
        self.changes.notify()

    def _begin_with(self, origin: InitialState | None) -> None:
        self.attempt.origin = origin
        self.attempt.has_state = origin is not None
