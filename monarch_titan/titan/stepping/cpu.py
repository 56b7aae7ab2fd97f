"""Attention and gradient reduction without a GPU, for all versions of TorchTitan."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import torch
import torch.nn.functional as F
from torch.nn.attention.flex_attention import BlockMask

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
    rows = -(-Q_LEN // q_size)
    columns = -(-KV_LEN // kv_size)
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
    # Not "with torch.device(device)", which cannot be compiled.
    head, query, key, batches = (torch.arange(size, device=device) for size in (1, length, kv_length, batch))
    samples = [mask_mod(sample, head[0], query.unsqueeze(1), key).expand(length, kv_length) for sample in batches]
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


def use_sum_reductions(model: torch.nn.Module) -> None:
    """Make FSDP reduce gradients by a sum and a division: only NCCL has pre-multiplied sums."""
    from torch.distributed.fsdp import FSDPModule

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)
