"""Run TorchTitan's language models without a GPU.

Their attention kernels need CUDA or ROCm. TorchTitan's override mechanism replaces them with exact equivalents that
accept the same masks. These use a dense mask, so memory and time are quadratic in the sequence length.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, TypeAlias
from weakref import WeakKeyDictionary

import torch
import torch.nn.functional as F
from torch.nn.attention.flex_attention import BlockMask
from torchtitan.config.override import derive, override
from torchtitan.models.common.attention import FlexAttention, VarlenAttention, VarlenMetadata
from torchtitan.models.gpt_oss.moe import GptOssGroupedExperts

from monarch_titan import upstream
from monarch_titan.titan.v3 import compat

if TYPE_CHECKING:
    from torchtitan.trainer import Trainer

OVERRIDES = tuple(f"{__name__}.{name}" for name in ("sdpa_attention", "sdpa_varlen_attention", "gpt_oss_experts"))
"""The entries for ``override.imports`` on a host without a GPU."""

OutTransform: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
MaskMod: TypeAlias = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""A function of sample, head, query and key indices that returns whether the query attends to the key."""


def block_mask(
    mask_mod: MaskMod,
    B: int | None,  # noqa: N803 (the names of torch's create_block_mask)
    H: int | None,  # noqa: N803
    Q_LEN: int,  # noqa: N803
    KV_LEN: int,  # noqa: N803
    device: torch.device | str = "cpu",
    BLOCK_SIZE: int | tuple[int, int] = 128,  # noqa: N803
    **_: object,
) -> BlockMask:
    """Build a mask like torch's ``create_block_mask``, but keep the empty blocks.

    Only GPU kernels skip them, and finding them takes longer than the attention of a short sequence.
    """
    q_size, kv_size = (BLOCK_SIZE, BLOCK_SIZE) if isinstance(BLOCK_SIZE, int) else BLOCK_SIZE
    rows, columns = -(-Q_LEN // q_size), -(-KV_LEN // kv_size)
    shape = (B or 1, H or 1, rows)
    return BlockMask.from_kv_blocks(
        torch.full(shape, columns, dtype=torch.int32, device=device),
        torch.arange(columns, dtype=torch.int32, device=device).expand(*shape, columns),
        BLOCK_SIZE=(q_size, kv_size),
        mask_mod=mask_mod,
        seq_lengths=(Q_LEN, KV_LEN),
        compute_q_blocks=False,
    )


def dense_mask(
    mask_mod: MaskMod, batch: int, length: int, kv_length: int, device: torch.device | str = "cpu"
) -> torch.Tensor:
    """Return the mask for all heads as a bool tensor of shape (batch, 1, length, kv_length)."""
    with torch.device(device):
        head, query, key = torch.tensor(0), torch.arange(length).unsqueeze(1), torch.arange(kv_length)
        samples = [mask_mod(sample, head, query, key).expand(length, kv_length) for sample in torch.arange(batch)]
    return torch.stack(samples).unsqueeze(1)


def attend(
    q_BLNH: torch.Tensor,  # noqa: N803 (TorchTitan shards attention by these names)
    k_BLNH: torch.Tensor,  # noqa: N803
    v_BLNH: torch.Tensor,  # noqa: N803
    mask: torch.Tensor,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
    out_transform: OutTransform | None = None,
) -> torch.Tensor:
    """Compute attention with a dense mask.

    Args:
        q_BLNH, k_BLNH, v_BLNH: (batch, length, heads, head size), any float dtype. With ``enable_gqa``, keys and values
            may have fewer heads than queries.
        mask: bool, broadcast to (batch, heads, query length, key length). True where a query attends to a key. Every
            query must attend to at least one.
        scale: the factor of the scores, by default 1 / sqrt(query head size).
        out_transform: computes the result from the output and the float32 log-sum-exp of shape (batch, length, heads).
            It implements attention sinks.

    Returns (batch, length, heads, head size) in the dtype of the query.
    """
    q, k, v = (x.transpose(1, 2) for x in (q_BLNH, k_BLNH, v_BLNH))
    if out_transform is None:
        return F.scaled_dot_product_attention(q, k, v, attn_mask=mask, scale=scale, enable_gqa=enable_gqa).transpose(
            1, 2
        )
    # No CPU kernel returns a differentiable log-sum-exp.
    if enable_gqa:
        k, v = (x.repeat_interleave(q.shape[1] // x.shape[1], dim=1) for x in (k, v))
    scores = q.float() @ k.float().transpose(-2, -1) * (q.shape[-1] ** -0.5 if scale is None else scale)
    scores = scores.masked_fill(~mask, float("-inf"))
    lse = scores.logsumexp(-1)
    out = (scores - lse.unsqueeze(-1)).exp() @ v.float()
    return out_transform(out.to(q.dtype).transpose(1, 2), lse.transpose(1, 2))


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
        mask = self._dense.get(attention_masks)
        if mask is None:
            batch, length = q_BLNH.shape[:2]
            mask = dense_mask(attention_masks.mask_mod, batch, length, k_BLNH.shape[1], q_BLNH.device)
            self._dense[attention_masks] = mask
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


@override(target=FlexAttention.Config, exact=True, description="attention without a GPU")
def sdpa_attention(config: FlexAttention.Config) -> SdpaAttention.Config:
    """Swap every FlexAttention of a model."""
    return derive(config, SdpaAttention.Config)


@override(target=VarlenAttention.Config, exact=True, description="attention without a GPU")
def sdpa_varlen_attention(config: VarlenAttention.Config) -> SdpaVarlenAttention.Config:
    """Swap every VarlenAttention of a model."""
    return derive(config, SdpaVarlenAttention.Config)


class GptOssExperts(GptOssGroupedExperts):
    """GPT-OSS experts for activations of any dtype. TorchTitan's always return bfloat16."""

    @dataclass(kw_only=True, slots=True)
    class Config(GptOssGroupedExperts.Config):
        pass

    def forward(self, x_RD: torch.Tensor, num_tokens_per_expert_E: torch.Tensor) -> torch.Tensor:  # noqa: N803
        """Return TorchTitan's result in the dtype of ``x_RD``."""
        return super().forward(x_RD, num_tokens_per_expert_E).to(x_RD.dtype)


@override(target=GptOssGroupedExperts.Config, exact=True, description="experts in float32")
def gpt_oss_experts(config: GptOssGroupedExperts.Config) -> GptOssExperts.Config:
    """Swap the experts of every layer."""
    return derive(config, GptOssExperts.Config)


def adapt_to_device(config: Trainer.Config) -> None:
    """Adapt a configuration in place to the device and the torch version. A second call changes nothing."""
    if compat.spmd_backend_needs_dtensor():
        config.parallelism.spmd_backend = "partial_dtensor"
    device = upstream.accelerator()
    if device == "cuda":  # includes ROCm
        return
    config.training.disable_cuda_graphs = True
    if device is None:
        config.training.mixed_precision_param = "float32"
    compat.build_block_masks_with(block_mask)
    imports = config.override.imports
    config.override.imports = [*imports, *(name for name in OVERRIDES if name not in imports)]


def use_sum_reductions(model: torch.nn.Module) -> None:
    """Make FSDP reduce gradients by a sum and a division: only NCCL has pre-multiplied sums."""
    from torch.distributed.fsdp import FSDPModule

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)
