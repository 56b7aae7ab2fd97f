"""The decision about a failure, as a table: a series of failures, and who is to blame after each."""

from dataclasses import replace

import pytest

from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.controller.failures.blame import FailureContext, decide
from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident

POLICY = RecoveryPolicy()
HOUR = 3600
PEERS_TRAIN = {"peers_with_state": frozenset({"peer"}), "has_healthy_peer": True, "has_advanced": True}


def at(step, hosts, *, trained=0, batch=None, owner="a", rank=0, **fields):
    """Return a failure. Each letter of ``hosts`` is a host with one rank, and a step of None is a start."""
    return FailureIncident(
        owner=owner,
        hosts=tuple(hosts),
        rank=rank,
        suspects=frozenset(hosts if rank is None else hosts[rank]),
        step=step,
        batches=range(0) if batch is None else range(batch, batch + 1),
        trained=trained,
        **{"had_worked": step is None} | fields,
    )


def decisions(*failures, minutes=1, age=24 * HOUR, **situation):
    """Return the decision about each failure. By default no progress lies between them, and no peer has a state.

    Args:
        minutes: between two failures of one owner.
    """
    results = []
    earlier = []
    for given in failures:
        own = [(each, result) for each, result in zip(earlier, results, strict=True) if each.owner == given.owner]
        time = 60 * minutes * len(own)
        failure = replace(given, time=time, began=time + given.began, age=age)
        counts = {"failures": len(own) + 1, "counted": sum(result.counts for _, result in own)}
        fields = {"policy": POLICY, "is_cluster": True, "has_trained": True, **counts, **situation}
        has_own_limit = fields["policy"].max_failures != POLICY.max_failures
        run = FailureContext(advice=fields["policy"].next(fields["failures"]), has_own_limit=has_own_limit, **fields)
        results.append(result := decide(failure, tuple(earlier), run))
        moved = result.action is Action.REALLOCATE
        earlier.append(replace(failure, counted=result.counts, moved=moved, awaited_peer=result.awaits_peer))
    return results


def blames(*failures, **situation):
    """Return a letter for each failure: c, d, o or h for its blame, or a dot."""
    return "".join(each.blame.value[:1] or "." for each in decisions(*failures, **situation))


def in_all(step, hosts, **fields):
    return [at(step, host, owner=f"replica on {host}", **fields) for host in hosts]


def first(wanted, results):
    """Return the number of the first decision with this blame or action, from 0; or None."""
    return next((number for number, each in enumerate(results) if wanted in (each.blame, each.action)), None)


# The code

AT_STEP = at(741, "a", trained=240)
LOCAL = {"is_cluster": False}
RESUMED = {"has_trained": False, "resumes": True}


@pytest.mark.parametrize("kind", [kind for kind in FailureKind if not kind.is_external])
def test_step_is_named_at_its_first_repeat_and_blamed_after_an_hour_whatever_the_error(kind):
    results = decisions(*[replace(AT_STEP, kind=kind)] * 61, **LOCAL)
    assert [each.repeat and each.repeat.place for each in results[:2]] == [None, "step 741"]
    assert first(FailureBlame.CODE, results) == first(Action.GIVE_UP, results) == 60


@pytest.mark.parametrize(
    ("situation", "number"),
    [
        pytest.param({"age": 1200}, 20, id="a younger run"),
        pytest.param({"policy": RecoveryPolicy(max_outage_seconds=600)}, 10, id="max_outage_seconds"),
        pytest.param({"policy": RecoveryPolicy(max_outage_seconds=60)}, 1, id="even below 5 minutes"),
        pytest.param({"age": 0, "minutes": 0.1}, 4, id="a new job at its fifth try"),
        pytest.param({"age": 0, "minutes": 3}, 2, id="or after 5 minutes"),
    ],
)
def test_time_is_shorter(situation, number):
    assert first(FailureBlame.CODE, decisions(*[AT_STEP] * 30, **LOCAL, **situation)) == number


