"""Callbacks for the tests of the figures that a run reports."""

import torch

import monarch_titan as mt


class Distances(mt.Callback):
    """Measures how far the model moves between outer steps, from its whole tensors."""

    before = None

    def on_step(self):
        if self.trainer.step % 5 == 0:
            parameters = (each.detach() for each in self.trainer.model_parts[0].parameters())
            now = torch.cat([getattr(each, "full_tensor", each.clone)().flatten().double() for each in parameters])
            if self.before is not None and self.trainer.context.rank == 0:
                print(f"distance {(now - self.before).norm().item()}", flush=True)
            self.before = now
