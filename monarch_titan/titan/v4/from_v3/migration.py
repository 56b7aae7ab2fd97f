"""Resume a run of TorchTitan 0.3: its checkpoints in the names and shapes of 0.4, and its models' constants.

0.4 renamed some parameters and fused others (E experts, F hidden features, D the model's width)::

    wq, wk, wv                      wqkv                per key head: its queries, its key, its value
    w1, w3 [F, D]                   w13 [2, F, D]       stacked
    w1_EFD, w3_EFD                  w13 [E, 2, F, D]    stacked
    mlp1_weight_EGD [E, 2F, D]      w13 [E, 2, F, D]    gpt-oss alternated gate and up rows, also in the bias

Optimizer states, global parameters, outer momentum and FP8 residuals have one element per element of their parameter,
so they change in the same way. No file is rewritten: each rank reads the old rows that its shard needs, one tensor at a
time, so the parallelism may differ from the checkpoint's.

Fusing can move a weight to a neighboring fragment. It keeps its state, but takes its outer steps at other times.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, Metadata, MetadataIndex, TensorStorageMetadata
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.futures import Future
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.models.common import RMSNorm
from torchtitan.models.common.activation import Softmax
from torchtitan.models.common.attention import QKVLinear
from torchtitan.models.common.feed_forward import DenseFeedForward
from torchtitan.models.common.moe import MoE, RoutedExperts
from torchtitan.models.common.rope import RoPE

from monarch_titan.titan.configuration.rope import scaling_of, set_llama_factor
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader

# The models ----------------------------------------------------------------------------------------------------------

ROPE_SCALING = 8.0
"""The factor of Llama's RoPE scaling in all flavors of 0.3."""


def as_in_0_3(model_config: Any, module: str, flavor: str) -> None:
    """Give a flavor of llama3, qwen3, deepseek_v3 or gpt_oss the constants that it has in TorchTitan 0.3."""
    if module not in ("llama3", "qwen3", "deepseek_v3", "gpt_oss"):
        return
    for rope in _module_configs(model_config, RoPE.Config):
        set_llama_factor(rope, ROPE_SCALING)
        if (module, flavor) == ("qwen3", "235B-A22B"):
            rope.theta = 5e6
    for moe in _module_configs(model_config, MoE.Config):
        moe.router.aux_loss = None
        moe.load_balance_coeff = 1e-3
        if module == "deepseek_v3" and flavor in ("debugmodel", "16B"):
            moe.router.score_func = Softmax.Config()
            moe.router.route_norm = False
    if module == "deepseek_v3":
        for norm in _module_configs(model_config, RMSNorm.Config):
            norm.eps = 1e-5
    if module in ("llama3", "deepseek_v3"):
        for layer in (
            *_module_configs(model_config, DenseFeedForward.Config),
            *_module_configs(model_config, RoutedExperts.Config),
        ):
            both = layer.w13.param_init["weight"]
            down = layer.w2.param_init["weight"]
            layer.w13.param_init = layer.w13.param_init | {"weight": functools.partial(_init_w3_like_w2, both, down)}


def _init_w3_like_w2(w13: Callable[..., Any], w2: Callable[..., Any], weight: torch.Tensor) -> None:
    w13(weight)
    w2(weight.select(weight.dim() - 3, 1))


def new_in_0_4(model_config: Any) -> str:
    """Name a property of the model that no flavor of TorchTitan 0.3 has; empty if there is none."""
    if any(moe.router.aux_loss is not None for moe in _module_configs(model_config, MoE.Config)):
        return "routers with an auxiliary loss"
    scalings = map(scaling_of, _module_configs(model_config, RoPE.Config))
    factors = {options.scaling_factor for kind, options in scalings if kind == "llama"}
    return f"a RoPE scaling factor of {max(factors):g}" if factors - {ROPE_SCALING} else ""


def _module_configs(model_config: Any, kind: type) -> list[Any]:
    return [module for _, module, _, _ in model_config.traverse(kind)]


# The names -----------------------------------------------------------------------------------------------------------

RENAMED = {
    r"\.feed_forward\.(?=router\.|routed_experts\.|shared_experts\.|expert_bias_E)": ".moe.",
    r"\.inner_attention\.wkv_b\.": ".wkv_b.",
}

EXPERTS = {
    "w13.weight": [("w1_EFD", "w3_EFD"), ("mlp1_weight_EGD",)],
    "w2.weight": [("w2_EDF",), ("mlp2_weight_EDF",)],
    "w13.bias": [("mlp1_bias_EG",)],
    "w2.bias": [("mlp2_bias_ED",)],
}
"""The possible sources of each parameter of routed experts. The last is that of gpt-oss."""

