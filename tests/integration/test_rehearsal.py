"""The estimates of memory against one rank of the real trainer at full size: see ``tests/simulators/rehearsal``."""

import pytest

from tests.simulators.rehearsal import rehearse

pytestmark = pytest.mark.integration

SMALL = 1.487e9
"""The parameters of Llama 8B with 2 layers."""
ON_HOST = "fault_tolerance.outer_state=host"


@pytest.mark.parametrize(("recipe", "layers"), [("llama3_8b_diloco", 0), ("deepseek_v3_671b_float8_1024", 7)])
def test_rank_takes_the_memory_that_validate_gives(recipe, layers):
    counts = rehearse(recipe, layers=layers, host_bytes=4e12)  # with room for copies
    estimate = counts["estimate"]
    assert counts["peak"] == pytest.approx(estimate["peak"], rel=0.05)
    assert counts["written"] == pytest.approx(estimate["written"], rel=0.05)
    assert counts["slots"] <= 1.15 * estimate["slots"]
    assert estimate["changing"] == pytest.approx(12 * counts["parameters"], rel=0.01)


def test_host_has_the_peak_that_validate_gives():
    """The figures are in bytes per parameter."""
    counts = rehearse("llama3_8b_diloco", ON_HOST, layers=2, host_bytes=80 * SMALL, failures=True)
    assert max(counts["host"].values()) == pytest.approx(counts["estimate"]["host_peak"], rel=0.1)
    assert counts["warnings"] == counts["estimate"]["host_warnings"] == []
    peaks = {name: round(size / 8 / counts["parameters"]) for name, size in counts["host"].items()}
    assert (max(peaks.values()), peaks["returning"]) == (40, 36)
