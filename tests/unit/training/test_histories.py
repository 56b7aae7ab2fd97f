"""Written histories of ``tests.simulators.histories``. Its oracle judges each by the weights.

``python -m tests.simulators.histories`` prints a history that breaks a guarantee in the form that these tests take.
"""

import pytest

from monarch_titan.control.events import (
    OuterStep,
    RepeatEnded,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaLost,
    Restarted,
    SourceUsed,
)
from monarch_titan.controller.end_barrier import EndBarrier
from monarch_titan.controller.full_restart import FullRestart
from monarch_titan.diloco.fragments import Fragment
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.rank.data_position import ShardBatches, ShardReader
from monarch_titan.rank.missed_steps import MissedSteps
from monarch_titan.rank.process_groups import QuorumPeers, member_numbers
from monarch_titan.runtime.timeouts import QUEUE_SECONDS
from monarch_titan.training.recovery.freezing import Freezing
from monarch_titan.training.user_loop.batch_checks import UsersBatches
from tests.simulators.histories.history import ALL, Fault, FaultHistory, Plant, Timing, freezing
from tests.simulators.histories.play import play

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank", "one_core")]

SHORT = {"fault_tolerance.sync_steps": 4, "training.steps": 16, "checkpoint.interval": 4}
PAIR = {"monarch.num_replicas": 2}
NO_COPIES = {"monarch.recovery.copy_interval": 0}
FRAGMENTS = {"fault_tolerance.num_fragments": 2}
DELAY = {"fault_tolerance.fragment_sync_delay": 2}
ALPHA = {"fault_tolerance.fragment_update_alpha": 0.5}
USER_CODE = {"monarch.callbacks": ["tests.simulators.histories.tally.Idle"]}


def holds(history):
    """Assert that all faults strike and that no guarantee breaks. Return the result."""
    result = play(history)
    assert result.broken == {}, "\n".join(result.trace)
    assert len(result.struck) == len(history.faults)
    return result


def short(*faults, options=(), **timing):
    return FaultHistory(options=SHORT | dict(options), faults=list(faults), timing=Timing(**{"start": 3.0} | timing))


def counted(result):
    return [event for event in result.of(OuterStep) if event.committed][-1].seen_batches


# Histories that have broken a guarantee -------------------------------------------------------------------------------

