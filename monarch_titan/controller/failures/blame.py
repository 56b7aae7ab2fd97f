"""The decision about a failure of a replica or spare: who is to blame, and what the replica does next.

``decide`` is a pure function, whose branches are the rows of "Who is to blame" in docs/reference/failures.md.
``controller.failures.history`` gathers its arguments, and ``controller.run_outcome`` decides about the run as a whole.

If half of the hosts are bad, or the same ranks of half of the replicas, none stands out.
"""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.controller.failures.incidents import (
    HOST_SETS,
    FailureBlame,
    FailureIncident,
    RepeatedFailure,
    host_sets,
)
from monarch_titan.runtime.timeouts import SHORTEST_REPEAT_SECONDS

HOST_LEAD = 4
"""Failures that a host must have beyond those that chance explains, unless ``respawns`` is higher."""


@dataclass(frozen=True, kw_only=True, slots=True)
class FailureContext:
    """The run at the moment of a failure. Peers are the other replicas."""

    policy: RecoveryPolicy
    advice: Action | None
    """The answer of ``policy.next``. None if the owner is not wanted any more, or can never get hosts."""
    has_own_limit: bool = False
    """Whether the user has set ``max_failures``, or has a policy that goes on beyond it."""
    failures: int = 1
    """The owner's consecutive failures, with this one."""
    counted: int = 0
    """The earlier of them that count towards ``max_failures``."""
    has_hosts: bool = True
    has_last_copy: bool = False
    """Whether no peer has a state, and the owner could make a newer checkpoint of its copy in host memory."""
    peers_may_load: bool = False
    """Whether the owner lacks hosts while enough peers have theirs, and may still be loading their checkpoint."""

    is_cluster: bool = False
    num_replicas: int = 0
    """Those that have hosts, also if they have never failed."""
    is_single: bool = False
    """Whether the run has one replica."""
    resumes: bool = False
    has_trained: bool = False
    is_stopping: bool = False
    is_ending: bool = False
    """Whether it is stopping, or a peer waits at the end."""
    is_failing: bool = False

    peers_with_state: frozenset[str] = frozenset()
    has_healthy_peer: bool = False
    """Whether one of those has not failed since its last progress."""
    has_advanced: bool = False
    """Whether the run has got further since the first of the owner's consecutive failures."""

    @property
    def peers_train(self) -> bool:
        return self.has_healthy_peer and self.has_advanced


@dataclass(frozen=True, kw_only=True, slots=True)
class FailureDecision:
    action: Action
    blame: FailureBlame
    repeat: RepeatedFailure | None
    suspects: frozenset[str]
    """The hosts to exclude."""
    may_be_chance: bool
    """Whether a passing fault would look the same: no peer has trained meanwhile, or all failures are at one place."""
    counts: bool
    """Whether the failure counts towards ``max_failures``. ``controller.wait_limits`` limits the others."""
    doubts_copy: bool
    """Whether the owner's state may have caused the failure."""
    saves_only: bool
    """Whether the replica restarts only to turn its copy into a checkpoint."""
    awaits_peer: bool
    """Whether the replica stays away until a peer has taken over its shard, and has tried the batch on good hosts."""
    may_return: bool
    """Whether the run may return to a checkpoint, should no replica have a state now."""


def decide(failure: FailureIncident, earlier: Sequence[FailureIncident], run: FailureContext) -> FailureDecision:
    """Decide about a failure, given the earlier ones of all replicas and spares in their order."""
    failures = [*earlier, failure]
    in_a_row = [each for each in failures if each.owner == failure.owner][-run.failures :]
    counts = not _is_excused(failure, in_a_row, run)
    is_outage = not counts and _stops_all(failure, failures, run)
    repeat = None if is_outage else _repeat(failure, failures, run)
    action = _advice(in_a_row, run, repeat, counts=counts)
    bad_hosts: frozenset[str] = frozenset()
    if is_outage:
        blame = FailureBlame.OUTAGE  # the file server is down
    elif repeat is not None and _stays(repeat, run, action):
        blame = repeat.blame  # a callback has raised at step 1,000 for an hour, or a document has made a kernel fail
    elif bad_hosts := _hosts_that_fail_most(failure, failures, run):
        blame = FailureBlame.HOST  # a GPU crashes once a day, and passes its check
    else:
        blame = FailureBlame.UNKNOWN  # a single crash, a lost host, or a repeat that may still pass

    ends_run = blame.ends_run or run.is_failing
    # A stop would wait for the step that fails, and by then the copy before that step would be in doubt.
    stops_at_failure = run.is_stopping and repeat is not None and repeat.blame is FailureBlame.CODE
    saves_only = run.has_last_copy and (ends_run or stops_at_failure)
    if saves_only:
        action = Action.RESPAWN
    elif ends_run:
        action = Action.GIVE_UP
    else:
        action = _with_hosts(action, failure, failures, run, blame, repeat)
    moves = action is Action.REALLOCATE and run.has_hosts and failure.fault is not StateFault.BAD_HOST
    is_innocent = blame is FailureBlame.OUTAGE and (failure.kind is FailureKind.OUTAGE or not failure.had_begun)
    has_one_place = repeat is not None and in_a_row[0] in repeat.failures
    return FailureDecision(
        action=action,
        blame=blame,
        repeat=repeat,
        suspects=(bad_hosts or _usual_suspects(failure, in_a_row[-run.policy.respawns :])) if moves else frozenset(),
        may_be_chance=not bad_hosts and (has_one_place or not run.has_healthy_peer),
        counts=counts,
        doubts_copy=not (is_innocent or saves_only),
        saves_only=saves_only,
        awaits_peer=repeat is not None and _needs_peer(repeat) and action is not Action.GIVE_UP,
        may_return=not ends_run and _may_return(failure, failures, run, repeat, counts=counts),
    )


