"""The accounts of a rank's time, and the windows that end early because of them."""

from types import SimpleNamespace

import pytest
import torch.distributed as dist

from monarch_titan.control.contracts import WindowLimit
from monarch_titan.quorum import window_timer
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank import progress
from monarch_titan.rank.progress import TimeCategory, TrainingPhase
from tests.support.stores import context_of

WINDOW = 10


class Rank(ReplicaSync):
    """A rank in its second window, on a clock that only the test moves."""

    interval = window = WINDOW

    def __init__(self, monkeypatch):
        self.now, self.steps, self.reports, self.other_rank = 0.0, 0, [], None
        monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(window_timer.upstream, "replica_store", dist.HashStore)
        monkeypatch.setattr(dist, "get_rank", lambda: 0)
        monkeypatch.setattr(window_timer, "from_all_ranks", lambda own: [own, self.other_rank or own])
        self.context = context_of(report=self.reports.append)
        self.pace = window_timer.WindowTimer(self.context, self, may_cut=True)
        self.train(1)

    @property
    def window_is_over(self):
        return self.steps >= WINDOW

    def skip_to_quorum(self):
        skipped, self.steps = WINDOW - self.steps, WINDOW
        return skipped

    def train(self, seconds, *, logging=0, between=0, saving=0):
        """Train a window with these times for each step, and return the steps that were left out."""
        self.steps, times = 0, self.context.progress
        while not self.window_is_over:
            self.now += between
            with times.waiting(TrainingPhase.PAUSE):
                self.now += saving
            with times.step():
                self.now, self.steps = self.now + seconds, self.steps + 1
                with times.spending(TimeCategory.USER_CODE):
                    self.now += logging
                with times.waiting():
                    self.now += 100
                self.pace.after_step()
        self.pace.end_window()
        cut = self.pace.steps_cut
        self.pace.note_commit()
        return cut


@pytest.fixture
def rank(monkeypatch):
    made = Rank(monkeypatch)
    made.context.window_limit = WindowLimit(0, 12.0)
    return made


def test_every_second_is_in_one_account_and_only_training_counts_for_the_limit(rank):
    assert rank.train(1, logging=2, between=3, saving=4) == 0
    (times,) = rank.reports
    assert (times.training_seconds, times.user_seconds, times.saving_seconds, times.cut) == (10, 50, 40, False)
    assert sum(rank.context.progress.seconds_by_category().values()) == rank.now


def test_slow_training_ends_the_window_and_reports_the_time_of_a_whole_one(rank):
    assert rank.train(3) == 6
    assert [(each.training_seconds, each.cut) for each in rank.reports] == [(30, True)]


def test_rank_that_waits_for_the_user_code_of_another_cuts_nothing(rank):
    rank.other_rank = 9.0, float("inf")
    assert rank.train(3) == 0


def test_one_stall_does_not_make_a_replica_log_every_step(rank):
    assert [(rank.train(seconds) > 0, rank.pace.is_slow) for seconds in (3, 1, 3, 3, 1)] == [
        (True, False),
        (False, False),
        (True, False),
        (True, True),
        (False, False),
    ]


def test_limit_of_another_window_cuts_nothing(rank):
    rank.context.window_limit = WindowLimit(1, 12.0)
    assert rank.train(3) == 0


def test_window_whose_exchange_has_started_is_not_cut(rank, monkeypatch):
    monkeypatch.setattr(Rank, "exchanging", True)
    assert rank.train(3) == 0


def test_first_window_with_data_is_neither_cut_nor_timed(rank):
    rank.pace = window_timer.WindowTimer(rank.context, rank, may_cut=True)
    for idle in (True, False):
        rank.context.idle = idle
        assert rank.train(3) == 0
    assert rank.reports == []
