"""Submission, retries, bad hosts and the table of hosts, with a simulated site in virtual time."""

import asyncio
import contextlib
import itertools

import pytest

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import (
    FallbackUsed,
    GpusIdle,
    HostsAwaited,
    HostsChanged,
    HostsLeftOut,
    JobNotCancelled,
    JobsAwaited,
)
from monarch_titan.launch.contracts import CommandFailed, JobEnded, NoCapacity
from monarch_titan.runtime.timeouts import (
    COPY_HOLD_SECONDS,
    EXCLUSION_SECONDS,
    MAX_RETRY_SECONDS,
    REPLACEMENT_SECONDS,
    SCHEDULER_SECONDS,
    SUSPECT_SECONDS,
)
from tests.simulators.histories.clock import VirtualTime, now
from tests.simulators.month.case import DAY, Case
from tests.simulators.month.site import AGENT_SECONDS, GPU_FAULT, SCHEDULING_SECONDS, Agent, Site


class Cluster:
    """A site whose machines have one letter each. ``errors`` are raised by the scheduler's methods, last first."""

    def __init__(self, stack, machines, *, faulty="", busy="", errors=None, hosts=1, **options):
        self.runner = stack.enter_context(asyncio.Runner(loop_factory=VirtualTime))
        self.loop = self.runner.get_loop()
        self.log = []
        self.site = Site(Case(replicas=0, hosts=hosts, surplus=len(machines), **options), self.log.append)
        self.site.machines = list(machines)
        self.site.broken = dict.fromkeys(faulty, "gpu")
        self.batch = self.site.batch
        self.batch.drained = set(busy)
        self.launcher = stack.enter_context(self.site).launcher
        self.calls = []
        for method, raised in (errors or {}).items():
            self._fail_first(method, raised)

    def _fail_first(self, method, raised):
        original = getattr(self.batch, method)

        async def failing(job, *arguments):
            self.calls.append((now(), job))
            if raised:
                raise raised.pop()
            return await original(job, *arguments)

        setattr(self.batch, method, failing)

    def run(self, call, seconds=DAY):
        return self.runner.run(asyncio.wait_for(call, seconds))

    def do(self, call, *arguments):
        self.loop.call_soon(call, *arguments)
        self.wait(10)

    def wait(self, seconds):
        self.runner.run(asyncio.sleep(seconds))

    def allocate(self, name="replica0", seconds=DAY):
        """Return the letters of the hosts, which are then in ``hosts``."""
        self.hosts = self.run(self.launcher.allocate(name), seconds)
        return "".join(host.name for host in self.hosts.members)

    def replace(self, bad="", seconds=DAY):
        self.run(self.hosts.release(bad=bad, replace=True))
        return self.allocate(seconds=seconds)

    def events(self, kind):
        return [event for event in self.log if isinstance(event, kind)]

    def states(self):
        self.wait(1)
        return {name: event.state for event in self.events(HostsChanged) for name in event.hosts}


@pytest.fixture
def make():
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **options: Cluster(stack, *arguments, **options)


def gaps(timed):
    return [later - earlier for (earlier, _), (later, _) in itertools.pairwise(timed)]


def test_temporary_refusal_is_retried_with_growing_waits_and_new_names(make):
    cluster = make("a", errors={"submit": [CommandFailed("busy")] * 20})
    assert cluster.allocate() == "a"
    waits = [round(each) for each in gaps(cluster.calls)]
    assert waits == sorted(waits) and waits[0] < waits[-1] == MAX_RETRY_SECONDS
    assert len({name for _, name in cluster.calls}) == 21
    assert [each.job for each in cluster.events(HostsAwaited) if each.reason == "busy"] == ["replica0"]


def test_fallback_of_a_host_is_logged_once_although_it_is_lent_twice(make):
    cluster = make("a")
    cluster.site.fallbacks = {"fork server": "threads"}
    assert cluster.allocate() == cluster.replace() == "a"
    (event,) = cluster.events(FallbackUsed)
    assert (event.hosts, event.subject, event.reason) == (["a"], "fork server", "threads")


@pytest.mark.parametrize(("ranks", "warnings"), [(1, [("a", 8, 1)]), (8, [])])
def test_host_with_more_gpus_than_ranks_is_logged_once(make, ranks, warnings):
    cluster = make("a", ranks=ranks)
    assert cluster.allocate() == cluster.replace() == "a"
    assert [(event.host, event.gpus, event.ranks) for event in cluster.events(GpusIdle)] == warnings


