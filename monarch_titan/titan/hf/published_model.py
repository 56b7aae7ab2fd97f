"""Build TorchTitan's model configuration from a ``config.json``. ``transformers_config.describe`` is the inverse.

The layers come from the functions that build TorchTitan's own flavors, so they are initialized and sharded alike.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any

from torchtitan.models.common.config_utils import make_gqa_config
from torchtitan.models.common.param_init import skip_param_init

from monarch_titan.titan import moved_names
from monarch_titan.titan.compat import FlavorParts
from monarch_titan.titan.configuration.rope import rope_arguments
from monarch_titan.titan.hf.architecture import PublishedArchitecture
from monarch_titan.titan.hf.transformers_config import SWIGLU_LIMIT, moe_of, swiglu_of

LATENT_EPS = 1e-6
"""Epsilon of the norms inside DeepSeek's attention, to which ``transformers`` does not apply ``rms_norm_eps``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ModelBuilder:
    """The functions of one of TorchTitan's modules, and their arguments that differ between its versions."""

    parts: FlavorParts
    attn_backend: str
    length: dict[str, int]
    """RoPE's option for the context length."""
    layer: dict[str, Any]
    """Arguments for every layer and its attention."""
    experts: dict[str, Any]
    """Arguments for layers with experts."""
    deepseek: dict[str, Any]
    """Arguments for DeepSeek's layers."""


def resized(template: Any, file: PublishedArchitecture, builder: ModelBuilder) -> Any:
    """Return a model with the shape in ``file``. ``template`` is any flavor of the same module. Raises ConfigError."""
    rope = type(template.layers[0].attention.rope)(**rope_arguments(**file.rope()), **builder.length)
    shared = {"dim": file.dim, "rope": rope, "attn_backend": builder.attn_backend} | builder.layer
    build = {"llama": _llama, "qwen3": _qwen, "qwen3_moe": _qwen_moe, "deepseek_v3": _deepseek, "gpt_oss": _gpt_oss}
    layers = build[file.kind](file, builder, shared)
    for layer in layers:
        layer.attention_norm.eps = layer.ffn_norm.eps = file.eps
        if file.module == "qwen3":
            layer.attention.qk_norm.eps = file.eps
    embedding = {"weight": skip_param_init} if file.tied else builder.parts.embedding_init
    head = builder.parts.linear_init if file.module == "qwen3" else builder.parts.head_init(file.dim)
    replace = dataclasses.replace
    dim = file.dim
    words = file.vocab_size
    return replace(
        template,
        dim=dim,
        vocab_size=words,
        enable_weight_tying=file.tied,
        tok_embeddings=replace(template.tok_embeddings, num_embeddings=words, embedding_dim=dim, param_init=embedding),
        layers=layers,
        norm=replace(template.norm, normalized_shape=dim, eps=file.eps),
        lm_head=replace(template.lm_head, in_features=dim, out_features=words, param_init=head),
    )


def _llama(file: PublishedArchitecture, builder: ModelBuilder, shared: dict[str, Any]) -> list[Any]:
    heads = file.heads()
    width = file.size("intermediate_size")
    layers = builder.parts.llama_layers(n_layers=file.layers, n_heads=heads["n_heads"], hidden_dim=width, **shared)
    for layer in layers:  # TorchTitan's function has no argument for the size of a head
        layer.attention = make_gqa_config(
            dim=file.dim,
            rope=shared["rope"],
            inner_attention=layer.attention.inner_attention,
            wqkv_param_init=builder.parts.linear_init,
            wo_param_init=layer.attention.wo.param_init,
            **heads,
            **builder.layer,
        )
    return layers


def _qwen(file: PublishedArchitecture, builder: ModelBuilder, shared: dict[str, Any]) -> list[Any]:
    width = file.size("intermediate_size")
    return builder.parts.qwen_layers(n_layers=file.layers, hidden_dim=width, **file.heads(), **shared)


def _qwen_moe(file: PublishedArchitecture, builder: ModelBuilder, shared: dict[str, Any]) -> list[Any]:
    experts, active = file.experts()
    layers = builder.parts.qwen_moe_layers(
        n_layers=file.layers,
        moe_hidden_dim=file.size("moe_intermediate_size"),
        num_experts=experts,
        top_k=active,
        **file.heads() | shared | builder.experts,
    )
    for moe in map(moe_of, layers):
        moe.router.route_norm = file.choice("norm_topk_prob", False, True)
        moe.load_balance_coeff = None  # transformers has no routing bias here, so the export would lose it
    step = file.size("decoder_sparse_step", 1)
    listed = file.get("mlp_only_layers", [])
    file.require(isinstance(listed, list), "mlp_only_layers", "be a list")
    if indices := [index for index in range(file.layers) if index in listed or (index + 1) % step]:
        dense = _qwen(file, builder, shared)
        layers = [dense[index] if index in indices else layer for index, layer in enumerate(layers)]
    return layers


def _deepseek(file: PublishedArchitecture, builder: ModelBuilder, shared: dict[str, Any]) -> list[Any]:
    experts, active = file.experts()
    heads = file.size("num_attention_heads")
    dense = file.size("first_k_dense_replace", least=0)
    groups = file.size("n_group")
    chosen = file.size("topk_group")
    file.choice("num_key_value_heads", heads)
    file.require(dense < file.layers, "first_k_dense_replace", f"be below num_hidden_layers ({file.layers})")
    file.require(experts % groups == 0 and groups < experts, "n_group", f"divide {experts} experts into equal groups")
    file.require(chosen <= groups, "topk_group", f"be at most n_group ({groups})")
    layers = builder.parts.deepseek_layers(
        n_layers=file.layers,
        n_dense_layers=dense,
        n_heads=heads,
        q_lora_rank=file.size("q_lora_rank", 0 if "q_lora_rank" in file.values else None, least=0),
        **{name: file.size(name) for name in ("kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim")},
        mscale=file.mscale(),
        dense_hidden_dim=file.size("intermediate_size"),
        moe_hidden_dim=file.size("moe_intermediate_size"),
        num_experts=experts,
        num_shared_experts=file.size("n_shared_experts"),
        router_top_k=active,
        router_num_expert_groups=groups if groups > 1 else None,
        router_num_limited_groups=chosen if groups > 1 else None,
        router_route_scale=file.number("routed_scaling_factor", 2.5),
        router_route_norm=file.choice("norm_topk_prob", True, False),
        **shared | builder.experts | builder.deepseek,
    )
    for layer in layers:
        layer.attention.q_norm.eps = layer.attention.kv_norm.eps = LATENT_EPS
    return layers


def _gpt_oss(file: PublishedArchitecture, builder: ModelBuilder, shared: dict[str, Any]) -> list[Any]:
    experts, active = file.experts()
    layers = builder.parts.gpt_oss_layers(
        n_layers=file.layers,
        hidden_dim=file.size("intermediate_size"),
        num_experts=experts,
        top_k=active,
        load_balance_coeff=None,  # as for Qwen3
        **shared | builder.experts,
    )
    for index, (layer, window) in enumerate(zip(layers, file.windows, strict=True)):
        attention = {"layer_id": index, "sliding_window_size": window} | file.heads() | shared
        layer.attention = builder.parts.gpt_oss_attention(**attention)
        setattr(swiglu_of(moe_of(layer)), moved_names.attribute(SWIGLU_LIMIT), file.number("swiglu_limit", 7))
    return layers
