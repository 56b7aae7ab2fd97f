"""ReplicaManager: quorums that heal, wait, end or fail. TorchFT's part is played by a script."""

import contextlib
import errno
import inspect
import os
import threading
import time
from types import SimpleNamespace

import pytest
import torch
import torchft

from monarch_titan import upstream
from monarch_titan.control.events import Quorum
from monarch_titan.control.recovery_sources import NextQuorum, RecoverySources
from monarch_titan.control.trainer_reports import QuorumFormed, QuorumRequested
from monarch_titan.options.sections import FaultTolerance, Monarch
from monarch_titan.quorum.manager import (
    NEEDS_STATE,
    PeersFinished,
    ReplicaManager,
    TooFewReplicas,
    TooManyFailedCommits,
)
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.runtime import tasks

TORCHFT_OPTIONS = inspect.signature(torchft.Manager.__init__).parameters


def test_full_disk_costs_a_folder_for_traces_and_not_the_quorum(script, monkeypatch, manager):
    def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    joins = manager()
    joins._original_fr_dump_temp_file, joins._quorum_id = "traces", 1
    monkeypatch.setattr(os, "makedirs", refuse)
    joins._update_fr_path()
    with pytest.raises(OSError):  # contract: when this fails, upstream.traces_are_optional can go
        torchft.Manager._update_fr_path(joins)


class Script:
    """What TorchFT answers: one entry a quorum, the last one again and again."""

    def __init__(self):
        self.quorums = ["nothing"]
        self.commits = [True]
        self.error = None
        self.participants = 2
        self.options = {}
        self.now = 0.0
        self.others_healed = [True]
        self.votes = []

    def vote(self, group_rank, step, should_commit, timeout):
        """That of a replica's ranks, which TorchFT's server counts."""
        self.vote_timeout = timeout
        self.votes.append((group_rank, should_commit))
        return self.next(self.others_healed) and should_commit

    def next(self, entries):
        return entries.pop(0) if len(entries) > 1 else entries[0]


@pytest.fixture
def script(monkeypatch):
    """Take the network out of torchft.Manager and the waiting out of the clock."""
    script = Script()

    def init(self, **options):
        script.options = options
        self._client = SimpleNamespace(_quorum=None, should_commit=script.vote)
        self._load_state_dict_fns, self._user_state_dicts = {}, {}
        self._step = self._batches_committed = 0

    def start_quorum(self, allow_heal=True, shrink_only=False, timeout=None):
        script.now += 1.0
        answer = script.next(script.quorums)
        self.client.heal, self.client.quorum_id = answer != "nothing", self.client.quorum_id + 1
        if answer in ("heal", "heal from held"):
            # In TorchFT's order: its own state, then the registered functions as registered.
            self.load_state_dict({"step": 5, "batches_committed": 10})
            for load in self._load_state_dict_fns.values():
                load(answer == "heal from held")

    monkeypatch.setattr(torchft.Manager, "__init__", init)
    monkeypatch.setattr(torchft.Manager, "start_quorum", start_quorum)
    monkeypatch.setattr(torchft.Manager, "should_commit", lambda self, timeout=None: script.next(script.commits))
    monkeypatch.setattr(torchft.Manager, "errored", lambda self: script.error)
    monkeypatch.setattr(torchft.Manager, "num_participants", lambda self: script.participants)
    monkeypatch.setattr(torchft.Manager, "participating_rank", lambda self: script.participants - 1)
    clock = SimpleNamespace(
        monotonic=lambda: script.now, sleep=lambda seconds: setattr(script, "now", script.now + seconds)
    )
    monkeypatch.setattr("monarch_titan.quorum.manager.time", clock)
    monkeypatch.setattr("monarch_titan.quorum.manager.FAILURE_REPORT_SECONDS", 0.5)
    return script


@pytest.fixture
def manager(script):
    """Make a ReplicaManager; what it reports is in ``manager.reports``."""

    def manager(attempt=0, rank=0, heals=None, commit_retries=2, max_quorum_wait_seconds=100, **replicas):
        reports = []
        context = ReplicaContext(
            replica=1,
            attempt=attempt,
            rank=rank,
            lighthouse="http://lighthouse:1",
            lighthouse_attempt=0,
            hostname="host",
            dump_folder="replica_1",
            report=reports.append,
            sources=RecoverySources((NextQuorum(),))
            if (attempt > 0 if heals is None else heals)
            else RecoverySources(),
        )
        monarch = Monarch(**{"num_replicas": 4, **replicas}, max_quorum_wait_seconds=max_quorum_wait_seconds)
        monarch.recovery.commit_retries = commit_retries
        made = ReplicaManager(FaultTolerance(process_group="gloo"), monarch, context)
        made.reports = reports
        return made

    return manager