@pytest.mark.parametrize(("error", "patient"), [(NoCapacity("sold out"), False), (LaunchError("no account"), True)])
def test_lack_of_capacity_is_no_failure_and_nothing_is_for_a_run_that_has_trained(make, error, patient):
    cluster = make("a", errors={"pending_reason": [error] * 20})
    cluster.launcher.be_patient_if(lambda: patient)
    assert cluster.allocate() == "a"
    assert gaps(cluster.batch.submitted)[-1] > MAX_RETRY_SECONDS - 1 and len(cluster.batch.jobs) == 1


def test_next_controller_keeps_the_other_pod_of_a_job_that_has_lost_one(make):
    cluster = make("abc", hosts=2, scheduler="pods")
    job = cluster.run(cluster.batch.submit("replica0-old", 2, []))
    cluster.wait(SCHEDULING_SECONDS + AGENT_SECONDS - 1)
    cluster.batch.drained.add("a")
    cluster.loop.call_soon(cluster.batch.note_exit, "a")
    cluster.do(cluster.launcher.queue.adopt, job, job)
    assert sorted(cluster.allocate()) == ["b", "c"]
    assert cluster.batch.taken["b"].name == job


def test_only_node_is_faulty_and_gets_few_jobs(make):
    cluster = make("a", faulty="a")
    with pytest.raises(JobEnded, match=f"host a: {GPU_FAULT}"):
        cluster.allocate()
    assert len(cluster.batch.submitted) == 2
    cluster.launcher.be_patient_if(lambda: True)
    with pytest.raises(TimeoutError):
        cluster.allocate(seconds=3600)
    assert gaps(cluster.batch.submitted)[-1] >= MAX_RETRY_SECONDS
    assert len(cluster.events(HostsLeftOut)) == 1


def test_job_that_avoids_a_faulty_node_keeps_its_place_in_the_queue(make):
    cluster = make("ab", faulty="a", busy="b")
    cluster.loop.call_later(5.5 * REPLACEMENT_SECONDS, cluster.site.repair, "b")
    assert cluster.allocate() == "b"
    assert list(cluster.batch.jobs.values()) == [cluster.batch.submitted[1][1]]
    assert len(cluster.batch.submitted) <= 2 + 2 * 5


def test_repaired_node_is_used_again_although_a_faulty_one_comes_before_it(make):
    cluster = make("abcd", faulty="bc", busy="d")
    cluster.allocate("replica1")
    cluster.loop.call_later(3000, cluster.site.repair, "c")
    assert cluster.allocate(seconds=3200 + REPLACEMENT_SECONDS) == "c"
    assert cluster.states() == {"a": "lent", "b": "bad", "c": "lent"} and len(cluster.batch.jobs) == 2


def test_two_nodes_with_one_fault_end_the_run_if_no_other_passes(make):
    with pytest.raises(LaunchError, match=f"hosts a and b: {GPU_FAULT}"):
        make("abc", faulty="ab").allocate()


def test_suspected_node_is_preferred_to_a_faulty_one(make):
    cluster = make("ab", faulty="a")
    cluster.do(cluster.launcher.table.suspect, ["b"], "replicas failed there")
    assert cluster.allocate(seconds=200) == "b"


def test_exclusion_expires(make):
    cluster = make("ab")
    cluster.do(cluster.launcher.table.suspect, ["a"], "replicas failed there")
    assert cluster.allocate() == "b"
    cluster.wait(EXCLUSION_SECONDS)
    assert cluster.allocate("replica1", seconds=100) == "a"


@pytest.mark.parametrize("seconds", [0.5, 100, REPLACEMENT_SECONDS + 0.5, REPLACEMENT_SECONDS + 100])
def test_cancelled_allocation_leaves_no_job(make, seconds):
    cluster = make("ab", busy="ab")
    submit = cluster.batch.submit

    async def answer_late(*arguments):
        return await asyncio.sleep(1, await submit(*arguments))

    cluster.batch.submit = answer_late
    cluster.do(cluster.launcher.table.suspect, ["a"], "replicas failed there")
    with pytest.raises(TimeoutError):
        cluster.allocate(seconds=seconds)
    cluster.wait(2)
    assert cluster.batch.submitted and not cluster.batch.jobs and not cluster.launcher.table.jobs