# Who is to blame -----------------------------------------------------------------------------------------------------


def _stops_all(failure: FailureIncident, failures: list[FailureIncident], run: FailureContext) -> bool:
    if failure.kind is FailureKind.OUTAGE:
        return not run.peers_train
    if run.has_healthy_peer or not failure.had_worked:
        return False
    alike = _failed_restarts(failure, failures)
    return host_sets(alike) > 1 if run.is_cluster else len(alike) > 1


def _repeat(failure: FailureIncident, failures: list[FailureIncident], run: FailureContext) -> RepeatedFailure | None:
    """Return the failures at this one's step or batch, if it is not the first there."""
    longest = run.policy.max_outage_seconds
    at_batch = [each for each in failures if each.has_batch_of(failure) and not each.batch_passed]
    at_batch = [each for each in at_batch if each.may_be_users or each.kind is FailureKind.OUTAGE]
    if failure in at_batch and len({each.owner for each in at_batch}) > 1:
        return RepeatedFailure(FailureBlame.DATA, at_batch, longest)  # it has followed the shard to a peer
    at_step = [each for each in failures if each.step == failure.step and not each.step_passed]
    at_step = [each for each in at_step if each.step is not None and each.may_be_users and not each.had_worked]
    owners = [each.owner for each in at_step]
    # Each replica's first failure is no repeat: the power may have failed for all at once.
    if failure in at_step and owners.count(failure.owner) > 1 and run.peers_with_state.issubset(owners):
        return RepeatedFailure(FailureBlame.CODE, at_step, longest)
    return (
        RepeatedFailure(FailureBlame.DATA, at_batch, longest)
        if run.peers_with_state and failure in at_batch[1:]
        else None
    )


def _stays(repeat: RepeatedFailure, run: FailureContext, action: Action) -> bool:
    """Return whether the time is up, and neither other hosts nor a peer have got past the place."""
    is_at_users_limit = action is run.advice is Action.GIVE_UP and not run.peers_with_state
    if is_at_users_limit and repeat.blame is FailureBlame.CODE:
        return True  # the user's own limit ends the run, which should still save its copy and name the step
    if _may_be_gpus(repeat, run) or _needs_second_try(repeat, run):
        return False
    if repeat.blame is FailureBlame.DATA:
        stops_before_peer = run.is_stopping and bool(run.peers_with_state) and len(repeat.tries) == 1
        return repeat.is_due and host_sets(repeat.failures) > 1 and not (_needs_peer(repeat) or stops_before_peer)
    peers_repeat = all(repeat.tries[peer] > 1 for peer in run.peers_with_state)
    return repeat.is_due and peers_repeat and (repeat.has_tried_other_hosts or not run.is_cluster)


def _may_be_gpus(repeat: RepeatedFailure, run: FailureContext) -> bool:
    """Return whether the last GPU has reported a fault of its own, and further hosts are worth the wait.

    A replica fails with ECC errors, waits two hours in the queue, and gets a second bad host. Its hour is over, and
    other hosts have failed too, but nothing has shown that any of them works.
    """
    first = repeat.failures[0]
    last = repeat.failures[-1]
    is_cleared = repeat.clears_hosts or len(repeat.tries) > 1
    has_outlasted = last.time > first.time + run.policy.max_outage_seconds
    return run.is_cluster and last.kind is FailureKind.GPU_FAULT and not (is_cleared or has_outlasted)


