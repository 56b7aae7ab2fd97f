"""The decision about a failure, as a table: a series of failures, and who is to blame after each."""

from dataclasses import replace

import pytest

from monarch_titan.control.causes import Kind
from monarch_titan.control.copies import StateFault
from monarch_titan.control.decision import Blame, Incident, Situation, decide
from monarch_titan.control.recovery import Action, RecoveryPolicy

POLICY = RecoveryPolicy()
HOUR = 3600
PEERS_TRAIN = {"peers_with_state": frozenset({"peer"}), "has_healthy_peer": True, "has_advanced": True}


def at(step, hosts, *, trained=0, batch=None, owner="a", rank=0, **fields):
    """Return a failure. Each letter of ``hosts`` is a host with one rank, and a step of None is a start."""
    return Incident(
        owner=owner,
        hosts=tuple(hosts),
        rank=rank,
        suspects=frozenset(hosts if rank is None else hosts[rank]),
        step=step,
        batches=range(0) if batch is None else range(batch, batch + 1),
        trained=trained,
        **{"had_worked": step is None} | fields,
    )


def decisions(*failures, **situation):
    """Return the decision about each failure. By default no progress lies between them, and no peer has a state."""
    results = []
    earlier = []
    for failure in failures:
        own = [each for each in earlier if each.owner == failure.owner]
        counts = {"failures": len(own) + 1, "counted": sum(each.counted for each in own)}
        fields = {"policy": POLICY, "is_cluster": True, "has_trained": True, **counts, **situation}
        run = Situation(advice=fields["policy"].next(fields["failures"]), **fields)
        results.append(decide(failure, tuple(earlier), run))
        earlier.append(replace(failure, counted=results[-1].counts))
    return results


def blames(*failures, **situation):
    """Return a letter for each failure: c, d, o or h for its blame, or a dot."""
    return "".join(each.blame.value[:1] or "." for each in decisions(*failures, **situation))


def in_all(step, hosts, **fields):
    return [at(step, host, owner=f"replica on {host}", **fields) for host in hosts]


# The code


@pytest.mark.parametrize("kind", [kind for kind in Kind if kind is not Kind.OUTAGE])
def test_one_replay_proves_the_code_whatever_the_error(kind):
    assert blames(at(741, "a", trained=740, kind=kind), at(741, "a", trained=240, kind=kind)) == ".c"


@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        pytest.param(in_all(741, "abc", trained=740), "...", id="all at one moment"),
        pytest.param([at(741, "a", trained=740), at(740, "a", trained=239)], "..", id="another step"),
        pytest.param([at(741, "a", trained=740, step_passed=True), at(741, "a", trained=240)], "..", id="passed since"),
        pytest.param([at(741, "a", trained=2)] * 4 + [at(741, "b", trained=2)], "....c", id="short replays need hosts"),
        pytest.param(in_all(741, "ab", trained=2) * 3, "....cc", id="and two repeats"),
        pytest.param(in_all(741, "ab", trained=2, kind=Kind.MISTAKE) * 2, "....", id="also with a type"),
        pytest.param(
            [each for n in range(2) for each in in_all(741, "ab", trained=2, kind=Kind.MISTAKE, returns=n)],
            "..cc",
            id="which saves one after a return to the checkpoint",
        ),
        pytest.param(in_all(741, "ab", kind=Kind.MISTAKE) * 3, "......", id="but not the control"),
        pytest.param(in_all(1, "abc", kind=Kind.NO_MEMORY) * 5, "." * 15, id="another process holds the memory"),
        pytest.param(in_all(741, "abc") * 5, "." * 15, id="restarts from copies are no control"),
        pytest.param([at(741, "a", trained=240, kind=Kind.OUTAGE)] * 3, "ooo", id="an error of storage"),
        pytest.param([at(741, "a", trained=240, fault=StateFault.DIFFERS)] * 3, "...", id="a wrong state"),
    ],
)
def test_code_needs_a_repeat_and_a_control(failures, expected):
    assert blames(*failures) == expected


def test_first_step_after_a_checkpoint_is_the_codes_without_a_control():
    results = decisions(*in_all(501, "abc") * 4, saved=500)
    assert [each.blame for each in results] == [Blame.UNKNOWN] * 9 + [Blame.CODE] * 3
    assert not any(each.suspects for each in results)


def test_peer_that_may_get_past_the_step_prevents_the_verdict():
    assert blames(*[at(741, "a", trained=240)] * 3, peers_with_state=frozenset({"b"})) == "..."


@pytest.mark.parametrize(("situation", "saves"), [({"has_copy": True}, True), ({}, False)])
def test_verdict_restarts_a_replica_only_to_save_its_copy(situation, saves):
    last = decisions(*[at(741, "a", trained=240)] * 2, **situation)[-1]
    assert (last.action, last.saves_only) == (Action.RESPAWN if saves else Action.GIVE_UP, saves)
    assert not last.may_return and not last.doubts_copy


# The data


def test_batch_that_fails_twice_on_other_hosts_which_train_is_the_datas():
    failures = [at(step, host, trained=8, batch=28) for step, host in zip(range(29, 200, 20), "aaaabb", strict=False)]
    assert blames(*failures, **PEERS_TRAIN) == ".....d"


