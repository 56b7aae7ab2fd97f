"""A model of a few thousand parameters, whose checkpoints are small enough to be kept beside the tests.

The archives of released runs name this module, so it cannot move.
"""

from monarch_titan.config_registry import llama3_debug_diloco
from tests.support.titan import model_of, shrink


def llama3(hidden_dim=16):
    """One layer, eight numbers wide."""
    config = llama3_debug_diloco()
    config.torchtitan.module = __name__
    config.torchtitan.config = "llama3"
    shrink(model_of(config), layers=1, dim=8, hidden_dim=hidden_dim)
    return config


def wider():
    """A model that the released runs do not fit."""
    return llama3(hidden_dim=24)
