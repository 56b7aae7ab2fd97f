"""The routers of ``titan/routing.py`` in TorchTitan 0.4."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torchtitan.models.common.activation import Sigmoid, Softmax
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss


def with_loss(router: Any, weight: float, step_tokens: int) -> Any:
    loss = BatchWiseLoadBalanceLoss.Config(coeff=weight, num_experts=router.num_experts)
    return replace(router, aux_loss=router.aux_loss or loss)


def use_sigmoid(router: Any) -> None:
    if isinstance(router.score_func, Softmax.Config):
        router.score_func = Sigmoid.Config()
        router.route_norm = True