def test_two_bad_hosts_in_a_row_are_not_the_data_and_a_peer_decides():
    failures = [at(29 + number, host, batch=28) for number, host in enumerate("aaaabb")]
    results = decisions(*failures, at(121, "p", owner="peer", trained=120, batch=28), **PEERS_TRAIN)
    assert [each.blame for each in results] == [Blame.UNKNOWN] * 6 + [Blame.DATA]
    assert [each.awaits_peer for each in results] == [False] * 5 + [True, False]


def test_batch_that_a_peer_has_trained_is_cleared():
    failures = [at(29, "a", batch=28, batch_passed=True)] * 4 + [at(49, "b", trained=8, batch=28)] * 2
    assert "d" not in blames(*failures, **PEERS_TRAIN)


def test_other_rank_on_a_replica_that_has_kept_most_of_its_hosts_proves_nothing():
    failures = [at(29, hosts, rank=rank, batch=28) for hosts, rank in (("abc", 0), ("dbc", 1), ("dec", 2), ("def", 0))]
    assert blames(*failures, **PEERS_TRAIN) == "...."


def test_unreadable_file_is_the_datas_once_it_has_outlasted_an_outage():
    failures = [at(29 + hours, "a", trained=8, batch=28, kind=Kind.OUTAGE, time=hours * HOUR) for hours in (0, 5, 7)]
    assert blames(*failures, **PEERS_TRAIN) == "..d"


# Outages


def test_starts_that_fail_everywhere_are_an_outage_that_costs_no_host_and_no_copy():
    results = decisions(*in_all(None, "abc") * 20)
    assert {each.blame for each in results[1:]} == {Blame.OUTAGE}
    assert {(each.action, each.counts, each.doubts_copy) for each in results[1:]} == {(Action.RESPAWN, False, False)}


def test_only_replica_tries_other_hosts_before_it_stays():
    results = decisions(*(at(None, host) for host in "aaaabbbbcccccccc"), is_single=True)
    assert [each.suspects for each in results if each.action is Action.REALLOCATE] == [{"a"}, {"b"}]
    assert [each.blame for each in results] == [Blame.UNKNOWN] * 4 + [Blame.OUTAGE] * 12


@pytest.mark.parametrize("situation", [{"has_trained": False}, {"is_stopping": True}, {"is_finishing": True}])
def test_nothing_is_excused_before_the_first_step_or_at_the_end(situation):
    assert all(each.counts for each in decisions(*in_all(None, "abc", kind=Kind.OUTAGE), **situation))


def test_replica_that_starts_on_no_hosts_beside_training_peers_is_given_up_after_an_outages_time():
    failures = [at(None, chr(0x100 + number // 4), time=number * HOUR / 2) for number in range(30)]
    results = decisions(*failures, **PEERS_TRAIN)
    assert [each.counts for each in results] == [False] * 13 + [True] * 17
    assert [each.action for each in results].index(Action.GIVE_UP) == 13 + 15


def test_local_replica_that_fails_alone_counts():
    assert all(each.counts for each in decisions(*[at(None, "a")] * 5, is_cluster=False, **PEERS_TRAIN))


# Hosts


def spread(hosts, **fields):
    """Return failures at different batches, with progress between them."""
    return [at(99 * n, each, trained=50, batch=99 * n, progress=n, **fields) for n, each in enumerate(hosts, 1)]


def test_host_that_keeps_failing_is_excluded_whatever_progress_lies_between():
    results = decisions(*spread(["ab"] * 4, rank=1), failures=1)
    assert [each.blame for each in results] == [Blame.UNKNOWN] * 3 + [Blame.HOST]
    assert (results[-1].action, results[-1].suspects) == (Action.REALLOCATE, {"b"})


@pytest.mark.parametrize(
    "failures",
    [spread("abababababab"), spread("aaaaaa", kind=Kind.OUTAGE), [at(n, "a", batch=7) for n in range(6)]],
    ids=["all hosts fail alike", "errors of storage", "one batch"],
)
def test_host_needs_different_batches_and_others_that_fail_less(failures):
    assert "h" not in blames(*failures, failures=1, **PEERS_TRAIN)


@pytest.mark.parametrize(("ranks", "suspects"), [((1, 0, 1, 1), {"b"}), ((None,) * 4, {"a", "b"})])
def test_respawns_exclude_the_host_of_most_failures(ranks, suspects):
    assert decisions(*(at(None, "ab", rank=rank) for rank in ranks), **PEERS_TRAIN)[-1].suspects == suspects


# Returns to a checkpoint


def test_failures_without_a_fixed_step_end_the_run_after_some_returns():
    failures = [at(600 + number, "a", trained=100, returns=number) for number in range(5)]
    assert [each.may_return for each in decisions(*failures, failures=1, is_cluster=False)] == [True] * 4 + [False]


def test_decision_changes_no_argument():
    failures = [at(741, "a", trained=240) for _ in range(2)]
    before = repr(failures)
    decide(failures[1], failures[:1], Situation(policy=POLICY, advice=Action.RESPAWN, failures=2))
    assert repr(failures) == before
