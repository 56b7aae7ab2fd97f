"""Token dispatchers of TorchTitan 0.4 that send tokens to the experts on other ranks in FP8.

Experts compute on the dequantized values. Their outputs and all gradients keep their dtype.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.config.override import derive, override
from torchtitan.models.common.moe.token_dispatcher import AllToAllTokenDispatcher, TorchAOTokenDispatcher

from monarch_titan.float8.token_exchange import exchange
from monarch_titan.options.given import require
from monarch_titan.titan import moved_names

OVERRIDE = f"{__name__}.float8_dispatch"
"""The entry for ``override.imports``. It takes the argument ``element``."""

GETS_GROUP = moved_names.since(5)
"""Whether the exchange gets its process group. It is a constant, because the exchange may be compiled."""


def _with_float8_exchange(base: Any) -> Any:
    class Float8TokenDispatcher(base):
        @dataclass(kw_only=True, slots=True)
        class Config(base.Config):
            element: str = "e4m3"

        def __init__(self, config: Config) -> None:
            super().__init__(config)
            self.element = config.element

        def _dispatch_token_exchange(
            self, rows: torch.Tensor, axis_or_group: Any, output_sizes: list[int], input_sizes: list[int]
        ) -> torch.Tensor:
            group = axis_or_group if GETS_GROUP else self.ep_mesh.get_group()
            return exchange(rows, group, output_sizes, input_sizes, element=self.element)

    Float8TokenDispatcher.Config.__qualname__ = f"Float8{base.__name__}.Config"  # for TorchTitan's log of overrides
    return Float8TokenDispatcher


KINDS = {base.Config: _with_float8_exchange(base).Config for base in (AllToAllTokenDispatcher, TorchAOTokenDispatcher)}
"""The FP8 versions of the standard dispatcher and of the one that pads the input of low-precision experts."""


@override(target=AllToAllTokenDispatcher.Config, description="tokens to experts in FP8")
def float8_dispatch(config: Any, *, element: str) -> Any:
    """Swap the dispatcher of every layer with experts."""
    kind = type(config)
    if kind in KINDS.values():  # the configuration of a trainer that has been built
        return config
    rule = f"be false with {kind.__qualname__}, which has its own exchange"
    require(kind in KINDS, "float8_comm.expert_dispatch", rule, True)
    return derive(config, KINDS[kind], element=element)
