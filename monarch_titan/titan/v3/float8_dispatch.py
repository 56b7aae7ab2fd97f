"""Token dispatchers that send tokens to the experts on other ranks in FP8.

Each token is quantized separately, in blocks of 128 elements, so it can go to any rank: 7,168 elements take 7,392 bytes
instead of 14,336. Experts compute on the dequantized values. Their outputs, and the gradients in both directions, keep
their dtype because they are summed over experts and tokens.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

from torchtitan.config.override import derive, override
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher, TorchAOTokenDispatcher

from monarch_titan.float8.token_exchange import exchange
from monarch_titan.titan.v3 import compat

OVERRIDE = f"{__name__}.float8_dispatch"
"""The entry for ``override.imports``. It takes the argument ``element``."""


class Float8TokenDispatcher(AllToAllTokenDispatcher):
    """TorchTitan's standard dispatcher with an FP8 exchange."""

    @dataclass(kw_only=True, slots=True)
    class Config(AllToAllTokenDispatcher.Config):
        element: str = "e4m3"

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        compat.dispatch_with(self, functools.partial(exchange, element=config.element))


class Float8PaddedTokenDispatcher(TorchAOTokenDispatcher):
    """The dispatcher for low-precision experts, which pads each expert's input, with an FP8 exchange."""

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
            f"float8_comm.expert_dispatch must be false with {type(config).__qualname__}, which has its own exchange."
        )
    return derive(config, KINDS[type(config)], element=element)
