"""The tokenizer of an exported model, and the tokens at which ``generate`` begins and stops.

What ``transformers`` needs beside the weights of a model that TorchTitan has trained: above all its configuration.

It is made from the model that was trained, laid over the one in ``hf_assets_path`` if there is any: that may be of
another size.
"""

from __future__ import annotations

import json
import logging
import shutil
from pathlib import Path
from typing import Any

from monarch_titan.titan.byte_tokenizer import NUM_BYTES, ByteTokenizer

COPIED = (
    *("tokenizer.json", "tokenizer.model", "special_tokens_map.json", "added_tokens.json"),
    *("vocab.json", "merges.txt", "chat_template.jinja"),
)
CONFIG, GENERATION = "tokenizer_config.json", "generation_config.json"

BEGIN, END = "<|begin_of_text|>", "<|end_of_text|>"
"""Names of the byte tokenizer's special tokens."""


def around_documents(tokenizer: Any) -> tuple[int | None, int | None]:
    """Ids of the special tokens that training has before and after each document; None where it has none.

    TorchTitan's tokenizer adds those that ``tokenizer_config.json`` names, and ``tokenizer.json`` may add its own.
    """
    special = {getattr(tokenizer, "bos_id", None), tokenizer.eos_id}
    if (library := getattr(tokenizer, "tokenizer", None)) is not None:
        special |= {number for number, token in library.get_added_tokens_decoder().items() if token.special}
    ids = tokenizer.encode("a", add_bos=True, add_eos=True) or [None]
    return ids[0] if ids[0] in special else None, ids[-1] if ids[-1] in special else None


def special_tokens(tokenizer: Any, assets: Path, vocab_size: int) -> dict[str, int | None]:
    """``bos_token_id``, ``eos_token_id`` and ``pad_token_id`` as ``config.json`` has them.

    Documents say which they are. Where training has none, they are those that the files in ``hf_assets_path`` name, as
    long as the model has an embedding for them. None is an answer, too: without one ``transformers`` takes other ids.
    """
    if isinstance(tokenizer, ByteTokenizer):
        return {"bos_token_id": tokenizer.bos_id, "eos_token_id": tokenizer.eos_id, "pad_token_id": None}
    tokens = read_json(assets / "special_tokens_map.json") | read_json(assets / CONFIG)
    model = read_json(assets / "config.json")

    def named(kind: str) -> int | None:
        token = _text(tokens.get(f"{kind}_token"))
        number = tokenizer.token_to_id(token) if token and hasattr(tokenizer, "token_to_id") else None
        number = model.get(f"{kind}_token_id") if number is None else number
        number = number[0] if isinstance(number, list) and number else number
        return number if isinstance(number, int) and 0 <= number < vocab_size else None

    begin, end = around_documents(tokenizer)
    return {
        "bos_token_id": named("bos") if begin is None else begin,
        "eos_token_id": named("eos") if end is None else end,
        "pad_token_id": named("pad"),
    }


def save_tokenizer(
    folder: Path, tokenizer: Any, assets: Path, ids: dict[str, int | None], positions: int | None
) -> None:
    """Put the files into a folder with which ``AutoTokenizer`` gives the ids that the model was trained on.

    Args:
        ids: from ``special_tokens``.
        positions: the longest text that the model takes, in tokens.
    """
    if isinstance(tokenizer, ByteTokenizer):
        library, given = _byte_tokenizer(), {}
    else:
        library, given = getattr(tokenizer, "tokenizer", None), read_json(assets / CONFIG)
        for name in COPIED:
            if (assets / name).is_file():
                shutil.copy(assets / name, folder / name)
    if library is None:  # a tokenizer of the user's own: its files say it all
        if given:
            write_json(folder / CONFIG, given)
        return
    if not (folder / "tokenizer.json").exists():
        library.save(str(folder / "tokenizer.json"))
    names = {kind: ids[f"{kind}_id"] for kind in ("bos_token", "eos_token")}
    tables = [name for name, value in given.items() if name.endswith("_token") and isinstance(value, dict)]
    given |= {name: _text(given[name]) for name in tables if "__type" not in given[name]}
    # Without a class it is that of the model's family, and Qwen's divides text by rules of its own.
    wanted: dict[str, Any] = {"tokenizer_class": "PreTrainedTokenizerFast"}
    wanted |= {kind: library.id_to_token(number) for kind, number in names.items() if number is not None}
    if not given:
        wanted |= {"pad_token": wanted.get("eos_token"), "model_max_length": positions}
        wanted |= {"clean_up_tokenization_spaces": False}  # which decodes " ." as "."
    missing = {name: value for name, value in wanted.items() if value is not None and given.get(name) is None}
    write_json(folder / CONFIG, given | missing)


