"""Small models, and a callback that notes when the buckets of each synchronous step leave."""

import json
from pathlib import Path

import torch

import monarch_titan as mt
from monarch_titan.synchronous import buckets
from monarch_titan.titan import installed
from monarch_titan.titan.base_adapter import adapter_of
from tests.support.in_trainers.faulty import FaultyDataLoader
from tests.support.runs import small


def _named(config, name):
    if hasattr(config, "torchtitan"):
        config.torchtitan.module = __name__
        config.torchtitan.config = name
    config.dataloader = FaultyDataLoader.Config()
    return config


def llama3():
    """Two layers and a chunked loss."""
    return _named(small.llama3_deeper(), "llama3")


def tied():
    config = _named(llama3(), "tied")
    installed.titan_options(config).model.enable_weight_tying = True
    return config


class BucketNotes(mt.Callback):
    """Gives each layer a bucket, and writes a rank's notes on all its sums to ``buckets_REPLICA_RANK``."""

    def __init__(self):
        self._notes = []
        self._before_first_layer = None

    def on_setup(self):
        """With this hook, which may load weights, LoRA on a random model is accepted."""

    def on_begin(self):
        buckets.MIN_NUMEL = 1
        overlap = self._overlap = adapter_of(self.trainer).loop.sync._overlap
        end_passes = overlap.end_passes

        def note_and_end_passes():
            left = len(overlap.buckets) - len(overlap._sent)
            self._notes.append({"early": self._before_first_layer, "sent": len(overlap._sent), "left": left})
            end_passes()

        overlap.end_passes = note_and_end_passes
        for layer in list(self.trainer.model_parts[0].layers.values())[:1]:
            layer.register_forward_hook(self._watch_output)

    @torch.compiler.disable
    def _watch_output(self, layer, inputs, output):
        if output.requires_grad:
            output.register_hook(self._on_first_layer)

    def _on_first_layer(self, gradient):
        self._before_first_layer = len(self._overlap._sent)

    def on_end(self):
        context = self.trainer.context
        Path(f"buckets_{context.replica}_{context.rank}").write_text(json.dumps(self._notes), "utf-8")


class WithoutOverlap(BucketNotes):
    """Sums the same buckets after the passes, which run without the hooks of the overlap."""

    def on_begin(self):
        super().on_begin()
        self._overlap.begin_passes = lambda *_, **__: None
