"""Signs of life: how long what a rank does may take, and which rank has hung. No process, and a clock of its own."""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.rank.progress import (
    RECENT_STEPS,
    SILENCE_FACTOR,
    Heartbeat,
    ProgressTracker,
    TimeCategory,
    TrainingPhase,
)
from monarch_titan.replica import hangs
from monarch_titan.replica.hangs import hung_rank

POLICY = RecoveryPolicy(hang_timeout_seconds=10, hang_timeout_factor=20, stall_timeout_seconds=600)


class Clock:
    def __init__(self):
        self.now = 100.0

    def monotonic(self):
        return self.now


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr("monarch_titan.rank.progress.time", clock)
    return clock


def take_steps(made, clock, *seconds):
    for each in seconds:
        with made.step():
            clock.now += each


def warm(clock):
    """Progress of a rank that has taken its first step."""
    made = ProgressTracker(POLICY)
    take_steps(made, clock, 300.0)
    return made


# Limits


def test_sum_that_waits_for_a_peer_holds_back_the_limit_of_the_step(clock):
    made = warm(clock)
    take_steps(made, clock, 1.0)
    with made.step():
        clock.now += 100
        made.note_sum_waits()
        assert not made.heartbeat().late and made.heartbeat().may_take_long
        clock.now += 19
        assert not made.heartbeat().late and not made.heartbeat().may_take_long
        clock.now += 2
        assert made.heartbeat().late


@pytest.mark.parametrize("phase", [TrainingPhase.PAUSE, TrainingPhase.PEERS])
def test_pending_kernels_are_timed_as_the_step_whichever_phase_waits_for_them(clock, phase):
    made = warm(clock)
    trained = made.trained
    for seconds, is_late in ((3.0, False), (61.0, True)):  # the host is done at once, so only the GPU gives the limit
        done = threading.Event()
        with made.step(lambda done=done: done.wait):
            pass
        with made.waiting(phase, TimeCategory.SAVING):
            clock.now += seconds
            assert (made.heartbeat().phase, made.heartbeat().late) == (TrainingPhase.STEP, is_late)
            done.set()
            assert made.take_durations()[-1] == seconds
            clock.now += 100
            assert (made.heartbeat().phase, made.heartbeat().late) == (phase, False), "the save keeps its limit"
    assert (made.trained - trained, made.seconds_by_category()[TimeCategory.SAVING]) == (64, 200)


def test_nothing_is_usual_before_a_step_after_the_first_has_ended(clock):
    made = ProgressTracker(POLICY)
    clock.now += 5
    assert made.heartbeat() == Heartbeat(seconds=5, limit=600, silence=30, phase=TrainingPhase.PAUSE, longest=None)
    for _ in range(2):
        with made.step():
            clock.now += 7
            assert made.heartbeat() == Heartbeat(
                seconds=7, limit=600, silence=30, phase=TrainingPhase.STEP, longest=None
            )
    assert made.heartbeat().longest == 7


def test_step_that_compiles_is_a_pause_with_the_limit_of_the_first_step(clock):
    made = ProgressTracker(POLICY, 1800)
    take_steps(made, clock, 300, 1)
    announced = []
    made.announce_with(lambda: announced.append(made.heartbeat().silence))
    with made.step():
        for _ in range(2):
            made.note_compilation()
            clock.now += 1700
            assert made.heartbeat() == Heartbeat(
                seconds=1700, limit=1800, silence=1800, phase=TrainingPhase.PAUSE, longest=1
            )
        clock.now += 101
        assert made.heartbeat().late, "a compiler can hang too"
    assert announced == [1800]


def test_rank_that_compiles_in_an_outer_step_may_be_silent_as_long(clock):
    made = warm(clock)
    with made.step(), made.waiting():
        made.note_compilation()
        assert made.heartbeat().phase is TrainingPhase.PEERS
        assert made.heartbeat().silence == 600


def test_compilation_changes_no_limit_of_a_later_step(clock):
    made = warm(clock)
    with made.step():
        made.note_compilation()
        clock.now += 15
    assert made.heartbeat().silence == 30
    take_steps(made, clock, 1)
    made.note_compilation()  # as in a validation
    with made.step():
        assert made.heartbeat() == Heartbeat(seconds=0, limit=20, silence=20, phase=TrainingPhase.STEP, longest=1)