@pytest.mark.parametrize(
    "failures",
    [
        pytest.param(in_all(741, "abc", trained=740), id="all at one moment"),
        pytest.param([AT_STEP, at(740, "a", trained=239)], id="another step"),
        pytest.param([replace(AT_STEP, step_passed=True), AT_STEP], id="passed since"),
        pytest.param([replace(AT_STEP, kind=FailureKind.NO_HOSTS)] * 9, id="lost hosts"),
        pytest.param([replace(AT_STEP, kind=FailureKind.OUTAGE)] * 9, id="an error of storage"),
        pytest.param([replace(AT_STEP, fault=StateFault.DIFFERS)] * 9, id="a wrong state"),
        pytest.param([at(501, "a", had_worked=True)] * 9, id="a step that has worked"),
    ],
)
def test_no_repeat(failures):
    assert not any(each.repeat for each in decisions(*failures, minutes=90, **LOCAL))


def test_hang_counts_from_the_begin_of_its_step():
    assert blames(*[replace(AT_STEP, kind=FailureKind.HANG, began=-600)] * 3, minutes=65, **LOCAL) == "..c"


def test_each_peer_with_a_state_must_have_failed_twice():
    peer = replace(AT_STEP, owner="b")
    with_peer = {"peers_with_state": frozenset({"b"}), "minutes": 90, **LOCAL}
    assert blames(*[AT_STEP] * 3, **with_peer) == "..."
    assert blames(peer, AT_STEP, AT_STEP, **with_peer) == "..."
    assert blames(peer, peer, AT_STEP, AT_STEP, **with_peer)[-1] == "c"


@pytest.mark.parametrize(("minutes", "move", "verdict"), [(1, 3, 60), (40, 1, 2), (90, 1, 2)])
def test_only_replica_tries_other_hosts_in_time(minutes, move, verdict):
    """There are none, so it gets the same again."""
    results = decisions(*[AT_STEP] * 61, minutes=minutes)
    assert (first(Action.REALLOCATE, results), first(FailureBlame.CODE, results)) == (move, verdict)


@pytest.mark.parametrize(("hosts", "verdict"), [("abbbbb", 4), ("aaaaaa", 4), ("abcccc", 2)])
def test_gpus_that_report_their_own_faults_get_three_sets_of_hosts_or_six_hours(hosts, verdict):
    failures = [at(741, host, kind=FailureKind.GPU_FAULT) for host in hosts]
    assert first(FailureBlame.CODE, decisions(*failures, minutes=100)) == verdict


@pytest.mark.parametrize(
    ("on_new_hosts", "situation", "verdict"),
    [
        pytest.param({}, {}, 3, id="an unclear error"),
        pytest.param({}, {"policy": RecoveryPolicy(max_outage_seconds=60)}, 3, id="with a short limit"),
        pytest.param({"trained": 5}, {}, 2, id="after other steps"),
        pytest.param({"kind": FailureKind.MISTAKE}, {}, 2, id="a KeyError"),
        pytest.param({}, {"age": 0}, 2, id="a new job"),
    ],
)
def test_first_step_after_a_long_queue_gets_a_second_try(on_new_hosts, situation, verdict):
    failures = [at(741, "a")] * 2 + [at(741, "b", **on_new_hosts)] * 3
    assert first(FailureBlame.CODE, decisions(*failures, minutes=120, **situation)) == verdict


@pytest.mark.parametrize(("hosts", "trained", "moves"), [("ab", 240, False), ("abc", 0, False), ("ab", 0, True)])
def test_replicas_keep_their_hosts_if_others_fail_alike(hosts, trained, moves):
    assert any(each.suspects for each in decisions(*in_all(741, hosts, trained=trained) * 9)) == moves


@pytest.mark.parametrize("limit", [3, 20])
def test_users_limit_of_failures_does_not_wait_for_the_hour_and_still_saves_the_copy(limit):
    results = decisions(*[AT_STEP] * 30, policy=RecoveryPolicy(max_failures=limit, respawns=3), has_last_copy=True)
    assert first(FailureBlame.CODE, results) == limit - 1 and results[limit - 1].saves_only


