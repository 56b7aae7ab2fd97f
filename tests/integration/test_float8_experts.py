"""FP8 experts with torchao's real classes, of which only the GPU kernels are replaced."""

import pytest

from tests.support.runs.as_on_gpus import float8_experts_train_heal_continue_and_export

pytestmark = pytest.mark.integration


def test_they_train_heal_continue_and_export(tmp_path):
    float8_experts_train_heal_continue_and_export(tmp_path)