FOUND = {
    "stop while a replica restarts": FaultHistory(
        options={"training.steps": 44}, faults=[Fault("kill", 22, of=1), Fault("stop", 23)]
    ),
    "stop while a peer reads the shard of a replica": FaultHistory(
        options={"training.steps": 104},
        faults=[Fault("cut_link", 22, of=1, seconds=60), Fault("stop", 84, of=0)],
        timing=Timing(step=0.5),
    ),
    "a save within the window of a replica whose shard a peer reads": FaultHistory(
        options={"training.steps": 104},
        faults=[
            Fault("cut_link", 22, of=1, seconds=60),
            Fault("stop", 84, of=0),
            Fault("kill_controller", 90, seconds=6),
            Fault("kill_lighthouse", 91, seconds=6),
        ],
        timing=Timing(step=0.5),
    ),
    "kill in the save of a stop": FaultHistory(
        options={"training.steps": 44}, faults=[Fault("stop", 23), Fault("kill", 23, "disk", of=1)]
    ),
    "kill and stop after a freeze": FaultHistory(
        options=SHORT | NO_COPIES | freezing(3), faults=[Fault("kill", 6, of=1), Fault("stop", 9)]
    ),
    "delay of a single fragment": FaultHistory(options=PAIR | DELAY),
    "data ends within a delay": FaultHistory(
        options=PAIR | DELAY | ALPHA | {"dataloader.lengths": [19, 50], "training.steps": 200}
    ),
    "own trainer in a synchronous step without data": FaultHistory(
        options=PAIR
        | {"fault_tolerance.semi_sync_method": "none", "dataloader.lengths": [9, 12], "torchtitan.config": "plain_job"},
        faults=[Fault("kill", 6, of=0), Fault("kill", 6, of=0)],
    ),
    "a resume after the data has ended in added steps": FaultHistory(
        options=PAIR
        | {
            "fault_tolerance.semi_sync_method": "none",
            "dataloader.lengths": [12, 12],
            "torchtitan.config": "plain_job",
        },
        faults=[Fault("kill_controller", 1, at="SourceUsed", seconds=30), Fault("kill", 1)],
        timing=Timing(step=0.1, exchange=0.05),
    ),
    "missed steps are made up in a last window with a delay": FaultHistory(
        options={"fault_tolerance.sync_steps": 6} | DELAY | ALPHA, faults=[Fault("damage", 18, of=2)]
    ),
    "a peer trains the batches of a delay again": FaultHistory(
        options={"fault_tolerance.sync_steps": 6, "fault_tolerance.num_fragments": 2} | DELAY,
        faults=[Fault("damage", 20, skip=2), Fault("kill", 20, after=0.4027)],
        timing=Timing(step=0.5, start=0.3, exchange=0.05),
        is_local=True,
    ),
    "a replica heals in a delay while a peer owns its shard": FaultHistory(
        options=PAIR | FRAGMENTS | DELAY | {"fault_tolerance.sync_steps": 12, "training.steps": 72},
        faults=[Fault("lose_host", 2, of=1, seconds=140)],
    ),
    "a shard ends while another is unread": FaultHistory(
        options={"monarch.num_replicas": 1, "monarch.max_replicas": 2, "fault_tolerance.sync_steps": 12}
        | {"training.steps": 77, "dataloader.lengths": [52, 52]}
    ),
    "a shard ends while the replica that was down is behind in its own": FaultHistory(
        options=PAIR | {"training.steps": 100, "dataloader.lengths": [100, 100]},
        faults=[Fault("lose_host", 2, of=1, seconds=70)],
    ),
    "shards end one after the other in the last window": FaultHistory(
        options={"monarch.num_replicas": 1, "monarch.max_replicas": 5}
        | {"training.steps": 10, "dataloader.lengths": [1, 0, 0, 0, 20]}
    ),
    "damage after outer steps without data": FaultHistory(
        options=PAIR
        | USER_CODE
        | {"fault_tolerance.sync_steps": 4, "dataloader.lengths": [4, 16], "training.steps": 99},
        faults=[Fault("lose_host", 6, of=1, seconds=600), Fault("damage", 10, of=0)],
    ),
    "stop during a delayed exchange": FaultHistory(options=PAIR | DELAY | ALPHA, faults=[Fault("stop", 18, "quorum")]),
    "one crash after resuming the checkpoint of one replica": FaultHistory(
        options=PAIR | {"training.steps": 44},
        faults=[Fault("lose_host", 22, of=1, seconds=500), Fault("stop", 30), Fault("kill", 31, of=0)],
    ),
    "survivor behind a checkpoint": FaultHistory(
        faults=[
            Fault("cut_link", 8, of=1, seconds=150),
            Fault("stop", 50, of=0),
            Fault("lose_host", 50, "quorum", hits=(0, 2), seconds=500),
        ]
    ),
    "survivor behind a checkpoint of replicas that were to leave": FaultHistory(
        options=SHORT | {"training.steps": 24, "monarch.missed_steps": "drop"},
        faults=[
            Fault("lose_host", 1, of=0, seconds=3),  # this moves the lighthouse to a peer's host
            Fault("cut_link", 13, of=0, seconds=60),
            Fault("scale", 17, of=1, replicas=1),
            Fault("kill", 17, "CheckpointSaved", of=1, hits=(1, 2)),
        ],
        timing=Timing(start=3.0),
    ),
    "hosts come just as the others finish without them": FaultHistory(
        options={"training.steps": 20}, faults=[Fault("lose_host", 20, "OuterStep", of=1, seconds=QUEUE_SECONDS)]
    ),
    "majority behind a checkpoint whose last holder fails": FaultHistory(
        options={"monarch.missed_steps": "drop"}
        | {
            "fault_tolerance.semi_sync_method": "none",
            "training.steps": 18,
            "monarch.lighthouse.max_join_wait_ms": 3000,
        },
        faults=[
            Fault("cut_link", 12, at="OuterStep", seconds=40),
            Fault("cut_link", 12, at="OuterStep", of=2, seconds=7.4),
            Fault("fill_disk", 12, skip=1, seconds=30),
            Fault("kill", 4, at="CopyKept", of=2, skip=1, after=0.1996),
            Fault("kill", 4, at="built", after=0.1782),
            Fault("kill", 15, at="disk", hits=(0,)),
            Fault("kill_lighthouse", 3, at="sum"),
            Fault("cut_link", 3, at="heal", skip=1, seconds=40),
            Fault("kill", 5, after=0.0127),
            Fault("cut_link", 5, seconds=40),
        ],
        seed=8,  # with most others, the majority does not fall behind
    ),
    "power cut while the resumed step is saved again": FaultHistory(
        options=PAIR | {"training.steps": 84},
        faults=[
            Fault("kill_controller", 75, seconds=600),
            Fault("kill_lighthouse", 76),
            Fault("cut_power", 80, "SaveStarted", after=2),
        ],
    ),
    "replica that has healed saves within its window": FaultHistory(
        options=PAIR | NO_COPIES | {"monarch.max_replicas": 4, "training.steps": 84},
        faults=[Fault("kill", 62, of=1), Fault("kill_controller", 74, seconds=30), Fault("kill_lighthouse", 75)],
    ),
    "kills of the only replica with a state while it waits at the end": FaultHistory(
        options=PAIR | {"training.steps": 40, "monarch.missed_steps": "drop"},
        faults=[Fault("kill", 39, of=1), *[Fault("kill", 40, "TrainerFinished", of=0, after=0.01)] * 7],
        timing=Timing(step=10.0, start=180.0),
        age=86400,
    ),
    "requests of two dead attempts": FaultHistory(
        options={
            "training.steps": 24,
            "monarch.recovery.backoff_seconds": 0,
            "monarch.lighthouse.heartbeat_timeout_ms": 5000,
        },
        faults=[
            Fault("slow_down", 19, of=0, seconds=1),
            Fault("kill", 20, "quorum", of=1),
            Fault("kill", 20, "QuorumRequested", of=1, after=0.25),
        ],
        timing=Timing(start=0.2),
    ),
    "healing from a damaged replica": FaultHistory(
        options=NO_COPIES | DELAY | ALPHA | USER_CODE | {"monarch.num_replicas": 4, "training.steps": 44},
        faults=[
            Fault("kill", 22, of=2),
            Fault("damage", 30, of=0),
            Fault("kill", 33, of=1),
            Fault("kill", 38, "sum", of=3),
        ],
    ),
    "single replica that is scaled up between two attempts": short(
        Fault("kill", 2),
        Fault("kill", 2, "built"),
        Fault("scale", 2, "ReplicaFailed", skip=1, replicas=2),
        options={"monarch.num_replicas": 1, "monarch.max_replicas": 2, "monarch.recovery.backoff_seconds": 20},
    ),
    "two replicas begin from the uncommitted fragment of one, which then heals": FaultHistory(
        options=PAIR | FRAGMENTS | SHORT | {"training.steps": 24, "monarch.missed_steps": "drop"},
        faults=[Fault("kill", 3, of=1), Fault("cut_power", 7, of=0), Fault("kill", 8, of=0)],
        timing=Timing(start=10, disk=0.01),
    ),
}