@pytest.mark.parametrize(("age", "seconds"), [(24 * HOUR, 3540), (600, 540), (100, 0)])
def test_time_that_is_left_at_the_first_repeat(age, seconds):
    assert decisions(AT_STEP, AT_STEP, age=age)[1].repeat.seconds_left == seconds


@pytest.mark.parametrize(("age", "number"), [(0, 15), (24 * HOUR, 60)])
def test_default_limit_waits_for_the_hour_also_without_a_step(age, number):
    mistake = at(None, "a", kind=FailureKind.MISTAKE, had_worked=False)
    assert first(Action.GIVE_UP, decisions(*[mistake] * 70, age=age)) == number


def test_lost_host_after_that_hour_gives_no_replica_up():
    mistake = at(None, "a", kind=FailureKind.MISTAKE, had_worked=False)
    assert first(Action.GIVE_UP, decisions(*[mistake] * 59, *[replace(mistake, kind=FailureKind.NO_HOSTS)] * 9)) is None


@pytest.mark.parametrize("saves", [True, False])
def test_verdict_restarts_a_replica_only_to_save_its_copy(saves):
    last = decisions(AT_STEP, AT_STEP, minutes=90, has_last_copy=saves, **LOCAL)[-1]
    assert (last.action, last.saves_only) == (Action.RESPAWN if saves else Action.GIVE_UP, saves)
    assert not last.may_return and last.doubts_copy != saves


def test_stop_saves_the_copy_before_a_step_that_keeps_failing():
    results = decisions(AT_STEP, AT_STEP, has_last_copy=True, is_stopping=True, is_ending=True)
    assert [(each.saves_only, each.blame) for each in results] == [
        (False, FailureBlame.UNKNOWN),
        (True, FailureBlame.UNKNOWN),
    ]


# The data


def at_batch(hosts, **fields):
    """Return failures at batch 28, each at a later step."""
    return [at(29 + 20 * number, host, batch=28, **fields) for number, host in enumerate(hosts)]


def test_batch_is_named_at_once_and_a_peer_tries_it_after_an_hour():
    by_peer = at(999, "p", owner="peer", trained=120, batch=28, began=70 * 60)
    results = decisions(*at_batch("aaaabbb"), by_peer, minutes=10, **PEERS_TRAIN)
    assert results[1].repeat.place == "batch 28 of shard 0"
    assert [each.awaits_peer for each in results] == [False] * 6 + [True, False]
    assert first(FailureBlame.DATA, results) == 7


@pytest.mark.parametrize(
    ("kind", "hours"),
    [(FailureKind.UNCLEAR, 1), (FailureKind.MISTAKE, 1), (FailureKind.HANG, 6), (FailureKind.OUTAGE, 6)],
)
def test_batch_that_no_peer_takes_over_is_blamed_at_the_next_try(kind, hours):
    results = decisions(*at_batch("aaaa" + "b" * 76, kind=kind), minutes=5, **PEERS_TRAIN)
    assert first(FailureBlame.DATA, results) == first(Action.GIVE_UP, results) == 12 * hours + 1


def test_batch_that_has_failed_on_one_gpu_alone_is_not_blamed():
    results = decisions(*at_batch("a" * 80), **LOCAL, **PEERS_TRAIN)
    assert first(FailureBlame.DATA, results) is None and first(Action.GIVE_UP, results) == 61


def test_batch_that_has_also_stopped_the_last_peer_stays_the_place():
    by_peer = at(130, "p", owner="peer", trained=3, batch=28, kind=FailureKind.HANG)
    results = decisions(*at_batch("aa", kind=FailureKind.HANG), *[by_peer] * 9, minutes=10)
    assert {each.repeat.place for each in results[2:]} == {"batch 28 of shard 0"} and first(
        FailureBlame.CODE, results
    ) is None