def _needs_second_try(repeat: RepeatedFailure, run: FailureContext) -> bool:
    """Return whether the first step on new hosts has failed only once, with an error that may pass.

    A replica fails on a bad host, waits two hours in the queue, and has one error of NCCL on the next. Its hour is
    over, but nothing was tried in it.
    """
    is_new_job = repeat.failures[0].age < SHORTEST_REPEAT_SECONDS
    kind = repeat.failures[-1].kind
    is_unclear = not kind.always_counts and kind is not FailureKind.GPU_FAULT
    return (
        run.is_cluster and repeat.blame is FailureBlame.CODE and repeat.has_just_moved and is_unclear and not is_new_job
    )


def _needs_peer(repeat: RepeatedFailure) -> bool:
    """Return whether a peer must try the batch: as the first of each attempt, it does not tell if the hosts work."""
    is_untried = len(repeat.tries) == 1 and not any(each.awaited_peer for each in repeat.failures)
    return repeat.blame is FailureBlame.DATA and repeat.is_due and is_untried


def _hosts_that_fail_most(
    failure: FailureIncident, failures: list[FailureIncident], run: FailureContext
) -> frozenset[str]:
    """Return the failure's suspects that are far ahead of all other hosts. Each batch counts once."""
    if not run.is_cluster or failure.step is None or failure.kind.is_external:
        return frozenset()
    places: defaultdict[str, set[object]] = defaultdict(set)
    positions: dict[str, int] = {}
    for each in failures:
        if each.has_blamed_host:  # the counts start anew, or each further bad host would need twice its failures
            places.clear()
        elif each.step is not None and not each.kind.is_external:
            for host in each.suspects:
                places[host].add((each.shard, each.batches.start) if each.batches else each.step)
                positions[host] = each.hosts.index(host)
    others = {host: len(each) for host, each in places.items() if host not in failure.suspects}
    worst = max(others.values(), default=0)
    of_all = _median(list(others.values()), run.num_replicas * len(failure.hosts) - len(failure.suspects))

    def limit(suspect: str) -> int:
        # A flaky on_log hits the first host of each replica, so those must be compared with each other.
        alike = [count for host, count in others.items() if positions[host] == positions[suspect]]
        usual = max(of_all, _median(alike, run.num_replicas - 1))
        return _explained_by_chance(worst, usual) + max(HOST_LEAD, run.policy.respawns)

    return frozenset(host for host in failure.suspects if len(places[host]) >= limit(host))


def _median(counts: list[int], hosts: int) -> int:
    """Return the median of the failures of some hosts. ``counts`` lacks those that have none."""
    return statistics.median_high(counts + [0] * (hosts - len(counts)) or [0])


def _explained_by_chance(worst: int, usual: int) -> int:
    """Return the failures that a healthy host may have, given those of the worst and of a usual other host.

    The gaps between equal hosts grow with their counts, so they would reach any fixed lead. Hence twice the worst. But
    two bad hosts would then hide each other, so a host that is far above the usual one must only be the worst.
    """
    return min(2 * worst, max(worst, 3 * usual + 2))


def _usual_suspects(failure: FailureIncident, recent: list[FailureIncident]) -> frozenset[str]:
    """Return the host whose ranks have failed most often, or all hosts if no rank is known."""
    known = (each for each in recent if each.rank is not None)
    counts = Counter(host for each in known for host in each.suspects if host in failure.hosts)
    return frozenset([host for host, _ in counts.most_common(1)] or failure.hosts)


def _failed_restarts(failure: FailureIncident, failures: list[FailureIncident]) -> list[FailureIncident]:
    return [each for each in failures if each.progress == failure.progress and each.had_worked]


# What happens next ---------------------------------------------------------------------------------------------------


def _is_excused(failure: FailureIncident, in_a_row: list[FailureIncident], run: FailureContext) -> bool:
    """Return whether waiting or other hosts may help, so that a failure does not count towards ``max_failures``."""
    if failure.kind is FailureKind.NO_HOSTS and run.peers_may_load:
        return True  # a run resumes while one of its hosts is in repair
    if not run.has_trained or run.is_ending or failure.kind.always_counts:
        return False  # a wrong path in a new job, or a KeyError
    if failure.kind.is_external:
        return True
    if failure.had_worked and not run.has_healthy_peer:
        return run.is_cluster or not failure.kind.is_of_gpu  # no start works, as when a licence server is away
    has_outlasted = failure.time - in_a_row[0].time > run.policy.max_outage_seconds
    if not run.is_cluster or (has_outlasted and host_sets(in_a_row) >= HOST_SETS):
        return False  # there are no other hosts, or they have not helped
    return run.peers_train or failure.kind is FailureKind.GPU_FAULT