def kinds(manager):
    return [type(report) for report in manager.reports]


# What TorchFT is told


def test_place_is_that_of_the_last_quorum(manager, script):
    made = manager(num_replicas=4)
    assert made.rank_and_size == (1, 4), "before there is one, all are expected"
    made.start_quorum()
    assert made.rank_and_size == (1, 2)
    script.participants = 3
    made.start_quorum()
    assert made.rank_and_size == (2, 3)


def test_torchft_is_told_who_we_are_and_to_throw_no_window_away(manager, script):
    manager(num_replicas=4)
    assert script.options["replica_id"] == "attempt_0_replica_1"
    assert script.options["lighthouse_addr"] == "http://lighthouse:1"
    assert script.options["min_replica_size"] == 1, "the lighthouse knows the majority of what the run is scaled to"
    assert script.options["use_async_quorum"] is False
    assert script.options["init_sync"] is False


def test_torchft_knows_every_option_that_it_is_given(script, manager):
    manager()
    assert set(script.options) <= set(TORCHFT_OPTIONS)


# Healing


def test_a_first_attempt_takes_whatever_quorum_there_is(manager):
    first = manager(attempt=0)
    first.start_quorum()
    assert not first.must_heal and not first.healed
    assert first.current_step() == 0


def test_a_later_attempt_presents_itself_as_behind_everybody(manager):
    assert manager(attempt=1).current_step() == NEEDS_STATE < 0


def test_a_single_replica_has_nobody_to_heal_from(manager):
    alone = manager(attempt=1, heals=False, num_replicas=1)
    alone.start_quorum()
    assert not alone.must_heal
    assert alone.current_step() == 0


def test_a_later_attempt_asks_until_it_is_healed(manager, script):
    script.quorums = ["nothing", "nothing", "heal", "nothing"]
    respawned = manager(attempt=1)
    respawned.start_quorum()
    assert respawned.healed and not respawned.must_heal
    assert respawned.client.quorum_id == 3
    assert respawned.current_step() == 5
    # From now on a quorum without healing is good enough.
    respawned.start_quorum()
    assert respawned.client.quorum_id == 4
    assert not respawned.healed


def test_a_later_attempt_gives_up_after_the_quorum_timeout(manager, script):
    respawned = manager(attempt=1, max_quorum_wait_seconds=10)
    with pytest.raises(TimeoutError, match=r"monarch\.max_quorum_wait_seconds \(10\)"):
        respawned.start_quorum()
    assert 10 < script.now < 13


def test_a_state_that_could_not_be_taken_fails_at_once(manager, script):
    script.quorums = ["failed"]
    script.error = SimpleNamespace(original_exception=ConnectionError("connection refused\n\nTraceback ..."))
    late = manager(attempt=0)
    with pytest.raises(RuntimeError, match=r"^could not take the state of a peer: connection refused$"):
        late.start_quorum()
    assert late.client.quorum_id == 1


@pytest.mark.parametrize("rank", [0, 1])
def test_a_quorum_that_loses_a_member_before_all_ranks_have_healed_has_healed_none(manager, script, rank):
    """Rank 0 hears of the loss before it connects; rank 1 has its state by then."""
    script.quorums = [("failed", "heal")[rank], "heal"]
    script.others_healed = [(True, False)[rank], True]
    respawned = manager(attempt=1, rank=rank)
    respawned.client._formed(["attempt_0_replica_2"])
    respawned.context.members.gone("attempt_0_replica_2")
    steps = []
    quorum_once = respawned._quorum_once
    respawned._quorum_once = lambda *options: steps.append(respawned.current_step()) or quorum_once(*options)
    respawned.start_quorum()
    assert script.votes == [(rank, rank == 1), (rank, True)]
    assert steps == [NEEDS_STATE, NEEDS_STATE], "so that TorchFT heals it again"
    assert respawned.healed and respawned.current_step() == 5
    formed = [report.has_state for report in respawned.reports if isinstance(report, QuorumFormed)]
    assert formed == [False, True]


def test_word_that_a_peer_is_gone_may_come_after_its_connection_broke(manager, script):
    script.quorums = ["failed", "heal"]
    respawned = manager(attempt=1)
    respawned.client._formed(["attempt_0_replica_2"])
    word = threading.Timer(0.1, respawned.context.members.gone, ["attempt_0_replica_2"])
    word.start()
    respawned.start_quorum()
    assert respawned.healed
    word.join()


