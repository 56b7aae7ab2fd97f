"""Run the language models of TorchTitan 0.4 without a GPU.

A micro-batch is one row of packed documents. Attention works on pieces of that row, so that its time and memory are
quadratic in the length of a document, not of the row.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.nn.attention.flex_attention import AuxOutput, AuxRequest, BlockMask

from monarch_titan import upstream
from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.stepping.cpu import OutTransform, attend, block_mask, dense_mask
from monarch_titan.titan.v4 import compat
from monarch_titan.titan.v4.base_config import disable_cuda_graphs
from monarch_titan.titan.v4.titan_options import titan_options

QUERIES = 128
"""Queries per piece of flex attention."""

# The layers of a step share a few mask objects, so each is made dense only once.
_pieces: WeakKeyDictionary[BlockMask, list[tuple[slice, torch.Tensor]]] = WeakKeyDictionary()


def _piece(mask: BlockMask, start: int, device: torch.device) -> tuple[slice, torch.Tensor]:
    """Return the range of keys that the queries from ``start`` on attend to, and the dense mask for that range."""
    queries, keys = mask.seq_lengths

    def shifted(sample: torch.Tensor, head: torch.Tensor, query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
        return mask.mask_mod(sample, head, query + start, key)

    dense = dense_mask(shifted, mask.shape[0], min(QUERIES, queries - start), keys, device)
    if compat.is_traced(dense):
        return slice(None), dense
    used = dense.flatten(0, 2).any(0).nonzero()
    span = slice(int(used[0]), int(used[-1]) + 1)
    return span, dense[..., span].clone()


def flex_attention(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    *,
    block_mask: BlockMask,
    return_aux: AuxRequest,
    score_mod: object = None,
    kernel_options: object = None,
    **options: Any,
) -> tuple[torch.Tensor, AuxOutput]:
    """Compute torch's ``flex_attention`` on tensors of shape (batch, heads, tokens, head size), differentiably.

    Raises NotImplementedError for an option that has no equivalent here.
    """
    if score_mod is not None or return_aux.max_scores:
        raise NotImplementedError(f"attention on CPU does not support {'score_mod' if score_mod else 'max_scores'}.")
    q, k, v = (x.transpose(1, 2) for x in (q, k, v))
    if block_mask not in _pieces:
        _pieces[block_mask] = [_piece(block_mask, start, q.device) for start in range(0, q.shape[1], QUERIES)]
    sums: list[torch.Tensor] = []

    def keep_lse(out: torch.Tensor, lse: torch.Tensor) -> torch.Tensor:
        sums.append(lse)
        return out

    outputs = [
        attend(queries, k[:, keys], v[:, keys], mask, out_transform=keep_lse if return_aux.lse else None, **options)
        for queries, (keys, mask) in zip(q.split(QUERIES, 1), _pieces[block_mask], strict=True)
    ]
    return torch.cat(outputs, 1).transpose(1, 2), AuxOutput(lse=torch.cat(sums, 1).transpose(1, 2) if sums else None)


def varlen_attention(
    self: Any,
    q_THK: torch.Tensor,  # noqa: N803 (TorchTitan shards attention by these names)
    k_THK: torch.Tensor,  # noqa: N803
    v_THV: torch.Tensor,  # noqa: N803
    *,
    attention_metadata: Any,
    scale: float | None = None,
    enable_gqa: bool = False,
    out_transform: OutTransform | None = None,
    **_: object,
) -> torch.Tensor:
    """Compute ``VarlenInnerAttention.forward`` on tensors of shape (tokens, heads, head size), in their own dtype."""
    starts = attention_metadata.cu_seq_q
    is_traced = compat.is_traced(starts)  # then the row is one piece, with a mask of its documents
    sizes = [len(q_THK)] if is_traced else [size for size in starts.diff().tolist() if size]  # unused slots are empty
    window = torch.ones(max(sizes), max(sizes), dtype=torch.bool, device=q_THK.device)
    left, right = (attention_metadata if moved_names.since(5) else self).window_size  # -1: no limit
    if left >= 0:
        window.triu_(-left)
    if right >= 0:
        window.tril_(right)
    if is_traced:
        document = torch.bucketize(torch.arange(len(q_THK), device=starts.device), starts, right=True)
        window &= document[:, None] == document
    transform = None if out_transform is None else lambda out, lse: out_transform(out[0], lse[0]).unsqueeze(0)
    documents = zip(sizes, *(x.unsqueeze(0).split(sizes, 1) for x in (q_THK, k_THK, v_THV)), strict=True)
    outputs = [
        attend(q, k, v, window[:size, :size], scale=scale, enable_gqa=enable_gqa, out_transform=transform)
        for size, q, k, v in documents
    ]
    return torch.cat(outputs, 1).squeeze(0)


def grouped_product(
    _: Any,
    *,
    input_RI: torch.Tensor,  # noqa: N803
    weight_EOI: torch.Tensor,  # noqa: N803
    offsets_E: torch.Tensor,  # noqa: N803
) -> torch.Tensor:
    """Multiply each expert's rows by its weight. Rows after the last offset are padding and give zeros.

    Operands and result are rounded to bfloat16 as in TorchTitan, but the product is computed in float32: most CPUs
    are many times slower in bfloat16.
    """
    *groups, padding = input_RI.float().tensor_split(offsets_E.tolist())
    products = [rows @ weight.T for rows, weight in zip(groups, weight_EOI.bfloat16().float(), strict=True)]
    return torch.cat([*products, padding.new_zeros(len(padding), weight_EOI.shape[1])]).to(input_RI.dtype)


def adapt_to_device(config: TrainerConfig) -> None:
    """Adapt a configuration in place to the device. A second call changes nothing."""
    device = upstream.accelerator()
    if device != "cuda":
        disable_cuda_graphs(config)
    if device is None:
        titan_options(config).param_dtype = "float32"
        upstream.draw_whole_tensors()
    install_kernels()


def install_kernels() -> None:
    """Replace the kernels of TorchTitan that need a GPU, unless there is one."""
    if upstream.accelerator() != "cuda":  # which includes ROCm
        compat.replace_kernels(
            block_mask=block_mask, flex=flex_attention, varlen=varlen_attention, experts=grouped_product
        )