@pytest.mark.parametrize(
    "fields", [{"batch_passed": True}, {"kind": FailureKind.NO_HOSTS}], ids=["trained", "lost hosts"]
)
def test_batch_is_not_blamed(fields):
    assert not any(each.repeat for each in decisions(*at_batch("abcdef", **fields), minutes=90, **PEERS_TRAIN))


def test_batch_costs_at_most_two_sets_of_hosts():
    results = decisions(*at_batch("aaaabbbb" + "c" * 30), **PEERS_TRAIN)
    assert [each.suspects for each in results if each.suspects] == [{"a"}, {"b"}]


def test_other_rank_on_a_replica_that_has_kept_most_of_its_hosts_does_not_clear_them():
    failures = [at(29, hosts, rank=rank, batch=28) for hosts, rank in (("abc", 0), ("dbc", 1), ("dec", 2), ("fec", 0))]
    assert decisions(*failures, **PEERS_TRAIN)[-1].action is Action.REALLOCATE


# Outages


def test_starts_that_fail_everywhere_are_an_outage_that_costs_no_host_and_no_copy():
    results = decisions(*in_all(None, "abc") * 20)
    assert {each.blame for each in results[1:]} == {FailureBlame.OUTAGE}
    assert {(each.action, each.counts, each.doubts_copy) for each in results[1:]} == {(Action.RESPAWN, False, False)}


def test_only_replica_tries_other_hosts_before_it_stays():
    results = decisions(*(at(None, host) for host in "aaaabbbbcccccccc"), is_single=True)
    assert [each.suspects for each in results if each.action is Action.REALLOCATE] == [{"a"}, {"b"}]
    assert [each.blame for each in results] == [FailureBlame.UNKNOWN] * 4 + [FailureBlame.OUTAGE] * 12


@pytest.mark.parametrize("situation", [{"has_trained": False}, {"is_ending": True}])
def test_nothing_is_excused_before_the_first_step_or_at_the_end(situation):
    assert all(each.counts for each in decisions(*in_all(None, "abc", kind=FailureKind.OUTAGE), **situation))