@pytest.mark.parametrize(("init", "limit"), [(1800, 1800), (300, 600)])
def test_until_a_step_is_measured_the_limit_is_at_least_the_init_timeout(clock, init, limit):
    made = ProgressTracker(POLICY, init)
    for _ in range(2):
        assert made.heartbeat().limit == limit, "a spare compiles outside a step"
        with made.step():
            assert (made.heartbeat().limit, made.heartbeat().silence) == (limit, 30)
            clock.now += 50
    assert made.heartbeat().limit == made.stall_limit == 600
    with made.step():
        assert made.heartbeat().limit == 600


@pytest.mark.parametrize(("steps", "limit"), [([0.1, 0.4, 0.2], 10), ([0.1, 2.0, 0.2], 40), ([50], 600)])
def test_a_step_is_measured_by_the_longest_recent_one(clock, steps, limit):
    made = warm(clock)
    take_steps(made, clock, *steps)
    with made.step():
        clock.now += 3
        assert made.heartbeat() == Heartbeat(
            seconds=3, limit=limit, silence=limit, phase=TrainingPhase.STEP, longest=pytest.approx(max(steps))
        )


def test_between_steps_a_checkpoint_may_take_long(clock):
    made = warm(clock)
    take_steps(made, clock, 0.1)
    clock.now += 100
    assert made.heartbeat().limit == 600


def test_waits_for_peers_are_not_of_the_steps_length(clock):
    made = warm(clock)
    with made.step():
        clock.now += 2
        with made.waiting():
            clock.now += 300
            assert made.heartbeat().phase is TrainingPhase.PEERS
        clock.now += 1
        assert made.heartbeat().phase is TrainingPhase.STEP
        assert made.heartbeat().seconds == 1
    assert made.heartbeat().longest == 3


def test_a_batch_may_be_late_and_counts_as_training(clock):
    made = warm(clock)
    take_steps(made, clock, 1)
    before = made.trained

    def batches():
        clock.now += 7
        assert made.heartbeat().phase is TrainingPhase.DATA
        assert (made.heartbeat().limit, made.heartbeat().silence) == (600, 20)
        yield "batch"

    with made.step():
        assert list(made.loading(batches())) == ["batch"]
        assert made.heartbeat().limit == 20
    assert made.trained == before + 7


def test_a_step_that_was_held_up_is_no_measure(clock):
    made = warm(clock)
    take_steps(made, clock, 0.5, 100)
    assert made.heartbeat().longest == 0.5


def test_one_that_waits_has_to_answer_all_the_same(clock):
    made = warm(clock)
    take_steps(made, clock, 0.1)
    with made.waiting():
        assert made.heartbeat().limit == 10


def test_a_step_that_failed_is_no_measure(clock):
    made = ProgressTracker(POLICY)
    with pytest.raises(ValueError), made.step():
        clock.now += 50
        raise ValueError
    assert made.heartbeat().longest is None


def test_an_old_long_step_is_forgotten(clock):
    made = warm(clock)
    take_steps(made, clock, 5.0, *[0.1] * RECENT_STEPS)
    assert made.heartbeat().longest == pytest.approx(0.1)


# Which rank


class Trainers:
    """Trainer actors that answer what the test says: signs, the end of their process, silence after a first sign or,
    while they load, before it.

    Args:
        then: what all answer from their second answer on, if not the same again.
    """

    def __init__(self, answers, then):
        self.answers, self.then = answers, then

    def slice(self, gpus):
        async def send_heartbeats(port, interval):
            given = self.answers[gpus]
            while given != "loading":
                if given == "dead":
                    raise RuntimeError("its process is gone")
                if given == "slow":
                    for _ in range(2):
                        await asyncio.sleep(0.01)
                port.put_nowait({"silence": heartbeat(limit=0.05), "slow": heartbeat()}.get(given, given))
                if given == "silence":
                    break
                given = self.then or given
                await asyncio.sleep(interval)
            await asyncio.Event().wait()

        return SimpleNamespace(send_heartbeats=SimpleNamespace(call_one=send_heartbeats))


def open_channel():
    queue = asyncio.Queue()
    return queue, SimpleNamespace(recv=queue.get)


