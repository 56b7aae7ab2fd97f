"""The order of timeouts, and limits that mean what they say."""

import pytest

from monarch_titan.config.loader import find, load_given
from monarch_titan.config.timeouts import contradictions


def loaded(*overrides, recipe="llama3_debug"):
    return load_given(find(recipe, overrides))


@pytest.mark.parametrize("recipe", ["llama3_debug", "llama3_8b_diloco", "diloco_case_study"])
def test_defaults_and_recipes_keep_the_order(recipe):
    assert contradictions(loaded(recipe=recipe).config) == []


def test_collectives_outlast_a_longer_stall_timeout():
    comm = loaded("monarch.recovery.stall_timeout_seconds=2000").config.comm
    assert (comm.train_timeout_seconds, comm.init_timeout_seconds) == (2060, 2060)


def test_contradiction_names_both_options_and_keeps_their_values():
    result = loaded("comm.train_timeout_seconds=100")
    assert result.config.comm.train_timeout_seconds == 100
    assert (
        "monarch.recovery.stall_timeout_seconds (600 s) should be shorter than comm.train_timeout_seconds (100 s), "
        "or one rank that is late with a batch or a checkpoint fails its replica"
    ) in result.notes


def test_milliseconds_are_compared_with_seconds():
    config = loaded("monarch.lighthouse.max_join_wait_ms=900000", "monarch.max_quorum_wait_seconds=900").config
    assert [line.split()[0] for line in contradictions(config)] == ["monarch.lighthouse.max_join_wait_ms"]
    config.monarch.max_quorum_wait_seconds += 1
    assert contradictions(config) == []


def test_short_limits_are_taken_literally():
    monarch = loaded("monarch.lighthouse.max_join_wait_ms=60000", "monarch.max_quorum_wait_seconds=600").config.monarch
    assert (monarch.join_timeout_ms, monarch.max_quorum_wait_seconds) == (60_000, 600)