def test_failed_cancellation_is_retried(make):
    cluster = make("a", errors={"cancel": [CommandFailed("busy")] * 3})
    cluster.allocate()
    cluster.run(cluster.hosts.release())
    assert cluster.states() == {"a": "released"} and cluster.batch.jobs
    cluster.wait(MAX_RETRY_SECONDS)
    assert not cluster.batch.jobs


def test_gpus_are_expected_once_a_host_has_had_some(make):
    cluster = make("a", scheduler="ssh")
    assert not cluster.launcher.expects_gpus
    cluster.allocate()
    assert cluster.launcher.expects_gpus


@pytest.mark.parametrize("machines", ["abc", "abcd"])
def test_job_that_lost_a_host_keeps_its_copies_for_a_while(make, machines):
    cluster = make(machines, hosts=2)
    cluster.launcher.lending.holds_copies = True
    cluster.allocate()
    (first,) = cluster.batch.jobs
    cluster.do(cluster.site.damage, "b", "dead")
    cluster.replace()
    assert (first in cluster.batch.jobs) == (machines == "abcd")
    cluster.wait(COPY_HOLD_SECONDS)
    assert first not in cluster.batch.jobs and len(cluster.batch.jobs) == 1


@pytest.mark.parametrize("scheduler", ["batch", "pods", "ssh"])
def test_extra_host_takes_the_place_of_a_lost_one_which_becomes_the_next_extra_host(make, scheduler):
    cluster = make("abcd", hosts=3, extra_hosts=1, scheduler=scheduler)
    assert cluster.allocate() == "abc"
    cluster.wait(100)
    cluster.do(cluster.site.damage, "b", "dead")
    assert cluster.replace(seconds=15) == "adc"
    cluster.wait(3600)
    assert cluster.states()["b"] == ("down" if scheduler == "ssh" else "released")
    cluster.do(cluster.site.repair, "b")
    cluster.wait(MAX_RETRY_SECONDS + 100)
    assert cluster.states() == {"a": "lent", "b": "free", "c": "lent", "d": "lent"}


def test_pod_with_a_bad_gpu_leaves_alone(make):
    cluster = make("abc", hosts=2, scheduler="pods", drains=False)
    cluster.allocate()
    cluster.do(cluster.site.damage, "a", "gpu")
    assert not cluster.run(cluster.hosts.pass_check())
    assert cluster.replace() == "cb"
    assert cluster.states()["a"] == "bad" and set(cluster.batch.taken) == {"b", "c"}
    assert [job.size for _, job in cluster.batch.submitted] == [2, 1]


def test_suspect_is_excluded_alone_until_it_is_cleared(make):
    cluster = make("abc", hosts=2, scheduler="ssh")
    cluster.allocate()
    first = cluster.hosts
    cluster.do(lambda: first.suspect(["b"], "it fails", longer_each_time=False))
    assert cluster.replace() == "ac"
    assert [event.hosts for event in cluster.events(HostsLeftOut)] == [["b"]]
    assert cluster.states()["b"] == "bad"
    cluster.do(first.readmit)
    assert cluster.states()["b"] != "bad"
    assert cluster.launcher.table.health["b"].reason == ""


def test_host_that_has_failed_its_check_is_not_cleared(make):
    cluster = make("abc", hosts=2, scheduler="ssh")
    cluster.allocate()
    cluster.do(lambda: cluster.hosts.suspect(["b"], "it fails", longer_each_time=False))
    cluster.do(cluster.site.damage, "b", "gpu")
    assert not cluster.run(cluster.hosts.pass_check())
    cluster.do(cluster.hosts.readmit)
    assert cluster.states()["b"] == "bad"


def test_strikes_expire_and_exclude_only_the_host_that_has_two(make):
    cluster = make("abc", hosts=2, scheduler="ssh")
    cluster.allocate()
    cluster.do(cluster.hosts.note_wrong_numbers)
    cluster.wait(DAY + 1)
    cluster.do(lambda: cluster.hosts.note_failure(["b"], is_gpu_fault=True))
    assert cluster.events(HostsLeftOut) == []
    cluster.do(cluster.hosts.note_wrong_numbers)
    assert cluster.replace("wrong numbers") == "ac"
    assert [cluster.launcher.table.health[name].failures for name in "abc"] == [2, 3, 0]