@pytest.mark.parametrize("name", FOUND)
def test_history_that_has_broken_a_guarantee(name):
    holds(FOUND[name])


# A fault at each moment -----------------------------------------------------------------------------------------------

TRAINING = ("forward", "quorum", "sum", "confirm", "OuterStep", "SaveStarted", "disk")
RETURNING = ("launched", "built", "heal", "QuorumFormed")


def kill_at(moment):
    """Return the faults that kill replica 1 at a moment, which may be one of its recovery."""
    first = [Fault("kill", 5, of=1)] if moment in RETURNING else []
    return *first, Fault("kill", 5, moment, of=1, after=0.0001)


@pytest.mark.parametrize("moment", [*TRAINING, *RETURNING, "TrainerFinished"])
@pytest.mark.parametrize("report", [0.00001, 0.1], ids=["last reports arrive", "last reports are lost"])
@pytest.mark.last_case_in_ci
def test_kill_at_any_moment(moment, report):
    result = holds(short(*kill_at(moment), options=NO_COPIES, report=report, start=7.0))
    assert {event.replica for event in result.of(ReplicaFinished)} == {0, 1, 2}


@pytest.mark.parametrize("moment", TRAINING)
def test_spare_takes_over_at_any_moment(moment):
    result = holds(short(*kill_at(moment), options={"monarch.spares": 1}, start=8.0))
    (failed,) = (line for line in result.trace if "ReplicaFailed" in line)
    (back,) = (line for line in result.trace if "SourceUsed" in line)
    assert float(back.split()[0]) - float(failed.split()[0]) < 8.0


# Several faults -------------------------------------------------------------------------------------------------------


def test_loss_of_all_states_fails_a_run_without_checkpoints():
    result = play(short(Fault("kill", 6, hits=ALL), options=NO_COPIES | {"checkpoint.enable": False}))
    ends = [line for line in result.trace if " END " in line]
    assert "no other replica is left to heal from" in ends[0]


def test_survivor_gives_way_to_a_newer_checkpoint():
    restarts = holds(FOUND["survivor behind a checkpoint"]).of(Restarted)
    assert {(restart.source, restart.step) for restart in restarts} == {("checkpoint", 40)}