def _may_pass(failures: list[FailureIncident], run: FailureContext, repeat: RepeatedFailure | None) -> bool:
    """Return whether some failures have their hour left. At one a minute, the default limits would be reached first."""
    has_time = failures[-1].time < failures[0].time + min(failures[0].patience, run.policy.max_outage_seconds)
    is_open = repeat is not None and (not repeat.is_due or _needs_peer(repeat) or _needs_second_try(repeat, run))
    return (has_time or is_open) and not (run.has_own_limit or run.is_ending)


def _advice(
    in_a_row: list[FailureIncident], run: FailureContext, repeat: RepeatedFailure | None, *, counts: bool
) -> Action:
    """Return the policy's action, unless it gives up for failures that do not count, or that may still pass."""
    policy = run.policy
    if run.advice is not Action.GIVE_UP or run.failures < policy.max_failures:
        return run.advice or Action.GIVE_UP
    if not counts or run.counted + 1 < policy.max_failures or _may_pass(in_a_row, run, repeat):
        return Action.RESPAWN if run.failures % policy.respawns else Action.REALLOCATE
    return Action.GIVE_UP


def _with_hosts(
    action: Action,
    failure: FailureIncident,
    failures: list[FailureIncident],
    run: FailureContext,
    blame: FailureBlame,
    repeat: RepeatedFailure | None,
) -> Action:
    """Return the action with a change of hosts if one is needed, and without one that cannot help."""
    if action is Action.GIVE_UP or not run.has_hosts:
        return action
    if blame is FailureBlame.HOST or failure.fault is StateFault.BAD_HOST:
        return Action.REALLOCATE
    if run.is_cluster and repeat is not None and repeat.is_due_next and not repeat.has_tried_other_hosts:
        return Action.REALLOCATE  # each try replays for 40 minutes, so the fourth would come late
    if action is Action.REALLOCATE and failure.kind is FailureKind.OUTAGE and run.is_stopping:
        return Action.GIVE_UP  # a run that is to stop must not queue for hosts
    if blame is FailureBlame.OUTAGE and not failure.kind.is_of_gpu:
        may_be_hosts = run.is_cluster and failure.kind is not FailureKind.OUTAGE
        stays = not may_be_hosts or host_sets(_failed_restarts(failure, failures)) >= HOST_SETS
    elif failure.kind is FailureKind.IMPORT and not run.has_healthy_peer:
        # A package is missing in the environment. Only in a job that has run before may one host lack its mount.
        alike = [each for each in failures if each.kind is FailureKind.IMPORT and each.progress == failure.progress]
        stays = not (run.has_trained or run.resumes) or host_sets(alike) > 1
    else:  # with NO_HOSTS, it is a peer that lacks hosts
        stays = failure.kind is FailureKind.NO_HOSTS or (repeat is not None and repeat.clears_hosts)
    return Action.RESPAWN if stays else action


def _may_return(
    failure: FailureIncident,
    failures: list[FailureIncident],
    run: FailureContext,
    repeat: RepeatedFailure | None,
    *,
    counts: bool,
) -> bool:
    if run.is_stopping:  # it must not queue for hosts, and a checkpoint gives it nothing new to save
        return run.has_hosts and (run.is_single or run.failures == 1)
    if run.is_single or failure.fault is StateFault.DIVERGED:  # all replicas have got a NaN, and would again
        return run.is_single
    recent = [each for each in failures if each.progress == failure.progress]
    since_return = (each for each in recent if each.returns == failure.returns)
    if not counts or any(
        each.kind is FailureKind.NO_HOSTS or each.fault is StateFault.COPY_LOST for each in since_return
    ):
        return True
    may_be_outside = failure.had_worked and (run.is_cluster or failure.kind is FailureKind.OUTAGE)
    if not (run.has_trained or (run.resumes and (failure.step is not None or may_be_outside))):
        return False  # a new job with a bug, or a resumed one whose changed code cannot start
    # A memory leak strikes at another step each time, and each replay resets the count of failures.
    counted = [each for each in recent if each.counted]
    if len({each.returns for each in counted}) <= run.policy.respawns or _may_pass(counted, run, repeat):
        return True
    # In a run's first minute, a burst of unrelated crashes would outlast its age.
    deadline = counted[0].time + min(SHORTEST_REPEAT_SECONDS, run.policy.max_outage_seconds)
    return failure.time < deadline and not run.has_own_limit
