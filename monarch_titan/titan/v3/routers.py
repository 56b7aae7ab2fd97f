"""The routers of ``titan.model.routing``, and the token dispatchers, in TorchTitan 0.3, which has no auxiliary loss."""

# ruff: noqa: N803 (TorchTitan's sharding finds the arguments by these names)

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torchtitan.models.common.config_utils import make_token_dispatcher_config
from torchtitan.models.common.moe import TokenChoiceTopKRouter
from torchtitan.models.common.token_dispatcher import LocalTokenDispatcher

from monarch_titan.options.overlay import derive
from monarch_titan.titan.v3.padding import padding_in


class _AddToLoss(torch.autograd.Function):
    """Pass a tensor on, and give a term the gradient that it would have as a part of the loss."""

    @staticmethod
    def forward(ctx: Any, passed: torch.Tensor, term: torch.Tensor) -> torch.Tensor:
        ctx.like = {"dtype": term.dtype, "device": term.device}
        return passed.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return gradients[0], torch.ones((), **ctx.like)


class BalancedRouter(TokenChoiceTopKRouter):
    """A router with the loss of https://arxiv.org/abs/2101.03961, over one rank's micro-batch."""

    @dataclass(kw_only=True, slots=True)
    class Config(TokenChoiceTopKRouter.Config):
        token_weight: float = 0.0
        """The weight of one token's term. TorchTitan sums the gradients of ranks and micro-batches."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.token_weight = config.token_weight

    def forward(
        self, x_BLD: torch.Tensor, expert_bias_E: torch.Tensor | None = None
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        weights, chosen, scores = super().forward(x_BLD, expert_bias_E)
        own, ids = (each.to_local() if isinstance(each, DTensor) else each for each in (scores, chosen))
        routed = torch.zeros_like(own, dtype=torch.float32).scatter_(-1, ids, 1 / self.top_k)
        if (padding := padding_in(self, ids)) is None:
            shares = routed.mean((0, 1))
        else:
            # Both means are over the other tokens. Without padding, each factor is exactly 1.
            factors = (1 - padding) / (1 - padding.mean()).clamp_min(1e-9)
            shares = (routed * factors).mean((0, 1)) * factors
        term = self.token_weight * self.num_experts * (own * shares).sum()
        return _AddToLoss.apply(weights, term), chosen, scores


def with_loss(router: Any, weight: float, step_tokens: int) -> Any:
    if type(router) is not TokenChoiceTopKRouter.Config:
        return router
    return replace(derive(router, BalancedRouter.Config), token_weight=weight / step_tokens)


def use_sigmoid(router: Any) -> None:
    if router.score_func == "softmax":
        router.score_func = "sigmoid"
        router.route_norm = True


def dispatcher_config(backend: str) -> type:
    """Return the class of configuration for a ``torchtitan.moe_comm_backend``. Raises ValueError."""
    return type(make_token_dispatcher_config(num_experts=1, top_k=1, comm_backend=backend))


def use_standard_dispatchers(model: Any) -> None:
    """Give all experts of a model's configuration the one dispatcher that works without expert parallelism."""
    for _, dispatcher, parent, key in list(model.traverse(LocalTokenDispatcher.Config)):
        sizes = {"num_experts": dispatcher.num_experts, "top_k": dispatcher.top_k}
        setattr(parent, key, make_token_dispatcher_config(comm_backend="standard", **sizes))
