"""The loss bench compares like with like."""

from __future__ import annotations

import pytest

from tests.bench import loss, loss_tasks
from tests.bench.loss_training import loss_of, train

pytestmark = [pytest.mark.slow, pytest.mark.not_in_ci]


@pytest.fixture(autouse=True)
def short_validation(monkeypatch):
    monkeypatch.setattr(loss_tasks, "HELD_OUT", 16)


def test_every_variant_has_its_own_result_file():
    assert len({loss.path_of(loss.parse(name), 0) for name in loss.VARIANTS}) == len(loss.VARIANTS)


def test_outer_steps_and_float8_shorten_the_time_on_the_link():
    variants = [loss.parse(f"steps=20,batch=4,{name}") for name in ("replicas=1", "sync_steps=20", "float8=true")]
    every_step, diloco, float8 = (loss.link_seconds(variant, train(variant, 0)["payload"]) for variant in variants)
    assert every_step == pytest.approx(20 * 123_200 * 32 * 1.5 / 1e9)
    assert (every_step / diloco, diloco / float8) == pytest.approx((20, 4 * 128 / 132), rel=0.02)


def test_slow_replica_trains_its_share_and_muon_changes_the_update():
    def run(options):
        batches = []
        variant = loss.parse(f"steps=20,batch=4,sync_steps=10,{options}")
        losses = train(variant, 0, lambda model, batch: batches.append(1) or loss_of(model, batch))["losses"]
        return len(batches), losses[-1][1]

    (every, adamw), (cut, _), (_, muon) = run("slow=1.0"), run("slow=0.3"), run("muon=true")
    assert (every, cut) == (80, 66) and muon != adamw


def test_orthogonalizing_changes_the_curve_from_the_first_outer_step_on():
    options = "steps=20,batch=4,sync_steps=10"
    plain, changed = (train(loss.parse(f"{options},orthogonalize={each}"), 0)["losses"] for each in ("false", "true"))
    assert [one == other for one, other in zip(plain, changed, strict=True)] == [True] * 4 + [False] * 6


def test_curve_changes_at_the_first_kill_and_not_before():
    options = "steps=20,batch=4,sync_steps=4,fragments=2,delay=1,float8=true"
    calm, killed = (train(loss.parse(f"{options},kill_every={windows}"), 0)["losses"] for windows in (0, 4))
    assert [one == other for one, other in zip(calm, killed, strict=True)] == [True] * 3 + [False] * 7