def _text(token: Any) -> Any:
    """A token's text, which TorchTitan also takes from tables that ``transformers`` refuses."""
    return token.get("content") if isinstance(token, dict) else token


def save_generation_config(folder: Path, assets: Path, ids: dict[str, int | None]) -> None:
    """Have ``generate`` stop at the end of a text; the user's own settings are kept."""
    given, end = read_json(assets / GENERATION), ids["eos_token_id"]
    if not given:
        padding = end if ids["pad_token_id"] is None else ids["pad_token_id"]
        ours = ids | {"pad_token_id": padding}
        write_json(folder / GENERATION, {name: number for name, number in ours.items() if number is not None})
        return
    stops = given.get("eos_token_id")
    stops = stops if isinstance(stops, list) else [] if stops is None else [stops]
    if end is not None and end not in stops:
        given["eos_token_id"] = [*stops, end]
    write_json(folder / GENERATION, given)


def read_json(path: Path) -> dict[str, Any]:
    """The content of a file; nothing where it is not there."""
    return json.loads(path.read_text(encoding="utf-8")) if path.is_file() else {}


def write_json(path: Path, content: dict[str, Any]) -> None:
    """Write a file as ``transformers`` does."""
    path.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def _byte_tokenizer() -> Any:
    """Ours as one of the library ``tokenizers``, which gives characters that it does not know, here all, as bytes."""
    from tokenizers import AddedToken, Tokenizer, decoders, models, processors

    vocabulary = {f"<0x{byte:02X}>": byte for byte in range(NUM_BYTES)}
    tokenizer = Tokenizer(models.BPE(vocabulary, [], byte_fallback=True))
    tokenizer.add_special_tokens([AddedToken(BEGIN), AddedToken(END)])
    tokenizer.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Fuse()])
    special = [(BEGIN, NUM_BYTES), (END, NUM_BYTES + 1)]
    tokenizer.post_processor = processors.TemplateProcessing(single=f"{BEGIN} $A", special_tokens=special)
    return tokenizer


logger = logging.getLogger(__name__)

LLAMA_POSITIONS = 131_072
"""Of all published models with Llama's scaling: Llama 3.1 by a factor of 8 and 3.2 by one of 32, both from 8,192."""

NOT_KEPT = (
    *("_name_or_path", "auto_map", "dtype", "torch_dtype", "transformers_version"),
    *("layer_types", "num_nextn_predict_layers", "quantization_config", "rope_parameters", "task_specific_params"),
)
"""What a published ``config.json`` says of its own weights: here they are others, and not quantized."""


def complete(folder: Path, model: Any, tokenizer: Any, assets: str, dtype: str = "float32") -> bool:
    """Put into a folder of weights what makes ``from_pretrained(folder)`` and ``generate`` work.

    False where there is no ``config.json``, because ``transformers`` has no such model.

    Args:
        model: TorchTitan's configuration of it.
        assets: ``hf_assets_path``.
        dtype: of the weights.
    """
    given = Path(assets)
    config = {name: value for name, value in read_json(given / "config.json").items() if name not in NOT_KEPT}
    if not hasattr(model, "vocab_size"):  # not a language model, such as Flux
        if config:
            write_json(folder / "config.json", config)
        return bool(config)
    ids = special_tokens(tokenizer, given, model.vocab_size)
    if (ours := _described(model)) is not None:
        config = config if config.get("model_type") == ours["model_type"] else {}
        positions = max(ours["max_position_embeddings"], config.get("max_position_embeddings") or 0)
        config |= ours | {"max_position_embeddings": positions}
    if config:
        write_json(folder / "config.json", config | ids | {"dtype": dtype})
    save_tokenizer(folder, tokenizer, given, ids, config.get("max_position_embeddings"))
    save_generation_config(folder, given, ids)
    return bool(config)