def test_others_read_the_shards_of_a_replica_that_is_given_up_and_of_one_that_never_was():
    options = {"training.steps": 100, "fault_tolerance.sync_steps": 10, "checkpoint.interval": 100}
    options |= {"monarch.max_replicas": 4, "monarch.recovery.respawns": 1, "monarch.recovery.max_failures": 2}
    result = holds(short(Fault("kill", 11, of=1), Fault("kill", 11, "built", of=1), options=options))
    assert [event.replica for event in result.of(ReplicaLost)] == [1]
    assert sum(counted(result)) == 3 * 100 and min(counted(result)) >= 60


@pytest.mark.parametrize("step", [0.3, 3.0, 300.0])
@pytest.mark.last_case_in_ci
def test_healed_replica_has_its_full_weight_from_the_next_window_on(step):
    result = holds(short(Fault("kill", 5, of=1), options=NO_COPIES, step=step, start=0.3))
    assert result.of(SourceUsed) and len(result.of(ReplicaFailed)) == 1
    assert {event.weight for event in result.of(OuterStep) if event.step > 12} == {1.0}


# The simulator itself -------------------------------------------------------------------------------------------------


def keep_local_weights_of_the_peer(monkeypatch):
    monkeypatch.setattr(Fragment, "heal", Fragment.load_state_dict)
    monkeypatch.setattr("monarch_titan.diloco.diloco.DiLoCo._stand_ins", lambda _: {})


def forget_what_is_frozen(monkeypatch):
    monkeypatch.setattr(Freezing, "parts", lambda _: [])


def give_frozen_parameters_momentum(monkeypatch):
    monkeypatch.setattr(Fragment, "frozen", lambda _: set())


def apply_each_delay(monkeypatch):
    monkeypatch.setattr(FaultTolerance, "applied_delay", property(lambda section: section.fragment_sync_delay))


def never_go_back_in_the_data(monkeypatch):
    monkeypatch.setattr(ShardBatches, "return_to", lambda *_: None)
    monkeypatch.setattr(UsersBatches, "_resume_after_first", lambda *_: None)  # or the first steps would be refused


def stay_at_the_start_of_the_shard(monkeypatch):
    monkeypatch.setattr(ShardReader, "_seek", lambda *_: None)


def commit_any_batches(monkeypatch):
    monkeypatch.setattr("monarch_titan.diloco.diloco.DiLoCo._has_void_batches", lambda _: False)


def ignore_newer_checkpoints(monkeypatch):
    monkeypatch.setattr(FullRestart, "_setback", lambda _: None)


def write_into_complete_checkpoints(monkeypatch):
    monkeypatch.setattr("monarch_titan.training.saving.background.successor_of", lambda folder: folder)


def help_no_peer_at_the_end(monkeypatch):
    monkeypatch.setattr(EndBarrier, "_quorum_wanted", lambda _: False)


def know_only_the_last_dead_attempt(monkeypatch):
    def has_ended(peers, members):
        return any(peers._last_ended.get(replica) == attempt for replica, attempt in map(member_numbers, members))

    monkeypatch.setattr(QuorumPeers, "_any_has_ended", has_ended)


