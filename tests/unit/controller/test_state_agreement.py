"""The histories of replicas are compared after every outer step. ``test_fingerprint.py`` compares their states."""

from monarch_titan.control.events import ReplicaFailed, ReplicasDiffer
from tests.support.controller import fail, settle, train


def test_outer_step_of_a_replica_that_died_with_it_may_be_taken_anew_and_otherwise():
    async def scenario(run):
        died = run[1]
        died.commit(2, lineage="of one who died")
        await fail(run, 1)
        died.commit(2, lineage="its last words")
        run[0].commit(2, lineage="of the others")
        await settle()

    run = train(scenario)
    assert run.reason is None and not run.events(ReplicasDiffer)


def test_replica_that_alone_took_an_outer_step_heals_without_its_parameters_being_compared():
    async def scenario(run):
        run[0].commit(1, lineage="of 0, 1 and 2")
        for replica in (1, 2):
            run[replica].commit(1, lineage="of 1 and 2")
        await settle()
        for replica in (1, 2):
            run[replica].commit(2, lineage="of 1 and 2, twice")

    run = train(scenario)
    assert run.reason is None
    assert [(event.replica, event.cause) for event in run.events(ReplicaFailed)] == [
        (0, "its state after outer step 1 differs from that of replica 1")
    ]


def test_of_two_outer_steps_that_as_many_took_the_later_one_goes_on():
    async def scenario(run):
        run[0].commit(1, lineage="of 0, 1 and 2")
        run[1].commit(1, lineage="of 1 and 2")
        await settle()

    run = train(scenario)
    assert run.reason is None
    assert [event.replica for event in run.events(ReplicaFailed)] == [0]


def test_replica_that_has_healed_from_two_states_does_not_go_on():
    async def scenario(run):
        run[0].commit(1, ranks=(0,), lineage="of 1")
        run[1].commit(1, lineage="of 1")
        run[0].commit(1, ranks=(1,), lineage="of 2")
        run[2].commit(1, lineage="of 2")
        await settle()

    run = train(scenario, ranks=2)
    assert run.reason is None
    (difference, *_) = run.events(ReplicasDiffer)
    assert (difference.right, difference.wrong) == ([1], [0])
    assert {event.replica for event in run.events(ReplicaFailed)} == {0, 1}


def test_replica_that_is_stopped_for_its_state_at_the_end_is_not_compared_with_the_others():
    async def scenario(run):
        run[0].commit(1, lineage="of 0, 1 and 2")
        run[0].finish(state="of 0, 1 and 2")
        run[1].commit(1, lineage="of 1 and 2")
        run[1].finish()
        run[2].finish()

    run = train(scenario)
    assert run.reason is None
    assert [event.replica for event in run.events(ReplicaFailed)] == [0]


def test_replica_one_outer_step_behind_is_still_compared():
    async def scenario(run):
        for outer_step in (1, 2):
            for replica in (0, 1):
                run[replica].commit(outer_step, lineage=f"of {outer_step}")
        run[2].commit(1, lineage="other")
        await settle()

    assert [event.replica for event in train(scenario).events(ReplicaFailed)] == [2]


def test_memory_of_the_comparison_does_not_grow_with_the_run():
    async def scenario(run):
        for outer_step in range(100):
            for replica in range(3):
                run[replica].commit(outer_step, lineage=f"of {outer_step}")

    agreement = train(scenario).controller._agreement
    assert len(agreement._lineages._reports) == len(agreement._commits) == 2
