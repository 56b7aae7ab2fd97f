"""A published model in TorchTitan 0.3."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

from torchtitan.models.gpt_oss.state_dict_adapter import GptOssStateDictAdapter

from monarch_titan.options.given import require
from monarch_titan.options.sections import Base
from monarch_titan.titan.compat import FlavorParts
from monarch_titan.titan.hf.architecture import PublishedArchitecture
from monarch_titan.titan.hf.hugging_face import GptOssAdapter, find_experts
from monarch_titan.titan.hf.published_model import ModelBuilder, resized


def model_spec(template: Any, file: PublishedArchitecture, base: Base) -> Any:
    """Return the ``ModelSpec`` for a ``config.json``. ``template`` is that of any flavor of the same module."""
    backend = base.moe_comm_backend or "standard"
    valid = file.kind not in ("llama", "qwen3") or backend == "standard"
    require(valid, "torchtitan.moe_comm_backend", "be empty for a model without experts", backend)
    builder = ModelBuilder(
        parts=FlavorParts(f"torchtitan.models.{file.module}"),
        attn_backend=base.attn_backend or "flex",
        length={"max_seq_len": file.context},
        layer={} if file.kind == "deepseek_v3" else {"fuse_qkv": True},
        experts={"moe_comm_backend": backend, "non_blocking_capacity_factor": None},
        deepseek={"router_score_func": "sigmoid"},
    )
    spec = dataclasses.replace(template, flavor=Path(base.model).name, model=resized(template.model, file, builder))
    if file.kind == "gpt_oss" and not file.get("quantization_config"):
        spec.state_dict_adapter = UnquantizedGptOssAdapter
    return spec


class UnquantizedGptOssAdapter(GptOssStateDictAdapter):
    """An adapter that loads unquantized experts. TorchTitan 0.3 knows only the names and shapes of quantized ones."""

    def __init__(self, model_config: Any, hf_assets_path: str | None) -> None:
        super().__init__(model_config, hf_assets_path)
        find_experts(self)

    def to_hf(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        return GptOssAdapter(super()).to_hf(state_dict)

    def from_hf(self, hf_state_dict: dict[str, Any]) -> dict[str, Any]:
        weights = dict(hf_state_dict)
        for name in hf_state_dict:
            if name.endswith(("experts.gate_up_proj", "experts.down_proj")):
                weights[f"{name}_blocks"] = weights.pop(name).transpose(1, 2)
        return super().from_hf(weights)
