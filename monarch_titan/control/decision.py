"""The decision about a failure of a replica or spare: who is to blame, and what happens next.

One failure says little about its origin. So blame needs a *repeat*, and a *control* that rules out the other causes:

    the code     fails at the same step, although the steps before it have trained again
    the data     fails at the same batch on other hosts, although other batches train
    an outage    makes all replicas fail in what has worked before, wherever they run
    a host       fails at different batches, although the other hosts do not

``decide`` is a pure function. ``control.failures`` gathers its arguments, and docs/reference/failures.md has its rules
for users.

The rules are the same for exceptions, crashes and hangs. The first two also apply to lost hosts, because a lack of
memory can take a whole pod. If fewer than 20 steps have trained again, the failure must return twice, and on a cluster
on two sets of hosts. A program's own mistake, such as a ``KeyError``, need return only once after a checkpoint was
loaded. In the first step after a checkpoint no step can train again, so the code is blamed at the fourth failure, on
three sets of hosts. With one replica, a step and its batch cannot be told apart.

Some causes are mistaken. The code is blamed for an outage without an I/O error that spares all steps before the one
that it has hit first, and with one replica for a host that fails only at one step. If such an outage ends just as the
only replica changes hosts, the old host stays excluded.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from monarch_titan.control.causes import Kind
from monarch_titan.control.copies import StateFault
from monarch_titan.control.recovery import Action, RecoveryPolicy

LONG_REPLAY = 20
"""Steps. After a shorter replay, an unrelated failure hits the same step too often for one repeat to prove anything."""

REPEATS = 2
"""Repeats with a control that prove a cause otherwise."""

BLIND_REPEATS = 3
"""Repeats that blame the code in the first step after a checkpoint, which leaves no step for a control."""

HOST_SETS = 3
"""Sets of hosts that must fail alike to clear the hosts without a control. Two bad ones in a row are too common."""

HOST_LEAD = 4
"""Failures by which a host must be ahead of all others, unless ``respawns`` is higher."""

NO_BATCHES = range(0)


class Blame(Enum):
    UNKNOWN = ""
    """Nothing is proven yet."""
    CODE = "code"
    DATA = "data"
    OUTAGE = "outage"
    HOST = "host"

    @property
    def ends_run(self) -> bool:
        """Whether only a person can help."""
        return self in (Blame.CODE, Blame.DATA)


@dataclass(kw_only=True, slots=True, eq=False)
class Incident:
    """A failure with its circumstances."""

    owner: str
    """The replica or spare, such as ``replica1``."""
    cause: str = ""
    """For messages only."""
    kind: Kind = Kind.UNCLEAR
    fault: StateFault | None = None
    time: float = 0.0
    hosts: tuple[str, ...] = ()
    """The owner's hosts. In a local run, the owner's own name stands for its GPUs."""
    rank: int | None = None
    suspects: frozenset[str] = frozenset()
    """The host of that rank, or all if no rank is known."""
    step: int | None = None
    """None while it starts, and in its first exchange with peers: the steps before that do not test the network."""
    shard: int = 0
    batches: range = NO_BATCHES
    """The batches of that step in the shard. Empty once they are trained, and in a run without peers."""
    trained: int = 0
    """Steps that the attempt had trained before that step."""
    had_worked: bool = False
    """Whether it failed before it had trained, and at a step that the run has passed, or with ``step`` None."""
    had_begun: bool = False
    """Whether its trainers were built, and so may have used a state."""
    progress: int = 0
    """The highest step that this start had committed."""
    returns: int = 0
    """The times that this start had returned to a checkpoint."""

    counted: bool = True
    """The result of its decision."""
    step_passed: bool = False
    """Whether any replica has got past that step since."""
    batch_passed: bool = False
    """Whether any replica has got past those batches since."""

    @property
    def may_be_users(self) -> bool:
        """Whether the code or the data can cause such a failure. A lack of memory can take a whole pod."""
        return self.kind is not Kind.OUTAGE and self.fault in (None, StateFault.DIVERGED)

    def has_batch_of(self, other: Incident) -> bool:
        overlaps = max(self.batches.start, other.batches.start) < min(self.batches.stop, other.batches.stop)
        return self.shard == other.shard and overlaps

    def is_elsewhere_than(self, other: Incident) -> bool:
        """Return whether the hosts of an earlier failure cannot have caused this one."""
        if other.rank == self.rank:
            return other.suspects.isdisjoint(self.hosts)
        return set(other.hosts).isdisjoint(self.hosts)  # the rank that fails first may be a victim of another host


@dataclass(frozen=True, kw_only=True, slots=True)
class Situation:
    """The run at the moment of a failure. Peers are the other replicas."""

    policy: RecoveryPolicy
    advice: Action
    """The answer of ``policy.next``."""
    failures: int = 1
    """The owner's consecutive failures, with this one."""
    counted: int = 0
    """The earlier of them that count towards ``max_failures``."""
    is_spare: bool = False
    may_restart: bool = True
    """False if the owner is not wanted any more or can never get hosts, and if the run is already failing."""
    has_hosts: bool = True
    has_copy: bool = False
    """Whether the owner's copy in host memory would make a newer checkpoint."""
    peers_may_load: bool = False
    """Whether the owner lacks hosts while enough peers have theirs, and may still be loading their checkpoint."""

    is_cluster: bool = False
    is_single: bool = False
    """Whether the run has one replica."""
    resumes: bool = False
    saved: int = 0
    """The step of the newest checkpoint."""
    has_trained: bool = False
    is_stopping: bool = False
    has_verdict: bool = False
    """Whether it is stopping because an earlier failure has blamed the code or the data."""
    is_finishing: bool = False
    """Whether a replica waits at the end."""

    peers_with_state: frozenset[str] = frozenset()
    has_healthy_peer: bool = False
    """Whether one of those has not failed since its last progress."""
    has_advanced: bool = False
    """Whether the run has got further since the first of the owner's consecutive failures."""

    @property
    def peers_train(self) -> bool:
        return self.has_healthy_peer and self.has_advanced


