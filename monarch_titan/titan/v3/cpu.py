"""Run TorchTitan's language models without a GPU.

Their attention kernels need CUDA or ROCm. TorchTitan's override mechanism replaces them with exact equivalents that
accept the same masks. These use a dense mask, so memory and time are quadratic in the sequence length.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar
from weakref import WeakKeyDictionary

import torch
from torch.nn.attention.flex_attention import BlockMask
from torchtitan.config.override import derive, override
from torchtitan.models.common.attention import FlexAttention, VarlenAttention, VarlenMetadata
from torchtitan.models.gpt_oss.moe import GptOssGroupedExperts

from monarch_titan import upstream
from monarch_titan.titan.stepping.cpu import OutTransform, attend, block_mask, dense_mask
from monarch_titan.titan.v3 import compat

if TYPE_CHECKING:
    from torchtitan.trainer import Trainer

OVERRIDES = tuple(f"{__name__}.{name}" for name in ("sdpa_attention", "sdpa_varlen_attention", "gpt_oss_experts"))
"""The entries for ``override.imports`` on a host without a GPU."""


class SdpaAttention(FlexAttention):
    """FlexAttention's interface over :func:`attend`."""

    @dataclass(kw_only=True, slots=True)
    class Config(FlexAttention.Config):
        pass

    # The layers of a step share a few mask objects, so each is made dense only once.
    _dense: ClassVar[WeakKeyDictionary[BlockMask, torch.Tensor]] = WeakKeyDictionary()

    def forward(
        self,
        q_BLNH: torch.Tensor,  # noqa: N803
        k_BLNH: torch.Tensor,  # noqa: N803
        v_BLNH: torch.Tensor,  # noqa: N803
        *,
        attention_masks: BlockMask,
        scale: float | None = None,
        enable_gqa: bool = False,
        out_transform: OutTransform | None = None,
        **unsupported: object,
    ) -> torch.Tensor:
        """Attend where the block mask allows it.

        Raises NotImplementedError for an option of FlexAttention that has no equivalent here.
        """
        if names := [name for name, value in unsupported.items() if value is not None]:
            raise NotImplementedError(f"attention on CPU does not support {', '.join(names)}.")
        known = {} if torch.compiler.is_compiling() else self._dense  # each new entry would compile the layer again
        mask = known.get(attention_masks)
        if mask is None:
            batch, length = q_BLNH.shape[:2]
            mask = dense_mask(attention_masks.mask_mod, batch, length, k_BLNH.shape[1], q_BLNH.device)
            known[attention_masks] = mask
        return attend(q_BLNH, k_BLNH, v_BLNH, mask, scale=scale, enable_gqa=enable_gqa, out_transform=out_transform)


class SdpaVarlenAttention(VarlenAttention):
    """VarlenAttention's interface over :func:`attend`."""

    @dataclass(kw_only=True, slots=True)
    class Config(VarlenAttention.Config):
        pass

    def forward(
        self,
        q_BLNH: torch.Tensor,  # noqa: N803
        k_BLNH: torch.Tensor,  # noqa: N803
        v_BLNH: torch.Tensor,  # noqa: N803
        *,
        attention_masks: VarlenMetadata,
        **options: object,
    ) -> torch.Tensor:
        """Attend within documents. ``attention_masks`` holds their offsets in the flattened batch."""
        batch, length = q_BLNH.shape[:2]
        tokens = torch.arange(batch * length, dtype=torch.int32, device=q_BLNH.device).view(batch, length)
        document = torch.searchsorted(attention_masks.cu_seq_q, tokens, right=True)
        mask = document.unsqueeze(2) == document.unsqueeze(1)
        distance = tokens[0].unsqueeze(1) - tokens[0]  # from each query to each key
        left, right = self.window_size  # -1: no limit
        if left >= 0:
            mask &= distance <= left
        if right >= 0:
            mask &= distance >= -right
        return attend(q_BLNH, k_BLNH, v_BLNH, mask.unsqueeze(1), **options)  # type: ignore[arg-type]


def _swapped(config: Any, stock: Any, replacement: Any) -> Any:
    """Replace a stock module, also if LoRA has frozen it. A module of another class stays."""
    if compat.owner(type(config)) is not stock:
        return config
    swapped = derive(config, replacement.Config)
    return compat.frozen(swapped) if type(config).__qualname__.startswith("Frozen") else swapped


@override(target=FlexAttention.Config, description="attention without a GPU")
def sdpa_attention(config: FlexAttention.Config) -> FlexAttention.Config:
    """Swap every FlexAttention of a model."""
    return _swapped(config, FlexAttention, SdpaAttention)


@override(target=VarlenAttention.Config, description="attention without a GPU")
def sdpa_varlen_attention(config: VarlenAttention.Config) -> VarlenAttention.Config:
    """Swap every VarlenAttention of a model."""
    return _swapped(config, VarlenAttention, SdpaVarlenAttention)


class GptOssExperts(GptOssGroupedExperts):
    """GPT-OSS experts for activations of any dtype. TorchTitan's always return bfloat16."""

    @dataclass(kw_only=True, slots=True)
    class Config(GptOssGroupedExperts.Config):
        pass

    def forward(self, x_RD: torch.Tensor, num_tokens_per_expert_E: torch.Tensor) -> torch.Tensor:  # noqa: N803
        """Return TorchTitan's result in the dtype of ``x_RD``."""
        return super().forward(x_RD, num_tokens_per_expert_E).to(x_RD.dtype)


@override(target=GptOssGroupedExperts.Config, description="experts in float32")
def gpt_oss_experts(config: GptOssGroupedExperts.Config) -> GptOssGroupedExperts.Config:
    """Swap the experts of every layer."""
    return _swapped(config, GptOssGroupedExperts, GptOssExperts)


def adapt_to_device(config: Trainer.Config) -> None:
    """Adapt a configuration in place to the device and the torch version. A second call changes nothing."""
    if compat.spmd_backend_needs_dtensor():
        config.parallelism.spmd_backend = "partial_dtensor"
    device = upstream.accelerator()
    if device != "cuda":
        config.training.disable_cuda_graphs = True
    if device == "cuda":  # includes ROCm
        return
    if device is None:
        config.training.mixed_precision_param = "float32"
        upstream.draw_whole_tensors()
    compat.build_block_masks_with(block_mask)
    imports = config.override.imports
    config.override.imports = [*imports, *(name for name in OVERRIDES if name not in imports)]
