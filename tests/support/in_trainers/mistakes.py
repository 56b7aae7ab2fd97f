"""A callback with a mistake that strikes in every attempt, until the file ``repaired`` exists."""

import os
import resource
from pathlib import Path

import monarch_titan as mt
from monarch_titan.training.trainer import rank_of


def mistake(shows, **place):
    """Return the options of a run that fails with an ``exception`` or an ``abort``, at a ``step`` or at a ``batch``."""
    values = (f"monarch.callback_options.Mistake.{name}={value}" for name, value in {"shows": shows, **place}.items())
    return f"monarch.callbacks=['{__name__}.Mistake']", *values


class Mistake(mt.Callback):
    """``batch`` is one of shard 1."""

    def __init__(self, shows, step=None, batch=None):
        self._shows = shows
        self._step = step
        self._batch = batch

    def on_begin(self):
        self.trainer.model_parts[0].register_forward_pre_hook(self._before_forward)

    def _before_forward(self, *_):
        if Path("repaired").exists() or not self._is_due():
            return
        if self._shows == "abort":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort()
        raise RuntimeError("no word of this helps")

    def _is_due(self):
        if self._batch is None:
            return self.trainer.step == self._step
        present = rank_of(self.trainer).loop.data.shared_batches.present
        return (present.shard, present.drawn - 1) == (1, self._batch)
