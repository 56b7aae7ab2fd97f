"""Pinning in advance only saves time, so it must not fail a rank. ``test_accelerator.py`` has the real runs."""

from unittest.mock import Mock

import torch

from monarch_titan.config.loader import load
from monarch_titan.training.state.pinning import pin_slots
from tests.support.titan import optim


def test_unknown_configuration_of_the_optimizer_leaves_the_rest_to_the_first_snapshot():
    config = load("llama3_debug")
    optim(config).optimizer = object()
    slots = Mock(keeps_copies=True)
    pin_slots(slots, config, [torch.nn.Linear(2, 2)], device := torch.device("cpu"))
    slots.prepare.assert_called_once_with([], device)
