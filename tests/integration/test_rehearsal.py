"""One rank of each published run at its full size: see ``tests/simulators/rehearsal``."""

import pytest

from tests.simulators.rehearsal import expected

pytestmark = pytest.mark.integration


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