def test_a_new_replica_gives_up_where_no_peer_is_gone(manager, script, monkeypatch):
    monkeypatch.setattr("monarch_titan.quorum.manager.FAILURE_REPORT_SECONDS", 0.01)
    script.quorums = ["failed"]
    respawned = manager(attempt=1)
    respawned.client._formed(["attempt_0_replica_2"])
    with pytest.raises(RuntimeError, match="could not take the state of a peer"):
        respawned.start_quorum()


@pytest.mark.parametrize("other_ranks_healed", [False, True])
def test_replica_with_a_state_survives_the_failure_of_its_source_unless_some_ranks_have_healed(
    manager, script, other_ranks_healed
):
    script.quorums, script.others_healed = ["failed", "nothing"], [other_ranks_healed, not other_ranks_healed]
    late = manager(attempt=0)
    late.client._formed(["attempt_0_replica_2"])
    late.context.members.gone("attempt_0_replica_2")
    with pytest.raises(RuntimeError, match="only some ranks") if other_ranks_healed else contextlib.nullcontext():
        late.start_quorum()
    assert late.current_step() == 0 and not late.healed


@pytest.fixture
def two_ranks(manager, monkeypatch):
    store = torch.distributed.HashStore()
    monkeypatch.setattr(upstream, "replica_store", lambda: store)
    monkeypatch.setattr("monarch_titan.quorum.manager.GIVE_UP_POLL_SECONDS", 0.01)
    monkeypatch.setattr(torchft.Manager, "shutdown", lambda self, wait: self.reports.append("left"))
    return manager(rank=0), manager(rank=1)


def test_all_ranks_give_up_a_quorum_if_one_abandons_its_peers(two_ranks):
    answered = threading.Event()
    asks = [tasks.start(lambda rank=rank: rank._ask(lambda: answered.wait(30))) for rank in two_ranks]
    two_ranks[1].context.members.abandon()
    assert [type(ask.exception(10)) for ask in asks] == [TooFewReplicas] * 2
    assert all(rank.alone and rank.reports == ["left"] for rank in two_ranks)
    answered.set()


def test_no_rank_gives_up_a_quorum_that_has_reached_another(two_ranks):
    first, second = two_ranks

    def late_answer():
        second.context.members.abandon()
        time.sleep(0.1)
        return "quorum"

    assert first._ask(lambda: "quorum") == second._ask(late_answer) == "quorum"
    assert not second.alone


def test_quorum_below_min_replicas_ends_training(manager, script):
    with pytest.raises(TooFewReplicas):
        manager(min_replicas=3).start_quorum()
    assert not manager(min_replicas=3).help_peer_heal()


@pytest.mark.parametrize("attempt", [0, 1])
def test_healed_rank_waits_for_a_slow_rank_as_long_as_for_a_quorum(manager, script, attempt):
    script.quorums = ["heal"]
    manager(attempt=attempt, max_quorum_wait_seconds=5000).start_quorum()
    assert script.vote_timeout.total_seconds() == 5000


def test_held_is_the_first_state_to_be_applied(manager):
    assert next(iter(manager()._load_state_dict_fns)) == "held"


def test_peers_that_had_trained_all_steps_end_the_training(manager, script):
    script.quorums = ["heal from held"]
    respawned = manager(attempt=1)
    with pytest.raises(PeersFinished):
        respawned.start_quorum()
    assert respawned.healed and not respawned.must_heal


def test_a_peer_that_was_held_in_an_earlier_quorum_ends_nothing(manager, script):
    script.quorums = ["heal from held", "nothing", "heal"]
    respawned = manager(attempt=1)
    with pytest.raises(PeersFinished):
        respawned.start_quorum()
    respawned.start_quorum()
    respawned.start_quorum()
    assert respawned.healed


def test_peers_learn_whether_we_are_held(manager, script):
    replica = manager()
    save = replica._user_state_dicts["held"]
    assert save() is False
    replica.help_peer_heal()
    assert save() is True


def test_attend_says_whether_it_was_we_who_healed(manager, script):
    script.quorums = ["nothing", "heal from held", "nothing"]
    held = manager()
    assert [held.help_peer_heal() for _ in range(3)] == [False, True, False]


# Reports


def test_reports_of_a_quorum_in_order(manager):
    replica = manager(attempt=0)
    replica.start_quorum()
    assert kinds(replica) == [QuorumRequested, QuorumFormed, Quorum]
    requested, formed, event = replica.reports
    assert (requested.replica, requested.attempt, requested.rank) == (1, 0, 0)
    assert (formed.replica, formed.attempt, formed.rank) == (1, 0, 0)
    assert (event.replica, event.quorum_id, event.participants, event.healing) == (1, 1, 2, False)
    assert event.seconds == 1.0


