"""The controller's decisions about copies in host memory."""

import pytest

from monarch_titan.control.data_positions import KEPT, PINNED, DataLedger
from monarch_titan.control.events import CopiesOff
from monarch_titan.control.in_memory_checkpoint_rules import RESTORES, CopyLocation, StateFault
from monarch_titan.control.trainer_reports import CopyKept
from tests.support.controller import SavedSteps, differ, fail, needs_copy, own_copy, policy, settle, train

HERE = CopyLocation(writer="a", stores=())
MIRRORED = CopyLocation(writer="a", stores=(), copies=1)
ALONE = {"num_replicas": 1, "min_replicas": 1}


def copy(replica, step, location=HERE):
    replica.step(step)
    replica.report(CopyKept, 0, step=step, location=location, outer_step=step // 20)


@pytest.mark.parametrize(("progress", "last"), [(0, (None, 20)), (1, (HERE, None))])
def test_copy_is_dropped_unless_restarts_get_past_the_failure(progress, last):
    async def scenario(run):
        for attempt in range(RESTORES + 1):
            copy(run[0], 30 + progress * attempt)
            await fail(run, 0)

    run = train(scenario, checkpoints=SavedSteps(), **ALONE)
    assert [(own_copy(each.launch), each.launch.sources.load_step) for each in run.replicas[1:]] == [
        (HERE, None)
    ] * RESTORES + [last]


@pytest.mark.parametrize("case", ["lost", "off", "new hosts"])
def test_single_replica_without_a_usable_copy_fails_the_run(case):
    async def scenario(run):
        copy(run[0], 5)
        if case == "off":
            run.controller.receive(CopiesOff(replica=0, reason="no memory"))
        run[0].fail(state_fault=StateFault.COPY_LOST if case == "lost" else None)

    run = train(scenario, policy=policy(respawns=1 if case == "new hosts" else 4), **ALONE)
    assert "no other replica is left to heal from" in run.reason


@pytest.mark.parametrize(("location", "copies"), [(HERE, []), (MIRRORED, [MIRRORED])])
def test_after_a_lost_host_the_checkpoint_is_the_fallback(location, copies):
    async def scenario(run):
        copy(run[0], 30, location)
        run[0].hosts.gone.set_result("host n1: connection lost")
        await settle()
        if needs_copy(run[0].launch):
            run[0].fail(state_fault=StateFault.COPY_LOST)
            await settle()

    launches = [each.launch for each in train(scenario, checkpoints=SavedSteps(), **ALONE).replicas[1:]]
    assert [(own_copy(each), each.sources.load_step) for each in launches] == [
        *((each, None) for each in copies),
        (None, 20),
    ]


def test_state_that_differs_from_the_peers_is_not_restored():
    async def scenario(run):
        copy(run[2], 20)
        differ(run, 1, {0: 7, 1: 7, 2: 8})
        await settle()

    launch = train(scenario)[2].launch
    assert (launch.attempt, own_copy(launch)) == (1, None)
    assert launch.sources.missing == {"own copy": "may have caused the failure"}


def test_sources_come_in_the_order_of_their_freshness():
    async def scenario(run):
        for replica in range(3):
            copy(run[replica], 5, CopyLocation(writer=str(replica), stores=()))
        await fail(run, 1)

    run = train(scenario)
    order = run[1].launch.sources.order
    assert [each.name for each in order] == ["own copy", "peer's copy", "peer's copy", "peer", "outer step"]
    assert [each.location.writer for each in order[:3]] == ["1", "2", "0"]
    assert [each.restart_step for each in order[1:3]] == [None, None], "running peers tell which state is theirs"
    assert run[1].launch.secret == run[0].launch.secret != train(scenario)[0].launch.secret
    assert run[1].launch.secret not in repr(run[1].launch)


def test_ledger_keeps_a_bounded_number_of_positions_before_recent_copies():
    ledger = DataLedger()
    for batches in range(1, 1050):
        ledger.record(0, 0, batches, f"at {batches}", reader=0)
        if batches % 100 == 0:
            ledger.pin(0)
    positions = ledger.left_by(0)[0][0]
    assert len(positions) == KEPT + PINNED and positions[898] == "at 898"