@dataclass(frozen=True, kw_only=True, slots=True)
class Decision:
    action: Action
    blame: Blame
    suspects: frozenset[str]
    """The hosts to exclude."""
    counts: bool
    """Whether the failure counts towards ``max_failures``. The others have a time limit, see ``control.patience``."""
    doubts_copy: bool
    """Whether the owner's state may have caused the failure."""
    saves_only: bool
    """Whether the replica restarts only to turn its copy into a checkpoint."""
    awaits_peer: bool
    """Whether the replica stays away until a peer has taken over its shard, and has tried the batch on good hosts."""
    may_return: bool
    """Whether the run may return to a checkpoint, should no replica have a state now."""


def decide(failure: Incident, earlier: Sequence[Incident], run: Situation) -> Decision:
    """Decide about a failure, given the earlier ones of all replicas and spares in their order."""
    failures = [*earlier, failure]
    in_a_row = [each for each in failures if each.owner == failure.owner][-run.failures :]
    excused = _is_excused(failure, in_a_row, run)
    bad_hosts: frozenset[str] = frozenset()
    if _returns_at_its_step(failure, failures, run):
        blame = Blame.CODE
    elif _follows_its_batch(failure, failures, run):
        blame = Blame.DATA
    elif excused and _stops_all(failure, failures, run):
        blame = Blame.OUTAGE
    elif bad_hosts := _hosts_that_fail_most(failure, failures, run):
        blame = Blame.HOST
    else:
        blame = Blame.UNKNOWN

    action = _action(failure, failures, run, blame, excused=excused)
    moves = action is Action.REALLOCATE and run.has_hosts and failure.fault is not StateFault.BAD_HOST
    is_innocent = blame is Blame.OUTAGE and (failure.kind is Kind.OUTAGE or not failure.had_begun)
    ends_run = blame.ends_run or run.has_verdict
    return Decision(
        action=action,
        blame=blame,
        suspects=(bad_hosts or _usual_suspects(failure, in_a_row[-run.policy.respawns :])) if moves else frozenset(),
        counts=not excused,
        doubts_copy=not (is_innocent or ends_run),
        saves_only=ends_run and action is Action.RESPAWN,
        awaits_peer=blame is Blame.UNKNOWN and action is not Action.GIVE_UP and _needs_control(failure, failures, run),
        may_return=not ends_run and _may_return(failure, earlier, run, excused=excused),
    )


# Who is to blame -----------------------------------------------------------------------------------------------------


