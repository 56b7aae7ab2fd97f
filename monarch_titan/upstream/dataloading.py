"""Positions in datasets and torchdata, and the workers of torch's dataloader."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any


def install_loaded_positions() -> None:
    """Make a streaming dataset report the position that was just loaded into it.

    Until the next read, datasets 4.7 reports the previous position or the start. TorchTitan would save that, and a
    replica that heals or gets its shard back would continue from there.
    """
    from datasets import IterableDataset

    original = IterableDataset.load_state_dict
    if original.__module__ == __name__:
        return

    def load_state_dict(self: IterableDataset, state_dict: dict[str, Any]) -> None:
        original(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)

    IterableDataset.load_state_dict = load_state_dict


def as_unfinished(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state of torchdata's dataloader from which it asks its dataset for more, even after the end."""
    fetcher = {"fetcher_state": saved | {"fetcher_ended": False}} if (saved := state.get("fetcher_state")) else {}
    return state | fetcher | {"_iterator_finished": False}


def dataset_states(state: dict[str, Any]) -> list[Any]:
    """Return the state of the dataset in each worker of torchdata's dataloader, or in its only process.

    Raises KeyError if the dataloader could reach its position only by reading batches again.
    """
    if "_snapshot" not in state:
        return [state["dataset_state"]]
    if state["_steps_since_snapshot"]:
        raise KeyError("_snapshot")
    workers = state["_snapshot"]["_worker_snapshots"]
    return [workers[f"worker_{number}"]["dataset_state"] for number in range(len(workers))]


def after_worker_signal_handlers(callback: Callable[[], None]) -> None:
    """Call ``callback`` in each dataloader worker once torch has installed its signal handlers.

    Torch 2.13 makes a worker die of SIGTERM, and its only hook after that, ``worker_init_fn``, belongs to the user.
    """
    from torch.utils.data._utils import signal_handling

    install = signal_handling._set_worker_signal_handlers

    def install_and_call() -> None:
        install()
        callback()

    signal_handling._set_worker_signal_handlers = install_and_call  # type: ignore[assignment]