def test_the_request_is_reported_before_it_is_made(manager, script):
    replica = manager()
    script.quorums = ["failed"]
    with pytest.raises(RuntimeError):
        replica.start_quorum()
    assert kinds(replica) == [QuorumRequested]


def test_every_try_to_heal_is_reported(manager, script):
    script.quorums = ["nothing", "heal"]
    respawned = manager(attempt=1)
    respawned.start_quorum()
    assert kinds(respawned) == [QuorumRequested, QuorumFormed, Quorum] * 2
    assert [report.healing for report in respawned.reports if isinstance(report, Quorum)] == [False, True]


def test_a_quorum_is_reported_with_whether_we_have_a_state_to_give(manager, script):
    def formed(replica):
        return [report.has_state for report in replica.reports if isinstance(report, QuorumFormed)]

    first = manager(attempt=0)
    first.start_quorum()
    assert formed(first) == [True]
    script.quorums = ["nothing", "heal"]
    respawned = manager(attempt=1)
    respawned.start_quorum()
    assert formed(respawned) == [False, True]


def test_only_rank_0_reports_the_event(manager):
    replica = manager(rank=1)
    replica.start_quorum()
    assert kinds(replica) == [QuorumRequested, QuorumFormed]


def test_held_replicas_ask_for_nothing(manager):
    held = manager()
    held.help_peer_heal()
    assert kinds(held) == [Quorum]


# Commits


def test_gives_up_after_commit_retries_in_a_row_with_the_cause(manager, script):
    script.commits = [False]
    replica = manager(commit_retries=2)
    assert [replica.should_commit() for _ in range(2)] == [False, False]
    script.error = SimpleNamespace(original_exception=ConnectionError("connection reset by peer\nTraceback ..."))
    with pytest.raises(TooManyFailedCommits) as raised:
        replica.should_commit()
    assert str(raised.value) == (
        "3 outer steps in a row did not commit (monarch.recovery.commit_retries = 2); "
        "the last one: connection reset by peer"
    )


def test_group_is_let_go_before_the_vote_where_the_exchange_failed(manager, script, monkeypatch):
    replica, calls = manager(), []
    monkeypatch.setattr(replica._group, "abort", lambda: calls.append("abort"))
    monkeypatch.setattr(torchft.Manager, "should_commit", lambda self, timeout=None: calls.append("vote") or True)
    replica.should_commit()
    assert calls == ["vote"]
    script.error = SimpleNamespace(original_exception=ValueError("no"))
    replica.should_commit()
    assert calls == ["vote", "abort", "vote"]


def test_ranks_whose_exchange_went_well_wait_for_one_whose_exchange_runs_into_its_limit(manager, script, monkeypatch):
    limits = []
    monkeypatch.setattr(torchft.Manager, "should_commit", lambda self, timeout=None: limits.append(timeout) or True)
    manager().should_commit()
    assert limits[0] > script.options["timeout"], "of an exchange"


def test_attempts_in_which_a_peer_failed_do_not_count(manager, script):
    script.commits = [False]
    replica = manager(commit_retries=0)
    for attempt in range(5):
        replica.client._formed([peer := f"attempt_{attempt}_replica_2"])
        threading.Timer(0.01, replica.context.members.gone, [peer]).start()
        assert not replica.should_commit()


def test_a_commit_starts_the_count_again(manager, script):
    script.commits = [False, False, True, False, False, True]
    replica = manager(commit_retries=2)
    assert [replica.should_commit() for _ in range(6)] == [False, False, True, False, False, True]


def test_no_retries_means_that_the_first_failure_ends_it(manager, script):
    script.commits = [False]
    with pytest.raises(TooManyFailedCommits):
        manager(commit_retries=0).should_commit()


@pytest.mark.parametrize(
    ("error", "participants", "why"),
    [
        (RuntimeError("gloo said no"), 4, "gloo said no"),
        (RuntimeError(), 4, "RuntimeError"),
        (RuntimeError("x" * 500), 4, "x" * 300),
        (None, 3, "the exchange failed on another of its ranks"),
    ],
)
def test_why_not(manager, script, error, participants, why):
    script.error, script.participants = error, participants
    assert manager(num_replicas=4, min_replicas=3).failure_reason() == why


def test_the_first_error_is_the_cause_and_not_that_its_group_was_given_up(manager, script, monkeypatch):
    script.error, script.commits = RuntimeError("connection reset by peer"), [False]
    made = manager()
    monkeypatch.setattr(made._group, "abort", lambda: setattr(script, "error", RuntimeError("aborted")))
    assert not made.should_commit()
    assert made.failure_reason() == "connection reset by peer"
    script.error, script.commits = None, [True]
    assert made.should_commit() and made._cause is None