@pytest.fixture(autouse=True)
def fast(monkeypatch):
    monkeypatch.setattr(hangs, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setattr(hangs, "Channel", SimpleNamespace(open=open_channel))


def hung(*answers, then=None, within=30.0, silence=0.05, stands_still=0.0):
    """The verdict, or None if there is none for a while. At first the whole host may stand still for some seconds."""

    async def wait():
        asyncio.get_running_loop().call_later(0.015, time.sleep, stands_still)
        try:
            ranks = list(range(len(answers)))
            return await asyncio.wait_for(hung_rank(Trainers(answers, then), ranks, silence), within)
        except TimeoutError:
            return None

    return asyncio.run(wait())


def heartbeat(seconds=0.0, limit=10.0, phase=TrainingPhase.STEP, longest=0.5):
    return Heartbeat(seconds=seconds, limit=limit, silence=limit, phase=phase, longest=longest)


def test_ranks_that_get_on_are_left_alone():
    assert (
        hung(
            heartbeat(3),
            heartbeat(0),
            "loading",
            heartbeat(500, limit=10, phase=TrainingPhase.PEERS),
            within=0.2,
            silence=5,
        )
        is None
    )


def test_a_rank_that_gives_no_sign_of_life_has_hung():
    assert hung(heartbeat(1), "silence") == (1, "it hung: no heartbeat for 0 s")


def test_a_rank_may_hang_as_soon_as_its_libraries_are_loaded():
    assert hung("silence", silence=600) == (0, "it hung: no heartbeat for 0 s")


def test_a_step_that_does_not_end_has_hung():
    assert hung(heartbeat(12), heartbeat(3)) == (None, "it hung: 12 s in a step; the longest recent one took 0.5 s")


@pytest.mark.parametrize("phase", [TrainingPhase.DATA, TrainingPhase.PAUSE])
@pytest.mark.slow
def test_a_step_that_waits_for_a_rank_that_loads_data_or_saves_has_not_hung(phase):
    assert hung(heartbeat(12), heartbeat(12, limit=600, phase=phase), within=1.0) is None
    assert hung(heartbeat(12), heartbeat(601, limit=600, phase=phase)) is not None


def test_a_rank_that_does_not_load_its_libraries_has_hung():
    assert hung("loading", silence=0.1) == (0, "it hung: its libraries were not loaded within 0 s")


def test_a_silent_rank_is_to_blame_for_the_steps_that_others_cannot_end():
    assert hung(heartbeat(12), "silence") == (1, "it hung: no heartbeat for 0 s")


def test_a_machine_that_stood_still_has_not_hung():
    """The rank wakes up when its step has taken long already, and a little later than whoever waits for its answer."""
    assert hung("slow", then=heartbeat(), within=0.5, stands_still=0.1) is None
    assert hung(heartbeat(12), then=heartbeat(), within=1.0) is None


def test_a_dead_process_has_not_hung():
    assert hung("dead", heartbeat(1), within=0.2) is None


def test_time_trained_leaves_out_waits_and_what_is_between_steps(clock):
    made = ProgressTracker(POLICY)
    with made.step():
        clock.now += 2
        with made.waiting():
            clock.now += 100
        clock.now += 1
    clock.now += 50
    assert made.trained == 3
    take_steps(made, clock, 4)
    assert made.trained == 7


def test_silence_has_a_limit_before_there_is_a_step_to_measure_it_by(clock):
    made = ProgressTracker(POLICY)
    assert (made.heartbeat().limit, made.heartbeat().silence) == (
        POLICY.stall_timeout_seconds,
        SILENCE_FACTOR * POLICY.hang_timeout_seconds,
    )
    take_steps(made, clock, 1, 1)
    with made.step():
        assert made.heartbeat().silence == made.heartbeat().limit == POLICY.hang_timeout_factor
    assert made.heartbeat().limit == POLICY.stall_timeout_seconds, "a checkpoint may be written"
    assert made.heartbeat().silence == SILENCE_FACTOR * POLICY.hang_timeout_seconds, "its thread answers all the same"


def test_time_trained_counts_up_to_a_wait(clock):
    made = ProgressTracker(POLICY)
    with made.step():
        clock.now += 2
        with made.waiting():
            assert made.trained == 2


def test_replica_actor_reads_a_heartbeat_without_loading_torch():
    code = "import monarch_titan.replica.replica, pickle, sys; pickle.load(sys.stdin.buffer);"
    code += "print('torch' in sys.modules)"
    heartbeat = pickle.dumps(ProgressTracker(POLICY).heartbeat())
    assert subprocess.check_output([sys.executable, "-c", code], input=heartbeat, timeout=120).split()[-1] == b"False"
