"""The routers of ``titan/model/routing.py``, and the token dispatchers, in TorchTitan 0.4."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torchtitan.models.common.activation import Sigmoid, Softmax
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss

from monarch_titan.titan.v4.models import dispatcher


def with_loss(router: Any, weight: float, step_tokens: int) -> Any:
    loss = BatchWiseLoadBalanceLoss.Config(coeff=weight, num_experts=router.num_experts)
    return replace(router, aux_loss=router.aux_loss or loss)


def use_sigmoid(router: Any) -> None:
    if isinstance(router.score_func, Softmax.Config):
        router.score_func = Sigmoid.Config()
        router.route_norm = True


def dispatcher_config(backend: str) -> type:
    """Return the class of configuration for a ``torchtitan.moe_comm_backend``. Raises ValueError."""
    return dispatcher(backend).Config