def _described(model: Any) -> dict[str, Any] | None:
    """As ``describe``; None also for a model of the user's own, which may have other parts under the same name."""
    try:
        return describe(model)
    except (AttributeError, TypeError, ValueError):
        logger.exception("the model cannot be described as one of transformers'")
        return None


def describe(model: Any) -> dict[str, Any] | None:
    """The ``config.json`` of a model that TorchTitan has trained; None where ``transformers`` has no such model."""
    describers = {
        "Llama3Model.Config": _llama,
        "Qwen3Model.Config": _qwen,
        "DeepSeekV3Model.Config": _deepseek,
        "GptOssModel.Config": _gpt_oss,
    }
    make = describers.get(type(model).__qualname__)
    return None if make is None else make(model)


def _common(model: Any, kind: str, architecture: str) -> dict[str, Any]:
    layer = model.layers[0]
    return {
        "architectures": [architecture],
        "model_type": kind,
        "vocab_size": model.vocab_size,
        "hidden_size": model.dim,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": layer.attention.n_heads,
        "rms_norm_eps": model.norm.eps,
        "tie_word_embeddings": model.enable_weight_tying,
        "max_position_embeddings": _longest(layer.attention.rope),
        "hidden_act": "silu",
        **_rope(layer.attention.rope),
    }


def _longest(rope: Any) -> int:
    """Positions that the model is made for: TorchTitan keeps those of a training's sequences only."""
    scaled = {
        "llama": LLAMA_POSITIONS,
        "yarn": rope.rope_factor * rope.original_seq_len,
    }
    return max(rope.max_seq_len, int(scaled.get(rope.scaling, 0)))


def _rope(rope: Any) -> dict[str, Any]:
    scaling: dict[str, Any] | None = None
    if rope.scaling == "llama":
        scaling = {
            "rope_type": "llama3",
            "factor": rope.scaling_factor,
            "low_freq_factor": rope.low_freq_factor,
            "high_freq_factor": rope.high_freq_factor,
            "original_max_position_embeddings": rope.original_max_position_embeddings,
        }
    elif rope.scaling == "yarn":
        scaling = {
            "rope_type": "yarn",
            "factor": rope.rope_factor,
            "beta_fast": rope.beta_fast,
            "beta_slow": rope.beta_slow,
            "original_max_position_embeddings": rope.original_seq_len,
            "truncate": rope.truncate,
        }
    return {"rope_theta": float(rope.theta), "rope_scaling": scaling}


def _grouped(model: Any) -> dict[str, Any]:
    attention = model.layers[0].attention
    return {
        "num_key_value_heads": attention.n_kv_heads or attention.n_heads,
        "head_dim": attention.head_dim or attention.dim // attention.n_heads,
    }


def _llama(model: Any) -> dict[str, Any]:
    return {
        **_common(model, "llama", "LlamaForCausalLM"),
        **_grouped(model),
        "intermediate_size": model.layers[0].feed_forward.w1.out_features,
    }


def _qwen(model: Any) -> dict[str, Any]:
    layer = model.layers[0]
    if getattr(layer, "moe", None) is None:
        dense = {"intermediate_size": layer.feed_forward.w1.out_features}
        return {**_common(model, "qwen3", "Qwen3ForCausalLM"), **_grouped(model), **dense}
    router = layer.moe.router
    return {
        **_common(model, "qwen3_moe", "Qwen3MoeForCausalLM"),
        **_grouped(model),
        "moe_intermediate_size": layer.moe.routed_experts.inner_experts.hidden_dim,
        "num_experts": router.num_experts,
        "num_experts_per_tok": router.top_k,
        "norm_topk_prob": router.route_norm,
    }