def test_host_whose_gpus_keep_reporting_faults_pauses_ever_longer(make):
    cluster = make("a", scheduler="ssh")
    cluster.launcher.be_patient_if(lambda: True)
    cluster.allocate()
    for pause in (0, SUSPECT_SECONDS, 2 * SUSPECT_SECONDS):
        began = cluster.loop.time()
        cluster.do(lambda: cluster.hosts.note_failure(["a"], is_gpu_fault=True))
        cluster.replace()
        assert pause < cluster.loop.time() - began < pause + 30


@pytest.mark.parametrize("seconds", [20, 55], ids=["before it connects", "in its check"])
def test_job_that_outlives_a_node_at_its_start_is_completed_by_another(make, seconds):
    cluster = make("abcd", hosts=3, extra_hosts=1)
    cluster.loop.call_later(seconds, cluster.site.damage, "b", "dead")
    assert cluster.allocate(seconds=REPLACEMENT_SECONDS + 200) == "acd"


def test_queued_job_of_the_previous_controller_may_start_its_hosts_minutes_apart(make):
    cluster = make("ab", hosts=2, busy="ab")
    job = cluster.run(cluster.batch.submit("replica0-old", 2, []))
    cluster.do(cluster.launcher.queue.adopt, job, job)
    cluster.loop.call_later(1000, Agent, cluster.site, "a", job, 0)
    cluster.loop.call_later(1200, Agent, cluster.site, "b", job, 1)
    assert cluster.allocate(seconds=1300) == "ab"


def test_joined_hosts_stay_until_the_end(make):
    cluster = make("", hosts=2, scheduler="ssh")
    for machine in "ab":
        cluster.do(Agent, cluster.site, machine, None, None)
    assert cluster.allocate() == "ab"
    cluster.do(cluster.site.damage, "a", "dead")
    cluster.loop.call_later(7200, Agent, cluster.site, "c", None, None)
    assert cluster.replace() == "cb"


def test_scheduler_that_never_answers_keeps_no_host_idle_and_no_run_from_ending(make):
    cluster = make("a")
    cluster.batch.pending_reason = cluster.batch.cancel = cluster.batch.seconds_left = lambda _: asyncio.Future()
    cluster.allocate(seconds=70)
    cluster.run(cluster.site.close(), SCHEDULER_SECONDS + 1)
    assert len(cluster.events(JobNotCancelled)) == 1


def test_end_of_a_run_cancels_all_jobs_at_once_and_repeats_a_failed_cancellation(make):
    cluster = make("abcd", errors={"cancel": [CommandFailed("busy")] * 9})
    for number in range(4):
        cluster.allocate(f"replica{number}")
    cluster.run(cluster.hosts.release())
    cluster.wait(150)  # the next attempt is minutes away
    cluster.batch.cancel = lambda job: asyncio.sleep(40, cluster.batch.jobs.pop(job))
    cluster.run(cluster.site.close(), 41)
    assert not cluster.batch.jobs


@pytest.mark.parametrize(
    ("errors", "reasons"),
    [
        ([CommandFailed("busy"), ConnectionResetError("reset")] * 3, []),
        ([TimeoutError("read timed out")] * 99, ["read timed out"]),
        ([LaunchError("forbidden")], ["forbidden"]),
    ],
)
def test_end_of_a_run_leaves_no_job_or_names_it(make, errors, reasons):
    cluster = make("a", errors={"cancel": errors})
    cluster.allocate()
    cluster.run(cluster.site.close(), 30)
    left = [(event.number, event.reason) for event in cluster.events(JobNotCancelled)]
    assert left == list(zip(cluster.batch.jobs, reasons, strict=True))


def test_wait_for_a_cancellation_is_announced_and_its_interruption_names_the_job(make):
    cluster = make("a")
    cluster.allocate()
    cluster.batch.cancel = lambda _: asyncio.Future()
    with contextlib.suppress(TimeoutError):
        cluster.run(cluster.site.close(), 20)
    *_, awaited, left = cluster.log
    assert (type(awaited), type(left)) == (JobsAwaited, JobNotCancelled)
    assert awaited.numbers == [left.number] == list(cluster.batch.jobs)
