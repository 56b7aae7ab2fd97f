"""Days and weeks of failing hosts, against the real controller and launcher in virtual time."""

from dataclasses import replace

import pytest

from monarch_titan.control import events
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from tests.simulators.histories.clock import now
from tests.simulators.month.allocations import Allocations
from tests.simulators.month.case import DAY, HOUR, Case
from tests.simulators.month.faults import Fault, frequent
from tests.simulators.month.replay import Replay
from tests.simulators.month.site import later
from tests.simulators.month.storm import Storm
from tests.simulators.month.training import Training

SITES = {
    "slurm": Case(),
    "slurm without draining": Case(drains=False),
    "slurm with extra hosts": Case(drains=False, extra_hosts=1),
    "kubernetes": Case(scheduler="pods", drains=False),
    "ssh": Case(scheduler="ssh"),
}
everywhere = pytest.mark.parametrize("site", SITES.values(), ids=SITES)


def small(site, **changes):
    return replace(site, **{"replicas": 2, "hosts": 4, "surplus": 1, "days": 2} | changes)


def fault(kind, machine, start, end):
    return Fault(start * HOUR, end * HOUR, machine, kind)


def survived(case, *faults):
    run = Replay(case, faults)
    assert run.failure == "" and run.events(events.ReplicaLost) == []
    assert run.speed + sum(run.shares.values()) == pytest.approx(1)
    return run


@everywhere
@pytest.mark.parametrize(("kind", "minutes"), [("gpu", 2), ("hidden", 5)])
def test_one_bad_host_leaves_alone(site, kind, minutes):
    run = survived(small(site), fault(kind, 3, 1, 21))
    ((time, _),) = run.events(events.HostsLent)[2:]
    assert time < HOUR + 60 * minutes
    assert [event.hosts for _, event in run.events(events.HostsLeftOut)] == [["n0003"]]


@everywhere
@pytest.mark.parametrize("second", ["dead", "gpu", "hidden"])
def test_whichever_replica_has_hosts_gets_the_state(site, second):
    run = survived(small(site, surplus=0), fault("dead", 1, 1, 40), fault(second, 5, 9, 30))
    assert run.events(events.Restarted)
    assert run.avoidable < 0.03


@everywhere
def test_loss_of_all_hosts_is_waited_out(site):
    run = survived(small(site), *(fault("dead", machine, 3, 27) for machine in range(9)))
    assert run.speed > 0.46


def test_wait_for_hosts_has_a_limit():
    run = Replay(small(Case(), days=9), [fault("dead", machine, 3, 999) for machine in range(6)])
    assert "monarch.recovery.max_host_wait_seconds" in run.failure
    assert run.seconds == pytest.approx(7 * DAY + 3 * HOUR, abs=60)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
def test_outage_of_storage_costs_no_host_and_has_a_limit(replicas):
    case = small(Case(), replicas=replicas)
    run = survived(case, fault("storage", 0, 2, 7), fault("storage", 0, 10, 12))
    assert len(run.site.batch.submitted) == replicas
    assert len(run.events(events.OutageBegan)) == 2
    run = Replay(case, [fault("storage", 0, 2, 99)])
    assert "monarch.recovery.max_outage_seconds" in run.failure
    assert run.seconds == pytest.approx(8 * HOUR, abs=300)


@pytest.mark.parametrize("kind", ["mistake", "storage"])
def test_start_that_never_trains_ends_within_minutes(kind):
    run = Replay(small(Case()), [fault(kind, 0, 0, 99)])
    assert "left to heal from" in run.failure and run.seconds < 180


def test_mistake_in_all_restarts_is_outlasted_for_an_hour():
    survived(small(Case(), days=0.2), fault("mistake", 0, 2, 2.9))
    run = Replay(small(Case()), [fault("mistake", 0, 2, 99)])
    assert "KeyError" in run.failure and 3 * HOUR < run.seconds < 3 * HOUR + 300


def failing(monkeypatch, kind, applies):
    """Let each replica fail at the first step of a window, if ``applies(step, seconds since the start)``."""
    report_step = Training._report_step

    def report_and_fail(training, replica, step):
        report_step(training, replica, step)
        training._to_play = 2  # the windows up to that step are played, and not only counted
        if applies(step, now()):
            later(10, replica.strike, replica.machines[0], kind)

    monkeypatch.setattr(Training, "_report_step", report_and_fail)


def excluded_at_the_end(run):
    rows = {host: event.state for _, event in run.events(events.HostsChanged) for host in event.hosts}
    return [host for host, state in rows.items() if state == "bad"]