KEY = re.compile(r"(optimizer\.(?:state|param_groups)\.)(.*)(\.\w+)|(replica\.sync\.\w+\.|)(.*)()", re.DOTALL)
"""Splits a checkpoint's key into a prefix, the name of a parameter and a suffix."""


def _sources(name: str) -> list[tuple[str, ...]]:
    """Return the alternative sets of tensors of 0.3 that make up a tensor of 0.4."""
    for new, old in RENAMED.items():
        name = re.sub(new, old, name)
    layer, _, rest = name.partition(".routed_experts.")
    if rest in EXPERTS:
        return [tuple(f"{layer}.routed_experts.inner_experts.{part}" for part in parts) for parts in EXPERTS[rest]]
    if ".w13." in name:
        return [(name.replace(".w13.", ".w1."), name.replace(".w13.", ".w3."))]
    if ".wqkv." in name:  # 0.3 fused the parameter, but saved the weights apart
        return [(name,), tuple(name.replace(".wqkv.", f".w{part}.") for part in "qkv")]
    return [(name,)]


def names_in_0_3(name: str, module: str = "") -> list[str]:
    """Return the names in 0.3 of the parameters that make up a parameter of 0.4, in a model of ``module``."""
    return list(_sources(name)[-1 if module == "gpt_oss" and ".routed_experts." in name else 0])


