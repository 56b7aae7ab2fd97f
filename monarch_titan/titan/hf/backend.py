"""The ``config.json`` of a model of TorchTitan's transformers backend.

It describes what the backend has trained, which can differ from the published model: a tied head is stored too, a
sliding window covers at least the training sequence, and the logits are neither scaled nor capped.
"""

from __future__ import annotations

import json
from typing import Any

PACKAGE = "torchtitan.experiments.transformers_modeling_backend."

TRAINING_KEYS = frozenset(
    {
        *("attn_implementation", "attn_mask_type", "depth_init", "deterministic", "ffn_dim_multiplier"),
        *("initializer_range", "is_moe", "multiple_of", "rope_theta", "use_cache"),
        *("auto_map", "quantization_config", "transformers_weights"),
    }
)
"""Keys that the backend sets for itself, and those about the published files. RoPE is in ``rope_parameters``."""

PLAIN_LOGITS = {"final_logit_softcapping": None, "lm_head_multiplier": 1.0, "logit_scale": 1.0, "logits_scaling": 1.0}
"""The backend takes the logits straight from ``lm_head``, without the last step of Gemma, Granite and others."""

WINDOWS = ("sliding_window", "attention_chunk_size")
"""The backend's mask lets every layer attend to the whole sequence."""

REPLACED_EXPERTS = "the transformers backend trains TorchTitan's experts, which its adapter does not convert"


def is_backend(model: Any) -> bool:
    """Return whether a model's configuration is one of the backend, without importing that."""
    return any(kind.__module__.startswith(PACKAGE) for kind in type(model).__mro__)


def describe_backend(model: Any) -> dict[str, Any] | None:
    """Return the ``config.json`` that computes what the backend has trained.

    Returns None for a model with experts, and on TorchTitan 0.3 before the trainer has read ``hf_model``.
    """
    if model.is_moe or not model.architectures:
        return None
    import transformers

    config = {name: value for name, value in vars(model).items() if name[0] != "_" and name not in TRAINING_KEYS}
    kind = getattr(transformers, model.architectures[0], None)
    config["model_type"] = model.model_type if kind is None else kind.config_class.model_type
    config["architectures"] = model.architectures
    config["tie_word_embeddings"] = False  # the backend unties the head for FSDP, and may not tie it again
    config |= {name: value for name, value in PLAIN_LOGITS.items() if name in config}
    for name in filter(config.get, WINDOWS):
        config[name] = max(config[name], model.max_position_embeddings)
    if config.get("layer_types"):  # a flavor may have fewer layers than the published model
        config["layer_types"] = config["layer_types"][: model.num_hidden_layers]
    return json.loads(json.dumps(config))  # as a checkpoint records it