@pytest.mark.parametrize("replicas", [1, 2, 8])
@pytest.mark.parametrize("kind", ["mistake", "crash", "hidden", "hang"])
def test_failure_at_a_step_is_named_at_its_first_repeat_and_ends_the_run_after_an_hour(kind, replicas, monkeypatch):
    failing(monkeypatch, kind, lambda step, _: step == 741)
    run = Replay(Case(replicas=replicas, days=1), [])
    failures = run.events(events.ReplicaFailed)
    first = failures[0][0]
    named_at, named = next((time, event) for time, event in failures if event.place)
    assert (named.place, named.suspect) == ("step 741", "code") and named is failures[replicas][1]
    assert named_at + named.seconds_left == pytest.approx(first + HOUR, abs=1)
    assert "each time at step 741" in run.failure and HOUR < run.seconds - first < HOUR + (named_at - first)
    assert len(run.events(events.HostsLeftOut)) == (replicas == 1) and excluded_at_the_end(run) == []


@pytest.mark.parametrize("site", [*SITES.values(), Case(scheduler="allocation")], ids=[*SITES, "allocation"])
@pytest.mark.parametrize("surplus", [0, 4])
def test_step_that_fails_for_a_while_costs_no_run_and_no_host(site, surplus, monkeypatch):
    failures = []

    def applies(step, time):
        failures.extend([time] * (step == 521))
        return step == 521 and time < failures[0] + 3500

    failing(monkeypatch, "mistake", applies)
    run = survived(small(site, replicas=1, surplus=surplus, days=0.15))
    assert len(failures) > 8 and [event.outcome for _, event in run.events(events.RepeatEnded)] == ["trained"]
    assert excluded_at_the_end(run) == []


def test_own_policy_keeps_a_limit_beyond_the_default(monkeypatch):
    class Own(RecoveryPolicy):
        def next(self, failures, cause=""):
            return Action.GIVE_UP if failures >= 20 else Action.RESPAWN

    monkeypatch.setattr("tests.simulators.month.replay.RecoveryPolicy", Own)
    run = Replay(small(Case(), replicas=1), [fault("mistake", 0, 2, 99)])
    assert len(run.events(events.ReplicaFailed)) == 20


@pytest.mark.parametrize(("worse", "excluded"), [({}, set()), ({2: 10}, {"n0002"})], ids=["equal", "one is worse"])
def test_crash_every_3_minutes_excludes_only_a_host_that_is_worse(worse, excluded):
    case = Case(replicas=8, hosts=1, surplus=1, days=0.25, step=1.3, build=31, heal=3)
    run = survived(case, *frequent(case, seed=1, seconds=180, worse=worse))
    assert {host for _, event in run.events(events.HostsLeftOut) for host in event.hosts} == excluded


def test_host_that_returns_after_its_pause_gets_no_healthy_one_blamed():
    case = Case(replicas=2, hosts=1, surplus=0, days=2, step=1.3, build=31, heal=3)
    run = survived(case, *frequent(case, seed=1, seconds=3600, worse={0: 10}))
    assert {host for _, event in run.events(events.HostsLeftOut) for host in event.hosts} == {"n0000"}


def test_waiting_replica_comes_before_a_spare():
    run = survived(Case(days=2, surplus=16, spares=1), fault("dead", 3, 1, 48), fault("dead", 40, 2, 48))
    assert run.shares["without hosts"] * 8 * 48 < 0.5


@everywhere
def test_next_spare_gets_the_hosts_of_the_failed_replica(site):
    run = survived(small(site, surplus=9, spares=1), fault("crash", 0, 1, 1))
    first, _, _, last = (event for _, event in run.events(events.HostsLent))
    assert (last.job, set(last.number.split(","))) == ("spare0", set(first.number.split(","))) or site.extra_hosts
    assert all(time < HOUR for time, _ in run.site.batch.submitted)


@pytest.mark.parametrize("extra_hosts", [0, 1])
def test_replicas_of_a_full_cluster_move_in_turn_shortly_before_their_limit(extra_hosts):
    run = survived(small(Case(), replicas=4, limit=DAY, days=3.5, extra_hosts=extra_hosts))
    assert len(run.events(events.ReplicaLeft)) == 3 * 4
    assert run.events(events.ReplicaLeft)[0][0] > 22 * HOUR
    assert run.events(events.ReplicaFailed) == []


