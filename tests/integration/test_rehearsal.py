"""One rank of each published run at its full size: see ``tests/simulators/rehearsal``."""

import pytest

from tests.simulators.rehearsal import HostIsFull, expected

pytestmark = pytest.mark.integration


@pytest.mark.ci
def test_llama_8b_on_4_replicas_of_8_gpus():
    expected.llama_8b()


@pytest.mark.parametrize("float8", [False, True])
def test_synchronous_llama_8b(float8):
    expected.synchronous_llama_8b(float8=float8)


def test_checkpoints_without_copies():
    expected.checkpoints_without_copies()


SMALL = 1.487e9
"""The parameters of Llama 8B with 2 layers."""
ON_HOST = "fault_tolerance.outer_state=host"


@pytest.mark.parametrize(
    ("free", "options", "peak", "returning"),
    [(17, (), 16, 16), (27, (ON_HOST,), 24, 16), (40, (ON_HOST,), 24, 16), (80, (ON_HOST,), 40, 36)],
    ids=["only heals", "blocks", "saves in the background", "copies"],
)
def test_host_has_the_peak_that_validate_gives(free, options, peak, returning):
    peaks = expected.host_of("llama3_8b_diloco", free * SMALL, *options, layers=2)
    assert (max(peaks.values()), peaks["returning"]) == (peak, returning)


def test_host_that_cannot_heal_is_told_so_twice_before():
    with pytest.raises(HostIsFull) as caught:
        expected.host_of("llama3_8b_diloco", 20 * SMALL, ON_HOST, layers=2)
    (counts,) = caught.value.args
    assert counts["host"]["checkpoint"] < counts["host_bytes"], "it could train"
    assert "healing would run out" in counts["estimate"]["host_warnings"][0]
    assert "healing will probably fail" in counts["warnings"][0]


@pytest.mark.since(4, "Llama 70B fits an H100 only with the recomputation of 0.4")
@pytest.mark.timeout(1200)
def test_llama_70b_fits_an_h100_with_torchs_allocator():
    expected.allocator_needs_no_more("llama3_70b_diloco", "monarch.target_gpu=H100-80GB")


@pytest.mark.timeout(1200)
def test_deepseek_671b_on_1024_gpus():
    expected.deepseek_671b()


@pytest.mark.since(4, "Llama 70B fits an H100 only with the recomputation of 0.4")
@pytest.mark.parametrize("method", ["diloco", "none"])
def test_llama_70b_on_replicas_of_16_h100s(method):
    expected.full_gpus("llama3_70b_diloco", f"fault_tolerance.semi_sync_method={method}")


@pytest.mark.parametrize(("recipe", "layers"), [("llama3_8b_diloco", 0), ("deepseek_v3_671b_float8_1024", 7)])
def test_orthogonalized_outer_step(recipe, layers):
    expected.orthogonalized(recipe, layers)