def _returns_at_its_step(failure: Incident, failures: list[Incident], run: Situation) -> bool:
    at_step = [] if run.is_spare else _at_step_of(failure, failures)
    # Each replica's first failure proves nothing: the power or the network may have failed for all at once.
    firsts = {each.owner: each for each in reversed(at_step)}
    repeats = [each for each in at_step if each is not firsts[each.owner]]
    if not repeats or not run.peers_with_state <= {each.owner for each in repeats}:
        return False  # a peer may get past the step, and the others would heal from it
    if any(each.trained >= LONG_REPLAY for each in repeats):
        return True
    host_sets = _host_sets(at_step) if run.is_cluster else HOST_SETS
    if host_sets == 1:
        return False
    controlled = [each for each in repeats if each.trained]
    replayed = [each for each in controlled if each.returns > at_step[0].returns]
    if _most_of_one_owner(controlled) >= REPEATS or any(map(_is_plain_mistake, replayed)):
        return True
    if failure.had_worked or failure.kind is Kind.NO_MEMORY:  # another process may hold the memory for a while
        return False
    has_no_control = failure.step is not None and failure.step <= run.saved + 1
    return has_no_control and host_sets >= HOST_SETS and _most_of_one_owner(repeats) >= BLIND_REPEATS


def _follows_its_batch(failure: Incident, failures: list[Incident], run: Situation) -> bool:
    at_batch = _at_batch_of(failure, failures)
    if failure.kind is Kind.OUTAGE and at_batch:  # one file may be away for a while
        has_control = bool(failure.trained) or _host_sets(at_batch) > 1
        return has_control and run.peers_train and failure.time - at_batch[0].time > run.policy.max_outage_seconds
    at_batch = [each for each in at_batch if each.may_be_users]
    if failure not in at_batch:
        return False
    elsewhere = [each for each in at_batch if each.is_elsewhere_than(at_batch[0])]
    others_train = run.has_healthy_peer or any(each.step != failure.step for each in at_batch)
    if others_train and len(elsewhere) >= REPEATS and any(each.trained for each in elsewhere):
        return True
    return run.peers_train and _host_sets(at_batch) >= HOST_SETS


def _stops_all(failure: Incident, failures: list[Incident], run: Situation) -> bool:
    if failure.kind is Kind.OUTAGE:
        return not run.peers_train
    if run.has_healthy_peer or not _breaks_routine(failure):
        return False
    alike = _broken_routines(failure, failures)
    return _host_sets(alike) > 1 if run.is_cluster else len(alike) > 1


def _hosts_that_fail_most(failure: Incident, failures: list[Incident], run: Situation) -> frozenset[str]:
    """Return the failure's suspects that are far ahead of all other hosts. Each batch counts once."""
    if not run.is_cluster or failure.step is None or failure.kind in (Kind.OUTAGE, Kind.NO_HOSTS):
        return frozenset()
    places: defaultdict[str, set[object]] = defaultdict(set)
    for each in failures:
        if each.step is not None and each.kind not in (Kind.OUTAGE, Kind.NO_HOSTS):
            for host in each.suspects:
                places[host].add((each.shard, each.batches.start) if each.batches else each.step)
    others = max((len(each) for host, each in places.items() if host not in failure.suspects), default=0)
    limit = others + max(HOST_LEAD, run.policy.respawns)
    return frozenset(host for host in failure.suspects if len(places[host]) >= limit)


def _usual_suspects(failure: Incident, recent: list[Incident]) -> frozenset[str]:
    """Return the host whose ranks have failed most often, or all hosts if no rank is known."""
    known = (each for each in recent if each.rank is not None)
    counts = Counter(host for each in known for host in each.suspects if host in failure.hosts)
    return frozenset([host for host, _ in counts.most_common(1)] or failure.hosts)


def _at_step_of(failure: Incident, failures: list[Incident]) -> list[Incident]:
    """Return the failures that the code may have caused at the step of this one, which no replica has passed since."""
    if failure.step is None or not failure.may_be_users:
        return []
    return [each for each in failures if each.step == failure.step and each.may_be_users and not each.step_passed]


def _at_batch_of(failure: Incident, failures: list[Incident]) -> list[Incident]:
    return [each for each in failures if each.has_batch_of(failure) and not each.batch_passed]


def _most_of_one_owner(failures: list[Incident]) -> int:
    return max(Counter(each.owner for each in failures).values(), default=0)


def _is_plain_mistake(failure: Incident) -> bool:
    """Return whether the type of the error rules out an outage, so that one replay from a checkpoint is enough."""
    return failure.kind is Kind.MISTAKE and failure.fault is None


def _breaks_routine(failure: Incident) -> bool:
    """Return whether only a host or an outage explains a failure, because the same has worked before."""
    return failure.had_worked and not failure.kind.always_counts and failure.kind is not Kind.NO_HOSTS


def _broken_routines(failure: Incident, failures: list[Incident]) -> list[Incident]:
    return [each for each in failures if each.progress == failure.progress and _breaks_routine(each)]


