"""A moving average is read in place of the weights that have one."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from monarch_titan.errors import ConfigError
from monarch_titan.titan.saving.averages import ANY, AverageReader
from monarch_titan.titan.saving.checkpoint_reader import load_alone

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # about saving in a single process

NAMES = "tok_embeddings.weight", "lm_head.weight", "frozen"


def saved(folder, averages):
    state = dict.fromkeys(NAMES, 1.0) | averages
    dcp.save({key: torch.full((2, 2), value) for key, value in state.items()}, checkpoint_id=folder, no_dist=True)
    return folder


def ema(decay):
    return f"ema.state.tok_embeddings.weight.ema_params.{decay}"


@pytest.mark.parametrize(
    ("averages", "name", "is_tied", "expected"),
    [
        ({"average.lm_head.weight": 2.0}, ANY, False, [1, 2, 1]),
        ({ema("decay_0p5"): 2.0}, ANY, True, [2, 2, 1]),
        ({ema("decay_0p5"): 2.0, ema("decay_0p9"): 3.0}, "decay_0p9", False, [3, 1, 1]),
    ],
)
def test_average_replaces_its_weights(tmp_path, averages, name, is_tied, expected):
    reader = AverageReader(saved(tmp_path, averages), name, is_tied=is_tied)
    reader.require_updated()
    load_alone(state := {each: torch.empty(2, 2) for each in NAMES}, reader)
    assert [state[each].mean().item() for each in NAMES] == expected


@pytest.mark.parametrize(
    ("averages", "message"),
    [
        ({}, "has no moving average"),
        ({ema("decay_0p5"): 2.0, ema("decay_0p9"): 3.0}, "one of decay_0p5, decay_0p9, got none"),
        ({"average.fused.weight": 2.0}, "no saved weight has the name fused.weight"),
        ({"average.frozen": 0.0}, "was never updated"),
    ],
)
def test_average_that_cannot_be_exported_is_refused(tmp_path, averages, message):
    with pytest.raises(ConfigError, match=message):
        AverageReader(saved(tmp_path, averages), ANY).require_updated()
