"""Lets a callback's saved state win over what its ``on_begin`` sets: it is loaded before that hook, and again after."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from typing import Any

import torch

MAX_DEPTH = 4
"""Of the dictionaries and lists in a callback's attributes, which may contain each other."""


@contextlib.contextmanager
def loading_again(callback: Any, read: Callable[[], Any]) -> Generator[None]:
    """Enclose ``on_begin``, and then load the state that ``read`` returns. Each tensor stays on its device."""
    yield
    # ``state_dict`` may return a copy on the CPU, which would replace the tensor that on_begin has moved to the GPU.
    devices = _devices(vars(callback), MAX_DEPTH)
    callback.load_state_dict(read())
    _move(vars(callback), devices)


def _devices(container: Any, depth: int) -> dict[Any, Any]:
    """Return key -> device for the tensors in a container, and key -> such a dictionary for the containers in it."""
    items = _items(container) if depth else {}
    found = {key: each.device if torch.is_tensor(each) else _devices(each, depth - 1) for key, each in items.items()}
    return {key: each for key, each in found.items() if each}


def _move(container: Any, devices: dict[Any, Any]) -> None:
    for key, each in _items(container).items():
        if isinstance(device := devices.get(key), dict):
            _move(each, device)
        elif device is not None and torch.is_tensor(each):
            container[key] = each.to(device)


def _items(container: Any) -> dict[Any, Any]:
    if isinstance(container, list):
        return dict(enumerate(container))
    return container if isinstance(container, dict) else {}
