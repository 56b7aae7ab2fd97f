"""DiLoCo's published cost in ``plan``."""

from __future__ import annotations

import itertools

import pytest

from monarch_titan.cli.main import main
from monarch_titan.estimate.diloco_cost import fit, measurements, nearest, worth


def test_range_of_the_fit_has_every_published_run():
    for run in measurements():
        fitted = fit(run.parameters, run.replicas)
        assert fitted.low < run.worth < fitted.high
        assert not fitted.extrapolated


@pytest.mark.parametrize(("job", "run"), [((37e9, 3), (10e9, 4)), ((8e9, 8), (2.4e9, 8)), ((1e6, 2), (35e6, 2))])
def test_job_outside_the_published_runs_gets_the_nearest(job, run):
    found = nearest(*job)
    assert (found.parameters, found.replicas) == run
    assert fit(*job).extrapolated


@pytest.mark.parametrize("parameters", [1e9, 8e9, 37e9])
def test_worth_falls_with_each_replica_beyond_the_published_runs(parameters):
    worths = [worth(parameters, replicas) for replicas in (8, 9, 16, 64, 128)]
    assert worths[0] == nearest(parameters, 8).worth
    assert all(more < fewer for fewer, more in itertools.pairwise(worths))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "replicas", "has_cost", "warns"),
    [("diloco", 1, False, False), ("diloco", 4, True, False), ("diloco", 5, True, True), ("none", 8, True, False)],
)
@pytest.mark.ci(case="diloco-5")
def test_plan_gives_the_cost_of_diloco_and_warns_if_it_is_used(capsys, method, replicas, has_cost, warns):
    job = ["llama3_8b_diloco", f"fault_tolerance.semi_sync_method={method}"]
    assert main(["plan", *job, "--hosts", str(replicas), "--speed", "1000"]) == 0
    told = capsys.readouterr().out
    assert (f"fit for {replicas} replicas and 8.03B active" in told) == has_cost
    assert ("More than 4 replicas" in told) == warns