def test_gpu_that_breaks_during_an_outage_does_not_end_the_run():
    faults = [fault("dead", 1, 1, 99), fault("storage", 0, 2, 2.3), fault("gpu", 5, 2.2, 99)]
    assert survived(small(Case(), surplus=0, days=0.2), *faults).speed > 0.4


@pytest.mark.parametrize(("kind", "excluded"), [("storage", []), ("hidden", [["n0001"]])])
def test_spare_outlives_an_outage_and_leaves_a_bad_host(kind, excluded):
    run = survived(small(Case(), surplus=5, spares=1, days=0.1), fault(kind, 1, 1, 1.7))
    assert run.events(events.SpareReady)[-1][0] > HOUR
    assert [event.hosts for _, event in run.events(events.HostsLeftOut)] == excluded


def test_run_that_continues_during_a_repair_keeps_the_replica_while_its_peer_loads():
    case = small(SITES["ssh"], surplus=0, load_step=500, load=HOUR / 2, days=0.3)
    assert survived(case, fault("dead", 5, 0, 1)).speed > 0.8
    assert Replay(case, [fault("dead", machine, 0, 99) for machine in range(8)]).seconds < HOUR


@pytest.mark.parametrize("replicas", [1, 2])
def test_replica_that_cannot_leave_early_has_no_idle_successor_for_hours(replicas):
    run = survived(Case(replicas=replicas, min_replicas=replicas, hosts=1, limit=DAY, wait=120, days=1.1))
    assert run.paid_share > 0.93 and run.speed > 0.97


def test_stop_during_an_outage_ends_the_run_without_new_hosts():
    class Stopped(Replay):
        async def _play(self, faults):
            later(HOUR + 10, lambda: self._controller.end("stop"))
            await super()._play(faults)

    run = Stopped(small(Case(), replicas=1), [fault("storage", 0, 1, 9)])
    assert "Stale file handle" in run.failure and run.seconds < HOUR + 300
    assert run.events(events.HostsLeftOut) == []


@pytest.mark.parametrize("seed", range(10))
def test_storm_of_faults_breaks_no_rule(seed):
    assert Storm(seed).problems == []


def test_lighthouse_that_must_restart_during_an_outage_waits_for_its_end():
    run = survived(small(Case(), surplus=0, days=0.15), fault("storage", 0, 2, 2.5), fault("dead", 5, 2.05, 9))
    assert len(run.events(events.LighthouseFailed)) > 16


ALLOCATION = small(Case(scheduler="allocation"))


def test_allocation_trains_on_while_one_replica_has_hosts_and_stops_paying_for_a_dead_node():
    run = survived(ALLOCATION, fault("dead", 1, 1, 99), fault("dead", 2, 2, 99), fault("dead", 5, 3, 99))
    assert run.speed > 0.5
    rows = {host: event for _, event in run.events(events.HostsChanged) for host in event.hosts}
    assert [host for host, row in sorted(rows.items()) if not row.paid] == ["n0001", "n0002", "n0005"]


@pytest.mark.parametrize(
    ("kind", "known_after", "reason"), [("dead", 300, "out of the job"), ("gpu", 0, "wrong results")]
)
def test_allocation_that_cannot_train_ends_within_3_minutes(kind, known_after, reason):
    run = Replay(replace(ALLOCATION, replicas=1, surplus=0), [fault(kind, 2, 1, 99)])
    assert run.failure.startswith("this job has too few usable hosts, 3 of 4 (n0002: ") and reason in run.failure
    assert known_after < run.seconds - HOUR < known_after + 170


def test_allocation_whose_agents_never_connect_ends_after_10_minutes(monkeypatch):
    monkeypatch.setattr("tests.simulators.month.site.AGENT_SECONDS", DAY)
    run = Replay(ALLOCATION, [])
    assert "max_host_wait_seconds (600)" in run.failure and run.seconds < 610


def test_allocation_with_fewer_nodes_than_all_replicas_need_trains_without_failures():
    run = survived(replace(ALLOCATION, replicas=3, surplus=0, absent=frozenset([0])))
    assert run.speed > 0.65 and not run.events(events.ReplicaFailed)


def test_next_allocation_follows_a_dead_first_node_and_gets_the_repaired_one():
    run = Allocations(replace(ALLOCATION, limit=DAY), [fault("dead", 0, 6, 12)])
    assert [sorted(job.case.absent) for job in run.jobs] == [[], [0], []]
    assert run.speed > 0.98 and run.speed + sum(run.shares.values()) == pytest.approx(1)
