"""What the trainers of the benchmarks on outliers import."""

from __future__ import annotations

from monarch_titan.config_registry import llama3_debug_diloco
from tests.support.titan import model_of, shrink


def llama3():
    """75,000 parameters."""
    config = llama3_debug_diloco()
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    shrink(model_of(config), layers=1, dim=64)
    return config
