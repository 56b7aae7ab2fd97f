"""Tokens on their way to the experts of other ranks, in FP8: TorchTitan's token dispatcher with one exchange swapped.

Each token is a row, quantized alone in blocks of 128 numbers, so that it can go to any rank: 7,168 numbers are 7,392
bytes instead of 14,336. Experts compute with what arrived. Their results come back in the dtype they have, and so do
gradients in both directions: sums over experts and over tokens are made of those.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

from torchtitan.config.override import derive, override
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher, TorchAOTokenDispatcher

from monarch_titan.float8.token_exchange import exchange
from monarch_titan.titan.v3 import compat

OVERRIDE = f"{__name__}.float8_dispatch"
"""For ``override.imports``, with ``element``."""


class Float8TokenDispatcher(AllToAllTokenDispatcher):
    """TorchTitan's own dispatcher in FP8."""

    @dataclass(kw_only=True, slots=True)
    class Config(AllToAllTokenDispatcher.Config):
        element: str = "e4m3"

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        compat.dispatch_with(self, functools.partial(exchange, element=config.element))


class Float8PaddedTokenDispatcher(TorchAOTokenDispatcher):
    """The one of experts that compute in low precision, which pads what each of them gets."""

    @dataclass(kw_only=True, slots=True)
    class Config(TorchAOTokenDispatcher.Config):
        element: str = "e4m3"

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        compat.dispatch_with(self, functools.partial(exchange, element=config.element))


KINDS: dict[type, type] = {
    AllToAllTokenDispatcher.Config: Float8TokenDispatcher.Config,
    TorchAOTokenDispatcher.Config: Float8PaddedTokenDispatcher.Config,
}


@override(target=AllToAllTokenDispatcher.Config, description="tokens to experts in FP8")
def float8_dispatch(config: AllToAllTokenDispatcher.Config, *, element: str) -> AllToAllTokenDispatcher.Config:
    """Swap the dispatcher of every layer with experts."""
    if type(config) not in KINDS:
        raise ValueError(
            f"float8_comm.expert_dispatch must be false with {type(config).__qualname__}, whose way is its own."
        )
    return derive(config, KINDS[type(config)], element=element)