@pytest.mark.parametrize(
    ("mistake", "history", "kind"),
    [
        (keep_local_weights_of_the_peer, short(Fault("kill", 5, of=1), options=NO_COPIES | FRAGMENTS), "trains from"),
        (forget_what_is_frozen, FOUND["kill and stop after a freeze"], "frozen parameter trains"),
        (give_frozen_parameters_momentum, FOUND["kill and stop after a freeze"], "frozen parameter moves"),
        (apply_each_delay, FOUND["delay of a single fragment"], "lost"),
        (never_go_back_in_the_data, FOUND["stop during a delayed exchange"], "lost"),
        (stay_at_the_start_of_the_shard, short(Fault("kill", 5, of=1), start=9.0), "trained twice"),
        (commit_any_batches, FOUND["stop while a peer reads the shard of a replica"], "trained twice"),
        (commit_any_batches, FOUND["data ends within a delay"], "lost"),
        (ignore_newer_checkpoints, FOUND["survivor behind a checkpoint"], "older than a checkpoint"),
        (write_into_complete_checkpoints, FOUND["power cut while the resumed step is saved again"], "older than"),
        (know_only_the_last_dead_attempt, FOUND["requests of two dead attempts"], "needless timeout"),
        (help_no_peer_at_the_end, short(Fault("kill", 16, "OuterStep", of=1), options=NO_COPIES), "stuck"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_oracle_notices_a_mistake(monkeypatch, mistake, history, kind):
    mistake(monkeypatch)
    broken = play(history).broken
    assert any(each.startswith(kind) for each in broken), broken


# Planted causes. ``python -m tests.simulators.histories --planted`` draws more.

PLANTED = {"fault_tolerance.sync_steps": 6, "training.steps": 30, "checkpoint.interval": 12}
QUICK_START = Timing(step=4.0, start=2.0, copy=0.02)


@pytest.mark.parametrize(
    ("plant", "options", "outcome"),
    [
        (Plant("step", 22, "crash"), PAIR, "code"),
        (Plant("step", 13), {}, "code"),
        (Plant("step", 22, "hang"), {"fault_tolerance.semi_sync_method": "none"}, "code"),
        (Plant("batch", 9, "crash", of=1), PAIR | {"training.steps": 90}, "data"),
        (Plant("batch", 23, of=1), PAIR, "blocked shard"),
        (Plant("host", 9, "hang", of=1), PAIR | {"training.steps": 90}, "host"),
        (Plant("storage", 15, "crash", at=("launched", "forward"), seconds=1800), PAIR, "outage"),
        (Plant("network", 15, "crash", at=("connect", "sum"), seconds=600), PAIR, "outage"),
    ],
    ids=repr,
)
@pytest.mark.last_case_in_ci
def test_run_blames_the_planted_cause(plant, options, outcome):
    assert holds(FaultHistory(options=PLANTED | options, plant=plant, timing=QUICK_START)).outcome == outcome


def crash_loop(kills):
    """Each process dies at the same batch, before its request for a quorum is reported. Spares give it other hosts."""
    faults = [Fault("kill", 6, at="quorum", of=1) for _ in range(kills)]
    options = PAIR | {"monarch.spares": 1, "torchtitan.config": "plain_job"}
    return FaultHistory(options=options, faults=faults)


@pytest.mark.not_in_ci
def test_three_kills_at_one_batch_are_named_and_end_nothing():
    result = holds(crash_loop(3))
    assert [each.place for each in result.of(ReplicaFailed)] == ["", *["batch 19 of shard 1"] * 2]
    assert [each.outcome for each in result.of(RepeatEnded)] == ["trained"]


def an_hour_old(plant, options=PAIR):
    return FaultHistory(options=PLANTED | options, plant=plant, timing=Timing(step=20.0, start=120.0), age=3600)


@pytest.mark.parametrize(
    "history",
    [
        an_hour_old(Plant("step", 22, seconds=3500, is_typed=True)),
        an_hour_old(Plant("batch", 9, "crash", of=1, seconds=900), PAIR | {"training.steps": 70}),
    ],
    ids=["step", "batch"],
)
def test_cause_that_passes_ends_nothing(history):
    result = holds(history)
    assert len(result.of(ReplicaFailed)) > 4 and result.of(RepeatEnded)[-1].outcome == "trained"


def test_failures_at_the_last_step_are_not_blamed_on_the_code_once_it_is_saved():
    history = FaultHistory(
        options={"monarch.num_replicas": 2, "fault_tolerance.semi_sync_method": "none", "training.steps": 18},
        faults=[
            Fault("kill", 18, at="quorum", of=0),
            Fault("kill", 18, at="quorum", of=0),
            Fault("kill", 18, at="connect", skip=1),
            Fault("kill", 18, at="connect", of=0),
            Fault("kill", 18, at="quorum"),
            Fault("preempt", 17, at="quorum", of=0, skip=1, seconds=5),
            Fault("kill", 17, at="disk", skip=8),
            Fault("preempt", 17, at="QuorumFormed", seconds=5),
            Fault("preempt", 17, at="CheckpointSaved", skip=1, seconds=5),
            Fault("kill", 16, at="send", of=1),
            Fault("kill", 16, at="send", of=1),
            Fault("kill", 16, at="send", of=1),
            Fault("kill", 18, at="OuterStep", of=0, skip=1),
        ],
        timing=Timing(start=0.24, exchange=0.05, disk=0.01, notice=0.05),
        seed=42,
    )
    assert play(history).broken == {}


# The manual's exceptions. The oracle allows each, and reports a product that goes just beyond it ---------------------


def ends(result):
    return [line.partition(" END ")[2] for line in result.trace if " END " in line]


def test_oracle_reports_a_mistake_in_the_count_of_missed_steps(monkeypatch):
    count = MissedSteps.count

    def count_too_many(self, window, **keywords):
        count(self, window._replace(trained=window.trained + 2), **keywords)

    monkeypatch.setattr(MissedSteps, "count", count_too_many)
    assert "planned batches" in play(short(Fault("lose_host", 2, of=1, seconds=600))).broken