# The shapes ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True, slots=True)
class _Fusion:
    """The rule by which old tensors become one. It applies to any block of whole groups of rows."""

    axis: int
    """The dimension of the old tensors' rows."""
    rows: tuple[int, ...]
    """Rows per group of each old tensor."""
    paired: bool
    """Whether the two rows of a group, gate and up, become a dimension before ``axis``."""

    def apply(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        axis = self.axis
        groups = [tensor.unflatten(axis, (-1, rows)) for tensor, rows in zip(tensors, self.rows, strict=True)]
        joined = torch.cat(groups, axis + 1)
        return joined.transpose(axis, axis + 1) if self.paired else joined.flatten(axis, axis + 1)

    def shape(self, shapes: Sequence[torch.Size]) -> torch.Size:
        """Return the shape of the fused tensor."""
        first = shapes[0]
        rows = sum(shape[self.axis] for shape in shapes)
        return torch.Size([*first[: self.axis], *((2, rows // 2) if self.paired else (rows,)), *first[self.axis + 1 :]])

    def block(self, wanted: list[range], read: Callable[[int, list[range]], torch.Tensor]) -> torch.Tensor:
        """Return a block of the fused tensor. ``read(i, ranges)`` returns a block of the i-th old tensor."""
        before = wanted[: self.axis]
        span, *after = wanted[self.axis :]
        if self.paired:
            groups = after.pop(0)
            start = span.start
        else:
            size = sum(self.rows)
            groups = range(span.start // size, -(-span.stop // size))
            start = span.start % size
        spans = [range(groups.start * rows, groups.stop * rows) for rows in self.rows]
        fused = self.apply([read(index, [*before, rows, *after]) for index, rows in enumerate(spans)])
        return fused.narrow(self.axis, start, len(span))


def _changes(model: torch.nn.Module) -> Iterator[tuple[str, tuple[str, ...], _Fusion | None]]:
    """Yield name, possible old names and fusion for each tensor of the model that differs from 0.3."""
    modules = {canonical_fqn(name): module for name, module in model.named_modules()}
    names = set(model.state_dict())
    for name in names:
        owner = modules.get(name.rpartition(".wqkv.")[0])
        for old in (old for old in _sources(name) if old[0] not in names):
            if ".w13." in name:
                rows = (1, 1) if len(old) == 2 else (2,)
                yield name, old, _Fusion(axis=1 if ".routed_experts." in name else 0, rows=rows, paired=True)
            elif isinstance(owner, QKVLinear):
                rows = (owner.heads_per_kv * owner.head_dim, owner.head_dim, owner.head_dim)
                yield name, old, _Fusion(axis=0, rows=rows, paired=False)
            elif len(old) == 1:
                yield name, old, None


Changes = dict[str, tuple[str, tuple[str, ...], _Fusion | None]]


def changes_of(model_parts: Iterable[torch.nn.Module]) -> Changes:
    """Return the changed tensors by their first old name. This reshards the model, so no step may be running."""
    return {old[0]: (new, old, fusion) for model in model_parts for new, old, fusion in _changes(model)}


# The reader ----------------------------------------------------------------------------------------------------------


class MigratingReader(CheckpointReader):
    """A reader that presents a checkpoint of TorchTitan 0.3 as one of 0.4, and one of 0.4 as it is.

    Args:
        folder: the path or URL of a checkpoint's step.
        changes: those of the modules to load, on any device. Entries of other pipeline stages keep their old names.
    """

    def __init__(self, folder: Path | str, changes: Changes) -> None:
        super().__init__(folder)
        if "://" in str(folder):
            remote = dcp.FsspecReader(folder)  # type: ignore[attr-defined]
            self.fs = remote.fs
            self.path = remote.path
        self._changes = changes
        self._origins: dict[str, tuple[list[str], _Fusion | None]] = {}
        """New key -> its old keys, and their fusion."""
        self._presented: Metadata | None = None

    def migrates(self) -> bool:
        """Return whether any entry of the checkpoint has a name of 0.3."""
        self.read_metadata()
        return bool(self._origins)

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        if self._presented is None:
            self._presented = self._present(super().read_metadata(*args, **kwargs))
        return self._presented

    def _present(self, stored: Metadata) -> Metadata:
        entries: dict[str, Any] = dict(stored.state_dict_metadata)
        paths = dict(stored.planner_data or {})
        for key, entry in stored.state_dict_metadata.items():
            prefix, name, suffix = (part for part in KEY.split(key, maxsplit=1)[1:-1] if part is not None)
            if name not in self._changes:
                continue
            new, old, fusion = self._changes[name]
            new_key = prefix + new + suffix
            old_keys = [prefix + part + suffix for part in old]
            if new_key in entries or not all(part in entries for part in old_keys):
                continue
            parts = [entries.pop(part) for part in old_keys]
            if fusion is not None and isinstance(entry, TensorStorageMetadata) and len(entry.size) > fusion.axis:
                size = fusion.shape([part.size for part in parts])
                entries[new_key] = dataclasses.replace(entry, size=size, chunks=[_chunk([range(n) for n in size])])
            else:  # the sources of a fused parameter have equal step counts and options
                entries[new_key] = entry
                fusion = None
            self._origins[new_key] = (old_keys, fusion)
            *parents, leaf = paths.get(key, (key,))
            paths[new_key] = (*parents, leaf.replace(name, new))
        return dataclasses.replace(stored, state_dict_metadata=entries, planner_data=paths)

    def read_data(self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> Future[None]:
        direct = []
        for item in plan.items:
            index = item.storage_index
            keys, fusion = self._origins.get(index.fqn, ([index.fqn], None))
            if fusion is None:
                direct.append(dataclasses.replace(item, storage_index=dataclasses.replace(index, fqn=keys[0])))
            elif all(item.lengths):
                # A fused tensor is presented as one chunk, so the offsets are those in the whole tensor.
                wanted = [range(start, start + n) for start, n in zip(item.storage_offsets, item.lengths, strict=True)]
                target = planner.resolve_tensor(item).detach()
                target.copy_(fusion.block(wanted, functools.partial(self._read_block, keys)))
                planner.commit_tensor(item, target)
        return super().read_data(dataclasses.replace(plan, items=direct), planner)

    def _read_block(self, keys: list[str], index: int, wanted: list[range]) -> torch.Tensor:
        """Read a block of the stored tensor ``keys[index]`` to the CPU."""
        key = keys[index]
        chunk = _chunk(wanted)
        entry = super().read_metadata().state_dict_metadata[key]
        assert isinstance(entry, TensorStorageMetadata)
        if any(span.stop > size for span, size in zip(wanted, entry.size, strict=True)):
            raise ValueError(f"{key} has the shape {list(entry.size)} in the checkpoint, which is of another model.")
        block = torch.empty(chunk.sizes, dtype=entry.properties.dtype, device="cpu")
        planner = dcp.DefaultLoadPlanner()
        planner.set_up_planner({key: block})
        items = create_read_items_for_chunk_list(key, entry, [chunk])
        plan = dcp.LoadPlan([dataclasses.replace(item, dest_index=MetadataIndex(key)) for item in items])
        super().read_data(plan, planner).wait()
        return block


def _chunk(ranges: list[range]) -> ChunkStorageMetadata:
    return ChunkStorageMetadata(torch.Size([span.start for span in ranges]), torch.Size([len(span) for span in ranges]))
