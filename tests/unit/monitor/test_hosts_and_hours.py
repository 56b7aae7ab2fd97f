"""Each paid GPU second has one cause, and all views show the causes and the hosts."""

import io
from dataclasses import replace

import pytest
from rich.console import Console

from monarch_titan.control import events
from monarch_titan.monitor.dashboard_data import PageData
from monarch_titan.monitor.prometheus import RunMetrics
from monarch_titan.monitor.report import print_report
from monarch_titan.monitor.terminal import TerminalView, frame
from tests.support.made_events import START, STARTED, failed, fold, outer

ONE = replace(STARTED, num_replicas=1, ranks_per_replica=16, device="cuda")


def up(at, spare=None):
    return events.ReplicaStarted(time=START + at, replica=0, attempt=0, pids={}, actor_pid=1, spare=spare)


def step(at, number, seconds):
    return events.Step(time=START + at, replica=0, step=number, loss=1.0, tokens=1, seconds=seconds)


def commit(at, number, trained=100, **changes):
    return replace(outer(at, 0, number), training_seconds=trained, **{"seconds": 0} | changes)


def hosts(at, names, state, **fields):
    return events.HostsChanged(time=START + at, hosts=list(names), state=state, **fields)


def lent(at, names):
    return events.HostsLent(time=START + at, job="replica0", number="1", hosts=list(names))


def end(at):
    return events.RunFinished(time=START + at, status="interrupted", seconds=at)