def _deepseek(model: Any) -> dict[str, Any] | None:
    experts = [layer for layer in model.layers if layer.moe is not None]
    dense = [layer for layer in model.layers if layer.moe is None]
    attention, moe = model.layers[0].attention, experts[0].moe
    if moe.router.score_func != "sigmoid":
        return None  # with softmax it is DeepSeek-V2's router, which has no bias to balance the load
    width = moe.routed_experts.inner_experts.hidden_dim
    shared = moe.shared_experts.w1.out_features if moe.shared_experts is not None else 0
    return {
        **_common(model, "deepseek_v3", "DeepseekV3ForCausalLM"),
        "num_key_value_heads": attention.n_heads,
        "q_lora_rank": attention.q_lora_rank or None,
        "kv_lora_rank": attention.kv_lora_rank,
        "qk_nope_head_dim": attention.qk_nope_head_dim,
        "qk_rope_head_dim": attention.qk_rope_head_dim,
        "v_head_dim": attention.v_head_dim,
        "intermediate_size": dense[0].feed_forward.w1.out_features if dense else width,
        "first_k_dense_replace": len(dense),
        "moe_intermediate_size": width,
        "n_routed_experts": moe.router.num_experts,
        "n_shared_experts": shared // width,
        "num_experts_per_tok": moe.router.top_k,
        "n_group": getattr(moe.router, "num_expert_groups", None) or 1,
        "topk_group": getattr(moe.router, "num_limited_groups", None) or 1,
        "norm_topk_prob": moe.router.route_norm,
        "routed_scaling_factor": moe.router.route_scale,
    }


def _gpt_oss(model: Any) -> dict[str, Any]:
    attention, moe = model.layers[0].attention, model.layers[0].moe
    return {
        **_common(model, "gpt_oss", "GptOssForCausalLM"),
        "num_key_value_heads": attention.n_kv_heads,
        "head_dim": attention.head_dim,
        "intermediate_size": moe.routed_experts.inner_experts.hidden_dim,
        "num_local_experts": moe.router.num_experts,
        "num_experts_per_tok": moe.router.top_k,
        "swiglu_limit": moe.routed_experts.inner_experts.swiglu_limit,
    }


class GptOssAdapter:
    """TorchTitan's adapter for gpt_oss, in 0.3.0 without the experts: it looks for them under older names.

    ``transformers`` has experts that are not quantized under another name again, and transposed.
    """

    def __init__(self, adapter: Any) -> None:
        self._adapter = adapter
        self.fqn_to_index_mapping = None  # it is of the quantized files

    def to_hf(self, state: dict[str, Any]) -> dict[str, Any]:
        exported = {}
        for name, tensor in self._adapter.to_hf(state).items():
            if name.endswith("_blocks"):
                exported[name.removesuffix("_blocks")] = tensor.transpose(1, 2).contiguous()
            else:
                exported[name] = tensor
        return exported


def find_experts(adapter: Any) -> None:
    """Have TorchTitan's adapter for gpt_oss know the experts' names, without which it neither loads nor saves them."""
    shapes = {"mlp1_weight": "_EGD", "mlp1_bias": "_EG", "mlp2_weight": "_EDF", "mlp2_bias": "_ED"}
    for theirs, ours in getattr(adapter, "from_hf_map", {}).items():
        if (shape := shapes.get(str(ours).rpartition(".")[2])) is not None:
            adapter.from_hf_map[theirs] = ours + shape


def for_transformers(adapter: Any) -> Any:
    """The adapter that gives weights the names under which ``transformers`` loads them."""
    return GptOssAdapter(adapter) if type(adapter).__name__ == "GptOssStateDictAdapter" else adapter
