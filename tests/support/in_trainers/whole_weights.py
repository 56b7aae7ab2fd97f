"""A callback that saves the whole weights around the first outer step."""

from pathlib import Path

import torch
from torch.distributed.tensor import DTensor

import monarch_titan as mt
from monarch_titan.rank.tensors import sharded

CALLBACK = f"{__name__}.WholeWeights"


class WholeWeights(mt.Callback):
    """Writes ``whole_R.pt`` on each rank R: the weights at the start, after the last inner step, and after that."""

    def on_begin(self):
        self._start = self._weights()
        self.trainer.optimizers.optimizers[-1].register_step_post_hook(self._note_trained)

    def _note_trained(self, *_):
        self._trained = self._weights()

    def on_outer_step(self, outer_step):
        modules = (each for part in self.trainer.model_parts for each in part.modules())
        heads = {(each.heads_per_kv, each.head_dim) for each in modules if hasattr(each, "heads_per_kv")}
        file = Path(self.trainer.context.dump_folder, f"whole_{self.trainer.context.rank}.pt")
        torch.save((self._start, self._trained, self._weights(), list(heads)), file)

    def _weights(self):
        named = (each for part in self.trainer.model_parts for each in sharded(part).named_parameters())
        return {name: _whole(parameter.detach()).to("cpu", copy=True) for name, parameter in named}


def _whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