def again(at, saved):
    yield replace(ONE, time=START + at)
    yield events.Resumed(time=START + at, step=saved, outer_step=saved // 20, replicas=[0], ignored=[])
    yield up(at)


def booked(*made, now=0):
    """Cause -> seconds of a whole replica."""
    seconds = fold(*made).all_hours(START + now).seconds
    return {cause.name.lower(): round(value / 16, 3) for cause, value in seconds.items() if value}


TRAINED = [ONE, up(0), commit(100, 1)]
CLUSTER = [ONE, hosts(0, "abcd", "free"), hosts(0, "ab", "lent", owner="replica0"), lent(0, "ab"), *TRAINED[1:]]
OUTAGE = events.OutageBegan(time=START + 100, reason="storage fails", limit_seconds=21600)
KEPT = events.JobsKept(time=START + 100, numbers=["7", "8"], seconds=600)


def test_local_run_is_booked_from_its_start_to_its_end():
    retry = commit(230, 2, committed=False, seconds=7)
    finished = events.ReplicaFinished(time=START + 250, replica=0, step=40, outer_step=2)
    made = [ONE, up(5), commit(120, 1, seconds=2, waiting_seconds=3), retry, commit(240, 2), finished, end(254)]
    assert booked(*made, now=999) == {"useful": 200, "starts": 19, "waiting": 10, "sync_and_saving": 25}


@pytest.mark.parametrize(("contributed", "useful"), [(True, 200), (False, 100)])
def test_copy_saves_its_part_of_a_window_that_commits(contributed, useful):
    restored = events.CopyRestored(time=START + 170, replica=0, step=28, outer_step=1)
    made = [*TRAINED, step(100, 20, 100), step(150, 30, 50), failed(155, 0), up(160), failed(162, 0), up(165), restored]
    made.append(commit(230, 2, trained=60, contributed=contributed))
    assert booked(*made) == {"useful": useful, "lost_work": 215 - useful, "starts": 15}


def test_healing_without_a_failure_counts_as_a_start():
    healed = events.Quorum(time=START + 230, replica=0, quorum_id=2, participants=2, healing=True, seconds=30)
    assert booked(*TRAINED, healed, commit(230, 2, contributed=False)) == {
        "useful": 100,
        "lost_work": 100,
        "starts": 30,
    }


def test_each_return_to_a_checkpoint_undoes_training_once():
    made = list(TRAINED)
    for at in (200, 300):
        back = events.Restarted(time=START + at, source="checkpoint", step=20, outer_step=1, replicas=[0], stopped=[])
        made += [commit(at, 2), failed(at, 0), back, up(at)]
    assert booked(*made) == {"useful": 100, "lost_work": 200}


def test_replica_without_outer_steps_counts_its_steps_without_pauses():
    saved = events.CheckpointSaved(
        time=START + 20, replica=0, step=10, outer_step=0, members=1, seconds=5, paused_seconds=2, bytes=1
    )
    finished = events.ReplicaFinished(time=START + 42, replica=0, step=35, outer_step=0)
    made = [replace(ONE, method="none"), up(1), step(15, 10, 10), saved, step(27, 20, 12), step(37, 30, 10), finished]
    assert booked(*made) == {"useful": 35, "starts": 5, "sync_and_saving": 2}


def test_hosts_count_while_they_are_paid_for():
    made = [*CLUSTER, hosts(100, "c", "bad"), hosts(120, "d", "released"), hosts(140, "c", "bad", paid=0)]
    assert booked(*made, commit(200, 2)) == {"useful": 200, "free_hosts": 110, "bad_hosts": 20}


@pytest.mark.parametrize("table", [[], [hosts(500, "a", "lent", paid=2)]], ids=["older file", "shared name"])
def test_time_in_a_queue_is_not_paid_for(table):
    assert booked(ONE, *table, lent(500, "aa"), up(500), commit(610, 1)) == {"useful": 100, "starts": 10}


def test_spare_counts_until_it_takes_over():
    spare = events.SpareStarted(time=START + 100, spare=0, pids={}, actor_pid=1)
    made = [*CLUSTER, hosts(100, "cd", "lent", owner="spare0"), spare, failed(130, 0), up(130, spare=0), commit(230, 2)]
    assert booked(*made) == {"useful": 200, "free_hosts": 100, "spares": 30, "lost_work": 30, "starts": 100}


def test_outage_counts_without_events_and_only_once():
    assert booked(*TRAINED, OUTAGE, now=400) == {"useful": 100, "outages": 300}
    assert booked(*TRAINED, OUTAGE, step(700, 21, 5), commit(800, 2)) == {"useful": 200, "outages": 600}


def test_all_starts_count_and_lose_what_they_did_not_save():
    killed = [*TRAINED, commit(200, 2), step(210, 42, 10)]
    made = [*killed, *again(1000, 20), commit(1100, 2), end(1100), *again(2000, 20), commit(2100, 2)]
    assert booked(*made) == {"useful": 200, "lost_work": 210}
    assert booked(*made, *TRAINED) == {"useful": 100}, "another run in the same folder"


@pytest.mark.parametrize(("next_start", "waited"), [(150, 50), (5000, 600)])
def test_kept_jobs_count_until_the_next_start_or_their_limit(next_start, waited):
    assert booked(*CLUSTER, KEPT, end(100), *again(next_start, 20))["starts"] == 2 * waited


def test_only_faults_outlast_a_release():
    table = fold(*CLUSTER, hosts(100, "c", "bad", reason="ECC"), hosts(100, "abcd", "released")).hosts
    assert list(map(str, table.by_name.values())) == ["c is released: it was bad: ECC"]


def test_older_files_tell_their_excluded_hosts():
    table = fold(ONE, events.HostsLeftOut(hosts=["a", "b"], reason="ECC"), lent(9, "bc")).hosts
    assert list(map(str, table.troubled())) == ["a is bad: ECC"]


def printed(show):
    console = Console(file=io.StringIO(), width=80)
    show(console)
    return console.file.getvalue()


def test_all_views_agree(tmp_path):
    plain = io.StringIO()
    view = TerminalView(Console(file=plain))
    history = PageData()
    metrics = RunMetrics()
    for event in [*CLUSTER, hosts(100, "c", "bad", reason="[/ECC]", failures=2), commit(1000, 2, 900), end(1000)]:
        for observer in (view, history, metrics):
            observer(event)
    live = printed(lambda console: console.print(frame(view.summary, now=START + 1000, height=24)))
    whole = printed(lambda console: print_report(console, view.summary, tmp_path, whole=True))
    short = printed(lambda console: print_report(console, view.summary, tmp_path))
    for text in (live, plain.getvalue(), short):
        assert text.count("GPU hours: 50.0% useful, 27.5% free hosts, 22.5% bad hosts\n") == 1
    for text in (live, plain.getvalue(), whole):
        assert "Hosts: 2 lent, 1 free, 1 bad" in text
        assert "c is bad (2 failures): [/ECC]" in text
    assert "bad hosts 22.5% 2.000" in " ".join(whole.split())
    page = history.page(tmp_path)
    assert [row[1] for row in page["hours"]["rows"]] == ["50.0%", "27.5%", "22.5%"]
    assert {row["state"]: row["names"] for row in page["hosts"]} == {"bad": ["c"], "free": ["d"], "lent": ["a", "b"]}
    samples = {(each.name, *each.labels.values()): each.value for one in metrics.families() for each in one.samples}
    assert samples["monarch_titan_useful_ratio",] == 0.5
    assert samples["monarch_titan_gpu_seconds", "bad_hosts"] == 7200
    assert samples["monarch_titan_host_state", "c", "bad", "", "[/ECC]"] == 1