def _host_sets(failures: Sequence[Incident]) -> int:
    """Return on how many different sets of hosts some failures have happened, up to ``HOST_SETS``."""
    different: list[Incident] = []
    for each in failures:
        if len(different) < HOST_SETS and all(each.is_elsewhere_than(before) for before in different):
            different.append(each)
    return len(different)


# What happens next ---------------------------------------------------------------------------------------------------


def _is_excused(failure: Incident, in_a_row: list[Incident], run: Situation) -> bool:
    """Return whether waiting or other hosts may help, so that a failure does not count towards ``max_failures``."""
    if failure.kind is Kind.NO_HOSTS and run.peers_may_load:
        return True
    if not run.has_trained or run.is_stopping or run.is_finishing or failure.kind.always_counts:
        return False
    if failure.kind in (Kind.OUTAGE, Kind.NO_HOSTS):
        return True
    if failure.had_worked and not run.has_healthy_peer:
        return run.is_cluster or failure.kind is Kind.UNCLEAR
    has_outlasted = failure.time - in_a_row[0].time > run.policy.max_outage_seconds
    if not run.is_cluster or (has_outlasted and _host_sets(in_a_row) >= HOST_SETS):
        return False
    return run.peers_train or failure.kind is Kind.GPU_FAULT


def _action(failure: Incident, failures: list[Incident], run: Situation, blame: Blame, *, excused: bool) -> Action:
    if blame.ends_run or run.has_verdict:
        saves_its_copy = run.has_copy and run.has_hosts and failure.fault is None and not run.peers_with_state
        return Action.RESPAWN if saves_its_copy else Action.GIVE_UP
    if not run.may_restart:
        return Action.GIVE_UP
    policy = run.policy
    action = run.advice
    counted = run.counted + (0 if excused else 1)
    if action is Action.GIVE_UP and counted < policy.max_failures <= run.failures:
        # The policy has also counted the excused failures.
        action = Action.RESPAWN if run.failures % policy.respawns else Action.REALLOCATE
    if action is Action.GIVE_UP:
        return action
    if run.has_hosts and (blame is Blame.HOST or failure.fault is StateFault.BAD_HOST):
        return Action.REALLOCATE
    if action is Action.REALLOCATE and failure.kind is Kind.OUTAGE and run.is_stopping:
        return Action.GIVE_UP  # a run that is to stop must not queue for hosts
    return action if _may_need_other_hosts(failure, failures, run, blame) else Action.RESPAWN


def _may_need_other_hosts(failure: Incident, failures: list[Incident], run: Situation, blame: Blame) -> bool:
    if failure.kind is Kind.NO_HOSTS:
        return not run.has_hosts
    if blame is not Blame.OUTAGE:
        return _host_sets(_at_step_of(failure, failures)) < HOST_SETS
    if failure.kind in (Kind.GPU_ERROR, Kind.GPU_FAULT):
        return True
    if failure.kind is Kind.OUTAGE or not run.is_cluster:
        return False
    return _host_sets(_broken_routines(failure, failures)) < HOST_SETS


def _needs_control(failure: Incident, failures: list[Incident], run: Situation) -> bool:
    """Return whether the failure at a batch has just outlasted a change of hosts.

    It is usually the first batch of each attempt by now, so the new hosts have not shown that they can train at all.
    """
    return run.peers_train and len(_at_batch_of(failure, failures)) == run.policy.respawns + REPEATS


def _may_return(failure: Incident, earlier: Sequence[Incident], run: Situation, *, excused: bool) -> bool:
    """Return whether a return to a checkpoint may get the run further.

    Training lost steps again resets the count of failures in a run of several replicas. So this limits the failures
    that have no fixed step, such as those of a memory leak.
    """
    if run.is_stopping and not run.has_hosts:
        return False  # a run that is to stop must not queue for hosts
    if run.is_single:
        return True
    if failure.fault is StateFault.DIVERGED:
        return False
    recent = [each for each in earlier if each.progress == failure.progress]
    since_return = [each for each in (*recent, failure) if each.returns == failure.returns]
    if excused or any(each.kind is Kind.NO_HOSTS or each.fault is StateFault.COPY_LOST for each in since_return):
        return True
    before_each_return = {each.returns: each for each in recent if each.returns < failure.returns}
    fruitless = len(list(itertools.takewhile(lambda each: each.counted, reversed(before_each_return.values()))))
    if run.is_stopping or failure.kind.always_counts:
        return run.has_trained and not fruitless
    may_be_outage_or_host = run.has_trained or (run.resumes and run.is_cluster)
    return may_be_outage_or_host and fruitless < run.policy.respawns
