"""What the trainers of the benchmarks on outliers import."""

from __future__ import annotations

import json
from pathlib import Path

import monarch_titan as mt
from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.quorum import outlier_guard
from monarch_titan.quorum.outliers import rule
from tests.support.titan import model_of, shrink


def llama3():
    """75,000 parameters."""
    config = llama3_debug_diloco()
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    shrink(model_of(config), layers=1, dim=64)
    return config


class Closeness(mt.Callback):
    """Writes down each figure as a share of its limit, and lets the guard judge as in a run without callbacks."""

    def on_begin(self):
        outlier_guard.judge = self._judge

    def _judge(self, trained, others, baseline, has_user_code):
        context = self.trainer.context
        if context.rank == 0 and (own := trained.get(context.replica)):
            peers = [each.stats for each in trained.values() if each is not own]
            beside, alone = (rule.limits(own, baseline, each, has_user_code=False) for each in (peers, []))
            shares = {name: getattr(own.stats, name) / limit for name, limit in (beside | alone).items()}
            with Path("closeness.jsonl").open("a", encoding="utf-8") as file:
                print(json.dumps(shares), file=file)
        return rule.judge(trained, others, baseline, has_user_code=False)


class Unusual(mt.Callback):
    """Makes some steps 100 times as long, or scales the gradients as a loss x 1,000 does. Validates at the end."""

    def __init__(self, long_steps=(), scaled_from=0):
        self._long_steps = long_steps
        self._scaled_from = scaled_from

    def on_begin(self):
        if self._scaled_from:
            self.trainer.model_parts[0].lm_head.register_forward_hook(self._scale)

    def _scale(self, module, inputs, logits):
        if logits.requires_grad and self.trainer.step >= self._scaled_from:
            logits.register_hook(lambda gradient: 1000 * gradient)

    def on_step(self):
        if self.trainer.step + 1 in self._long_steps:
            for group in self.trainer.optimizers.optimizers[0].param_groups:
                group["lr"] *= 100

    def on_end(self):
        self.trainer.validator.validate(self.trainer.model_parts, self.trainer.step)
