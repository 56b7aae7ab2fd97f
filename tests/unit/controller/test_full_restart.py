"""What the controller does when few replicas are left, or none has a state."""

import asyncio

import pytest

from monarch_titan.control.contracts import PeerGone, RestartCheckpoint
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.events import ReplicaFailed, Restarted, RunEnding
from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation, StateFault
from monarch_titan.control.recovery_sources import OwnCopy, PeerCopy
from monarch_titan.control.trainer_reports import CopyKept, QuorumFormed, ShardOpened, TrainerFinished
from tests.support.controller import RESPAWN, SavedSteps, fail, needs_copy, own_copy, policy, settle, train

HERE = CopyLocation(writer="a", stores=())
MAJORITY = {"replicas_needed": lambda replicas: replicas // 2 + 1}
TWO = {"num_replicas": 2, **MAJORITY}


def copy(replica, step):
    """Train to a step in windows of 20, and keep a copy of it."""
    replica.commit(step // 20)
    replica.step(step)
    replica.report(CopyKept, 0, step=step, location=HERE, outer_step=step // 20)


async def fail_all(run, **fields):
    for replica in sorted({each.launch.replica for each in run.replicas}):
        run[replica].fail(**fields)
        await settle()


def sources(run, replicas=3):
    launches = (run[replica].launch for replica in range(replicas))
    return [
        "heals" if each.sources.heals else "copy" if needs_copy(each) else each.sources.load_step for each in launches
    ]


@pytest.mark.parametrize(
    ("copies", "saved", "expected", "step", "stopped"),
    [
        ((45, 43, 39), 20, ["copy", "copy", "heals"], 45, [0, 1]),
        ((45, 21, 21), 40, ["copy", "heals", "heals"], 45, [1, 2]),  # already after the first failure
        ((21, 35, 21), 40, [40, 40, "heals"], 40, [0, 1]),
    ],
)
def test_all_restart_from_the_newest_state_whichever_failed_last(copies, saved, expected, step, stopped):
    async def scenario(run):
        for replica, copied in enumerate(copies):
            copy(run[replica], copied)
        await fail_all(run)

    checkpoints = SavedSteps(saved, replicas=(0, 1))
    run = train(scenario, checkpoints=checkpoints)
    assert run.reason is None and sources(run) == expected
    assert [(each.step, each.stopped) for each in run.events(Restarted)] == [(step, stopped)]
    assert len(run.events(ReplicaFailed)) == 3, "a replica that waited to heal has not failed again"
    assert checkpoints.verified == (step == saved), "a checkpoint is read only if it is needed"
    assert own_copy(run[2].launch) is None
    if step != saved:
        assert run[0].launch.sources.order == (OwnCopy(location=HERE, min_step=saved),)
        from_peer = PeerCopy(replica=0, location=HERE, restart_step=45)
        assert from_peer in run[2].launch.sources.order, "it need not wait for a quorum"
    assert run[2].launch.sources.missing == {"own copy": "not the state that the run restarted from"}


@pytest.mark.parametrize(
    ("saved", "healing", "restarts"), [(40, None, True), (20, None, False), (40, "done", False), (40, "failed", True)]
)
def test_replica_that_missed_an_outer_step_does_not_take_the_run_behind_a_checkpoint(saved, healing, restarts):
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        for replica in range(2):
            run[replica].commit(2)
        if healing:
            run[2].report(QuorumFormed, 0, has_state=True, outer_step=2 if healing == "done" else 1)
        await fail(run, 0)
        await fail(run, 1)

    run = train(scenario, checkpoints=SavedSteps(saved, replicas=(0, 1)), **MAJORITY)
    assert [each.step for each in run.events(Restarted)] == [40] * restarts
    assert not restarts or (run.reason is None and sources(run) == [40, 40, "heals"])


@pytest.mark.parametrize("owners", [(0,), (1,), (0, 1)])
def test_replica_that_heals_from_one_that_is_behind_does_not_take_the_run_behind_a_checkpoint(owners):
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        for replica in range(2):
            run[replica].commit(2)
        await fail(run, 0)
        for replica in (0, 2):  # replica 1 misses this quorum, because it saves
            run[replica].report(QuorumFormed, 0, has_state=True, outer_step=1)
        await fail(run, 1)

    run = train(scenario, checkpoints=SavedSteps(40, replicas=owners), **MAJORITY)
    assert [each.step for each in run.events(Restarted)] == [40]


def test_replica_that_has_healed_at_the_end_is_not_behind():
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(2)
        for replica in range(2):
            run[replica].commit(3)
        for outer_step in (2, 3):
            run[2].finish(outer_step)
            await settle()
        await fail(run, 0)
        await fail(run, 1)

    assert not train(scenario, checkpoints=SavedSteps(60, replicas=(0, 1)), **MAJORITY).events(Restarted)


def test_replica_that_loads_after_its_peers_have_gone_on_does_not_take_the_run_behind_their_checkpoint():
    async def scenario(run):
        for outer_step in (1, 2):
            run[0].commit(outer_step)
            run[1].commit(outer_step)
        run[2].commit(1)
        await fail(run, 0)
        await fail(run, 1)

    run = train(scenario, checkpoints=SavedSteps(40, replicas=(0, 1)), load_step=20, **MAJORITY)
    assert [each.step for each in run.events(Restarted)] == [40]


@pytest.mark.parametrize("copied", [34, 36])
def test_copy_before_the_outer_step_of_a_checkpoint_is_older_whatever_its_step(copied):
    async def scenario(run):
        copy(run[0], copied)
        await fail_all(run)

    saved = SavedSteps()
    saved.checkpoint = RestartCheckpoint(step=34, outer_step=2, replicas=(1,))
    assert sources(train(scenario, checkpoints=saved, **TWO), 2) == ["heals", 34]


def test_second_loss_of_the_same_outer_step_finds_the_checkpoint_that_the_first_did_not_have():
    saved = SavedSteps(20, replicas=(0, 1, 2))

    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        for checkpoint in (saved.checkpoint, RestartCheckpoint(step=40, outer_step=2, replicas=(0, 1))):
            for replica in (2, 0, 1):
                run[replica].report(QuorumFormed, 0, has_state=True)
            await settle()
            for replica in range(2):
                run[replica].commit(2)
            saved.checkpoint = checkpoint
            await fail(run, 0)
            await fail(run, 1)

    assert [each.step for each in train(scenario, checkpoints=saved, **MAJORITY).events(Restarted)] == [40]


def test_run_continues_if_only_the_last_replica_to_fail_has_no_copy():
    async def scenario(run):
        copy(run[0], 25)
        await fail_all(run)

    assert sources(train(scenario, **TWO), 2) == ["copy", "heals"]


def test_all_queue_again_and_continue_from_the_checkpoint_when_their_hosts_are_lost():
    async def scenario(run):
        for outer_step in range(2, 9):
            run[1].commit(outer_step)
        for _ in range(3):  # without any progress in between
            for replica in range(3):
                run[replica].hosts.gone.set_result("host n1: connection lost")
            await settle()
            await settle()

    ledger = DataLedger.restored({1: {0: {1: {20: "saved"}}}})
    run = train(scenario, checkpoints=SavedSteps(ledger=ledger))
    assert run.reason is None and sources(run) == [20] * 3 and len(run.hosts) == 12
    assert run[1].launch.positions[1][0][20] == "saved"


def test_run_that_may_not_return_to_its_checkpoint_does_not_return_to_an_older_copy_either():
    async def scenario(run):
        copy(run[0], 5)
        await fail(run, 0)
        run[1].fail("NaN", state_fault=StateFault.DIVERGED)

    run = train(scenario, checkpoints=SavedSteps(), **TWO)
    assert run.reason.endswith("left to heal from: NaN") and not run.events(Restarted)


def test_outer_steps_that_are_repeated_after_a_return_reset_the_failure_count():
    async def scenario(run):
        for replica in range(2):
            run[replica].commit(9)
        await fail_all(run)
        run[1].commit(2)
        await fail(run, 1)

    assert (
        train(scenario, checkpoints=SavedSteps(), policy=policy(max_failures=2), **TWO).actions(1).count(RESPAWN) == 2
    )


def test_error_that_all_repeat_ends_a_new_run_at_the_fifth_try():
    async def scenario(run):
        for _ in range(5):
            for replica in range(2):
                run[replica].begin(21)
                run[replica].commit(2)
            await asyncio.sleep(0.05)
            await fail_all(run)

    run = train(scenario, checkpoints=SavedSteps(), **TWO)
    assert run.reason.startswith("the code fails each time at step 41: it broke.") and len(run.events(Restarted)) == 4


@pytest.mark.parametrize("loses_host", [False, True])
def test_run_that_has_not_trained_returns_to_its_start_only_after_a_lost_host(loses_host):
    async def scenario(run):
        if loses_host:
            run[0].hosts.gone.set_result("host n1: connection lost")
            await settle()
        await fail_all(run)

    run = train(scenario, checkpoints=SavedSteps(), **TWO)
    assert len(run.events(Restarted)) == loses_host and (run.reason is None) == loses_host


def test_copy_with_another_history_is_not_restarted_from():
    async def scenario(run):
        for replica, lineage in enumerate("ab"):
            run[replica].commit(1)
            run[replica].report(CopyKept, 0, step=25 + replica, location=HERE, outer_step=1, lineage=lineage)
        await fail_all(run)

    assert sources(train(scenario, **TWO), 2) == ["heals", "copy"]


def test_copy_after_an_outer_step_is_newer_than_one_with_more_inner_steps():
    async def scenario(run):
        run[0].commit(1)
        run[0].report(CopyKept, 0, step=20, location=HERE, outer_step=1)
        run[1].report(CopyKept, 0, step=21, location=HERE, outer_step=0)
        await fail_all(run)

    assert sources(train(scenario, checkpoints=SavedSteps(20), **TWO), 2) == ["copy", "heals"]


def test_nan_in_all_replicas_ends_the_run_after_one_failure_of_each():
    async def scenario(run):
        for replica in range(2):
            copy(run[replica], 25)
        await fail_all(run, cause="NaN", state_fault=StateFault.DIVERGED)

    run = train(scenario, checkpoints=SavedSteps(), **TWO)
    assert run.reason.endswith("left to heal from: NaN") and len(run.events(ReplicaFailed)) == 2


@pytest.mark.parametrize(("replicas", "offered"), [(1, HERE), (2, None)])
def test_copy_is_tried_after_a_nan_only_without_peers(replicas, offered):
    async def scenario(run):
        copy(run[0], 25)
        run[0].fail(state_fault=StateFault.DIVERGED)

    assert own_copy(train(scenario, num_replicas=replicas, **MAJORITY)[0].launch) == offered


def test_stop_during_a_back_off_restarts_at_once_to_save_the_copy():
    async def scenario(run):
        copy(run[0], 25)
        await fail(run, 0, times=2)
        assert run[0].stopped and run.controller.end("SIGTERM")
        await settle()
        assert needs_copy(run[0].launch) and run[0].launch.attempt == 2

    train(scenario, num_replicas=1, min_replicas=1, policy=policy(backoff_seconds=600), checkpoints=SavedSteps())


def test_scaling_never_drops_the_only_state():
    async def scenario(run):
        copy(run[1], 25)
        await fail(run, 1)
        await fail(run, 0)
        await fail(run, 1)
        with pytest.raises(RequestRefused, match="are restarting"):
            run.controller.scale(1, "test")
        run.controller.end("SIGTERM")

    train(scenario, policy=policy(backoff_seconds=600), **TWO)


def test_copies_of_a_replica_that_has_left_or_was_given_up_are_freed():
    async def scenario(run):
        await fail(run, 1)
        run.controller.scale(2, "test")
        await fail(run, 2)

    assert train(scenario, policy=policy(max_failures=1), **MAJORITY).freed == [1, 2]


def test_new_attempt_knows_the_attempts_that_have_ended():
    assert train(lambda run: fail(run, 1, times=2))[1].launch.gone == {PeerGone(1, 1)}


def test_replica_that_opens_a_shard_gets_its_positions():
    async def scenario(run):
        run[0].commit(1, shard=2)
        run[1].report(ShardOpened, 0, shard=2)

    assert train(scenario)[1].positions == {2: {0: {20: "0.1.0"}}}


# Survivors


def test_quorum_needs_no_more_members_than_have_a_state():
    async def scenario(run):
        await fail(run, 1)
        run[1].form(has_state=True)
        await settle()
        await fail(run, 1, times=3)

    run = train(scenario, policy=policy(max_failures=4), **TWO)
    assert run.reason is None and [each.replicas_needed for each in run.lighthouses] == [2, 1, 2, 1]


def test_min_replicas_of_the_user_holds_until_the_run_saves_and_fails():
    async def scenario(run):
        run[0].step(13)
        await fail(run, 1)
        assert [each.replicas_needed for each in run.lighthouses] == [2] and not run[0].ends
        await fail(run, 1)
        assert run.lighthouses[-1].replicas_needed == 1 and run[0].ends

    run = train(scenario, num_replicas=2, min_replicas=2, policy=policy(max_failures=2), checkpoints=SavedSteps())
    assert run.reason.startswith("1 of 2 replicas left, monarch.min_replicas is 2")
    assert run.reason.endswith("the others have saved step 60") and len(run.events(RunEnding)) == 1


@pytest.mark.parametrize("asked", [False, True])
def test_interrupted_run_fails_unless_the_controller_has_asked_for_the_end(asked):
    async def scenario(run):
        run[0].step(13)
        if asked:
            run.controller.end("SIGTERM")
        for replica in range(2):
            run[replica].finished_ranks.add(0)
            run[replica].report(TrainerFinished, 0, step=13, outer_step=1, state="same", interrupted=True)

    reason = train(scenario, **TWO).reason
    assert reason == (None if asked else "hosts that could not reach the controller stopped the run at step 13")


@pytest.mark.parametrize("turns", range(12))
def test_replica_that_is_launched_while_the_others_are_recalled_is_recalled_too(turns):
    """The survivor has missed the saved outer step. The checkpoint is found around the next launch of its peer."""
    saved, found = SavedSteps(40, replicas=(1,)), asyncio.Event()

    async def newest_unread():
        await found.wait()
        return saved.checkpoint

    async def scenario(run):
        for replica in range(2):
            run[replica].commit(1)
        (victim := run[1]).commit(2)
        victim.may_stop.clear()
        await fail(run, 1)
        victim.may_stop.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        found.set()
        await settle()
        assert [each.step for each in run.events(Restarted)] == [40]

    saved.newest_unread = newest_unread
    assert train(scenario, checkpoints=saved, **TWO).reason is None
