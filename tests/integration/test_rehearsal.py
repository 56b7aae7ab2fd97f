"""One rank of each published run at its full size: see ``tests/simulators/rehearsal``."""

import pytest

from tests.simulators.rehearsal import expected

pytestmark = pytest.mark.integration


@pytest.mark.ci
def test_llama_8b_on_4_replicas_of_8_gpus():
    expected.llama_8b()


@pytest.mark.parametrize("float8", [False, True])
def test_synchronous_llama_8b(float8):
    expected.synchronous_llama_8b(float8=float8)


def test_checkpoints_without_copies():
    expected.checkpoints_without_copies()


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