def test_replica_that_starts_on_no_hosts_beside_training_peers_is_given_up_after_an_outages_time():
    failures = [at(None, chr(0x100 + number // 4)) for number in range(30)]
    results = decisions(*failures, minutes=30, **PEERS_TRAIN)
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
    assert [each.blame for each in results] == [FailureBlame.UNKNOWN] * 3 + [FailureBlame.HOST]
    assert (results[-1].action, results[-1].suspects) == (Action.REALLOCATE, {"b"})


@pytest.mark.parametrize(("others", "needed"), [(0, 4), (1, 6), (3, 10)])
def test_evidence_against_a_host_grows_with_the_failures_of_the_others(others, needed):
    assert blames(*spread("bc" * others + "a" * needed), failures=1).index("h") == 2 * others + needed - 1


@pytest.mark.parametrize(("replicas", "blamed"), [(2, False), (16, True)])
def test_bad_host_does_not_hide_behind_another_one(replicas, blamed):
    assert ("h" in blames(*spread("ab" * 20 + "aaaa"), failures=1, num_replicas=replicas)) == blamed


@pytest.mark.parametrize(("others", "blamed"), [(["bjkl", "cmno"], False), (["bjkl"], True)])
def test_fault_of_one_rank_in_most_replicas_blames_no_host(others, blamed):
    failures = spread(["aghi", *others] * 20 + ["aghi"] * 8)
    assert ("h" in blames(*failures, failures=1, num_replicas=4)) == blamed


def test_lead_is_no_evidence_if_most_hosts_fail_often():
    assert "h" not in blames(*spread("abcd" * 10 + "a" * 12), failures=1, num_replicas=5)


@pytest.mark.parametrize(
    "failures",
    [spread("abababababab"), spread("aaaaaa", kind=FailureKind.OUTAGE), [at(n, "a", batch=7) for n in range(6)]],
    ids=["all hosts fail alike", "errors of storage", "one batch"],
)
def test_host_needs_different_batches_and_others_that_fail_less(failures):
    assert "h" not in blames(*failures, failures=1, **PEERS_TRAIN)


@pytest.mark.parametrize(("ranks", "suspects"), [((1, 0, 1, 1), {"b"}), ((None,) * 4, {"a", "b"})])
def test_respawns_exclude_the_host_of_most_failures(ranks, suspects):
    assert decisions(*(at(None, "ab", rank=rank) for rank in ranks), **PEERS_TRAIN)[-1].suspects == suspects


# Returns to a checkpoint


@pytest.mark.parametrize(
    ("failure", "situation", "returns"),
    [
        pytest.param(AT_STEP, {}, 9, id="a run that has trained"),
        pytest.param(replace(AT_STEP, fault=StateFault.DIVERGED), {}, 0, id="a NaN"),
        pytest.param(AT_STEP, {"has_trained": False}, 0, id="a new job"),
        pytest.param(AT_STEP, RESUMED, 9, id="a resumed run, at a step"),
        pytest.param(at(None, "a"), RESUMED, 9, id="or at its start, by a host"),
        pytest.param(at(None, "a"), RESUMED | LOCAL, 0, id="which a local run cannot change"),
        pytest.param(at(None, "a", kind=FailureKind.OUTAGE), RESUMED | LOCAL, 9, id="or by its storage"),
        pytest.param(at(None, "a", kind=FailureKind.MISTAKE, had_worked=False), RESUMED, 0, id="or by a bug"),
        pytest.param(AT_STEP, {"is_stopping": True}, 1, id="a stop"),
    ],
)
def test_returns_to_a_checkpoint(failure, situation, returns):
    assert sum(each.may_return for each in decisions(*[failure] * 9, **situation)) == returns


@pytest.mark.parametrize(
    ("situation", "returns"),
    [
        pytest.param({"minutes": 5}, 12, id="the hour"),
        pytest.param({"minutes": 50}, 4, id="four returns"),
        pytest.param({"minutes": 0.5, "age": 20}, 10, id="five minutes in a young run"),
        pytest.param({"policy": RecoveryPolicy(max_failures=2, respawns=2)}, 2, id="the user's limit"),
    ],
)
def test_failures_without_a_fixed_step_end_the_run_after_some_returns(situation, returns):
    failures = [at(600 + number, "a", trained=100, returns=number) for number in range(20)]
    assert [each.may_return for each in decisions(*failures, failures=1, **LOCAL, **situation)].index(False) == returns


def test_decision_changes_no_argument():
    failures = [at(741, "a", trained=240) for _ in range(2)]
    before = repr(failures)
    decide(failures[1], failures[:1], FailureContext(policy=POLICY, advice=Action.RESPAWN, failures=2))
    assert repr(failures) == before


# A package that is missing


def test_import_that_fails_in_a_new_job_blames_no_host():
    results = decisions(*16 * [at(None, "a", kind=FailureKind.IMPORT, had_worked=False)], age=0, has_trained=False)
    assert [each.action for each in results] == [*15 * [Action.RESPAWN], Action.GIVE_UP]
    assert not any(each.suspects for each in results)


@pytest.mark.parametrize("situation", [RESUMED, PEERS_TRAIN])
def test_import_that_has_worked_elsewhere_moves_the_replica(situation):
    results = decisions(*4 * [at(None, "a", kind=FailureKind.IMPORT, had_worked=False)], **situation)
    assert (results[-1].action, results[-1].suspects) == (Action.REALLOCATE, {"a"})


def test_import_that_fails_on_the_next_host_too_moves_no_further():
    failures = [at(None, host, kind=FailureKind.IMPORT, had_worked=False) for host in 4 * "a" + 8 * "b"]
    assert [each.suspects for each in decisions(*failures, **RESUMED) if each.suspects] == [{"a"}]
