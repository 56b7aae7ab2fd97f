"""Every option of TorchTitan 0.1 to 0.2.2 and its equivalent in TorchTitan 0.3.

The tables cover all keys of ``JobConfig`` in 0.2.2, of ``config_manager.py`` in 0.1.0, and of TorchTitan's Flux and
TorchFT extensions.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True, slots=True)
class TranslationRule:
    """The translation of one legacy option."""

    to: str = ""
    """The path of the new option; empty if there is none."""

    types: tuple[type, ...] = ()
    """The accepted types, if TorchTitan 0.3 does not check them. Empty accepts all."""

    value: Callable[[Any], Any] | None = None
    """Converts the old value to the new one. Raises ValueError with the rule that the old value breaks."""

    only: tuple[Any, ...] | None = None
    """The supported values; others are refused. None accepts all."""

    when: tuple[str, tuple[Any, ...]] | None = None
    """Another option, and the values that it must have for this option to take effect."""

    converter: str = ""
    """The converter that ``model.converters`` must enable for this option to take effect."""

    reason: str = ""
    """The reason why a value is refused or not applied, or a remark on a converted value."""


def to(path: str, **fields: Any) -> TranslationRule:
    return TranslationRule(to=path, **fields)


def removed(*types: type, reason: str) -> TranslationRule:
    """Return the rule of a removed option that does not affect training."""
    return TranslationRule(types=types, reason=reason)


def only(value: Any, reason: str) -> TranslationRule:
    """Return the rule of a removed option that is accepted only with its neutral value."""
    return TranslationRule(only=(value,), types=(int, float) if type(value) is int else (type(value),), reason=reason)


def same(section: str, names: str) -> dict[str, TranslationRule]:
    """Return the rules of options that kept their section and name."""
    return {f"{section}.{name}": TranslationRule(to=f"{section}.{name}") for name in names.split()}


def moved(old: str, new: str, names: str) -> dict[str, TranslationRule]:
    """Return the rules of options that moved to another section under the same name."""
    return {f"{old}.{name}": TranslationRule(to=f"{new}.{name}") for name in names.split()}


# Values --------------------------------------------------------------------------------------------------------------


def folder_of(path: Any) -> Any:
    """Convert the path of a tokenizer file to its folder."""
    is_file = isinstance(path, str) and os.path.splitext(path)[1] in (".model", ".json")
    return os.path.dirname(path) or "." if is_file else path


def renamed_modules(names: Any) -> Any:
    """Rename the module ``output`` to ``lm_head`` in lists of any depth."""
    if isinstance(names, list):
        return [renamed_modules(name) for name in names]
    return "lm_head" if names == "output" else names


def method_name(method: Any) -> Any:
    """Normalize a method's name: null becomes "none", and case is ignored."""
    return "none" if method is None else method.lower() if isinstance(method, str) else method


def group_for(backend: Any) -> Any:
    """Convert ``nccl`` to ``auto``, which means NCCL or RCCL with GPUs and gloo without."""
    return "auto" if backend == "nccl" else backend


def rowwise(recipe: Any) -> Any:
    """Reject the float8 recipe ``tensorwise``, which was removed."""
    if recipe == "tensorwise":
        raise ValueError('be "rowwise" or "rowwise_with_gw_hp": TorchTitan 0.3 has no tensorwise scaling')
    return recipe


def absolute(path: Any) -> Any:
    """Make a relative local path absolute, as TorchTitan 0.3 requires."""
    unchanged = not isinstance(path, str) or not path or path.startswith("~/") or "://" in path
    return path if unchanged else os.path.abspath(path)


ADAMW = "optimizer.param_groups.0"
LINEAR = "torchtitan.converters.float8_linear"
MODE = "activation_checkpoint.mode"
METHOD = "fault_tolerance.semi_sync_method"
CONDITION_DEFAULTS = {MODE: "selective", "model.name": "llama3", "validation.enable": False}
"""Legacy defaults of options that others depend on. ``legacy.py`` derives the ones of ``[fault_tolerance]``."""


SCALES = "float8_comm.all_gather has one scale per 128 elements: there is no per-tensor scale to precompute"
SKIPPED_NOT_CHOSEN = (
    "MXFP8 of TorchTitan 0.3 takes the modules to convert, not those to skip: [torchtitan.converters.mxfp8_linear] fqns"
)
ALL_EXPERTS = "TorchTitan 0.3 converts all routed experts: [torchtitan.converters.{}_grouped_experts]"
DERIVED = "the controller assigns replica ids"


def _float8_linear(section: str) -> dict[str, TranslationRule]:
    return {
        f"{section}.filter_fqns": to(f"{LINEAR}.filter_fqns", value=renamed_modules, reason="output is called lm_head"),
        f"{section}.recipe_name": to(f"{LINEAR}.recipe_name", value=rowwise),
        f"{section}.emulate": to(f"{LINEAR}.emulate"),
        f"{section}.enable_fsdp_float8_all_gather": to(
            "float8_comm.all_gather", types=(bool,), converter="float8_linear"
        ),
        f"{section}.precompute_float8_dynamic_scale_for_fsdp": removed(bool, reason=SCALES),
        f"{section}.force_recompute_fp8_weight_in_bwd": removed(bool, reason="torchao does this automatically"),
    }


TABLE: dict[str, TranslationRule] = {
    # [job]
    "job.dump_folder": to("dump_folder"),
    "job.description": to("monarch.description"),
    "job.print_config": to("debug.print_config"),
    "job.print_args": to("debug.print_config"),  # 0.1
    "job.save_config_file": to("debug.save_config_file"),
    "job.config_file": removed(str, reason="the file is named on the command line"),
    "job.use_for_integration_test": removed(bool, reason="it selected TorchTitan's own tests"),
    "job.custom_config_module": removed(
        str, reason="TorchTitan 0.3 has configuration functions for this: [torchtitan] module"
    ),
    "experimental.custom_args_module": removed(
        str, reason="TorchTitan 0.3 has configuration functions for this: [torchtitan] module"
    ),
    "experimental.custom_import": removed(
        str, reason="TorchTitan 0.3 has configuration functions for this: [torchtitan] module"
    ),
    # [profiling]
    **moved(
        "profiling",
        "profiler",
        "enable_profiling save_traces_folder profile_freq profiler_active profiler_warmup enable_memory_snapshot "
        "save_memory_snapshot_folder",
    ),
    # [metrics]
    **same(
        "metrics",
        "log_freq enable_tensorboard disable_color_printing save_tb_folder save_for_all_ranks enable_wandb",
    ),
    # [model]: name, flavor and converters are read together, in legacy.py
    "model.name": to("torchtitan.module"),
    "model.flavor": to("torchtitan.flavor"),
    "model.converters": to("torchtitan.converters"),
    "model.hf_assets_path": to("hf_assets_path"),
    "model.tokenizer_path": to("hf_assets_path", value=folder_of, reason="a folder now"),
    "model.print_after_conversion": removed(bool, reason="TorchTitan 0.3 logs the model automatically"),
    # [optimizer]
    "optimizer.name": to(f"{ADAMW}.optimizer_name"),
    "optimizer.lr": to(f"{ADAMW}.optimizer_kwargs.lr", types=(int, float)),
    "optimizer.beta1": to(f"{ADAMW}.optimizer_kwargs.betas.0", types=(int, float)),
    "optimizer.beta2": to(f"{ADAMW}.optimizer_kwargs.betas.1", types=(int, float)),
    "optimizer.eps": to(f"{ADAMW}.optimizer_kwargs.eps", types=(int, float)),
    "optimizer.weight_decay": to(f"{ADAMW}.optimizer_kwargs.weight_decay", types=(int, float)),
    "optimizer.implementation": to("optimizer.implementation"),
    "optimizer.early_step_in_backward": only(False, reason="be false: TorchTitan 0.3 steps after the backward pass"),
    # [lr_scheduler]
    **same("lr_scheduler", "warmup_steps total_steps decay_ratio decay_type min_lr_factor"),
    "lr_scheduler.lr_min": to("lr_scheduler.min_lr_factor"),  # 0.1
    # [training]
    **same(
        "training",
        "local_batch_size global_batch_size seq_len max_norm steps enable_cpu_offload dtype mixed_precision_param "
        "mixed_precision_reduce gc_freq gc_debug",
    ),
    **moved("training", "dataloader", "dataset dataset_path"),
    **moved("training.dataloader", "dataloader", "num_workers persistent_workers pin_memory prefetch_factor"),
    "training.compile": to("compile.enable"),  # 0.1
    **moved("training", "debug", "seed deterministic"),  # to 0.2.0
    "training.debug_moe_force_load_balance": to("debug.moe_force_load_balance"),  # 0.2.0
    # [parallelism]
    **same(
        "parallelism",
        "data_parallel_replicate_degree data_parallel_shard_degree fsdp_reshard_after_forward tensor_parallel_degree "
        "pipeline_parallel_degree pipeline_parallel_first_stage_less_layers "
        "pipeline_parallel_last_stage_less_layers pipeline_parallel_layers_per_stage pipeline_parallel_schedule "
        "pipeline_parallel_schedule_csv pipeline_parallel_microbatch_size context_parallel_degree "
        "context_parallel_load_balancer expert_parallel_degree",
    ),
    "parallelism.module_fqns_per_model_part": to(
        "parallelism.module_fqns_per_model_part", value=renamed_modules, reason="output is called lm_head"
    ),
    "parallelism.enable_async_tensor_parallel": to("compile.enable_async_tensor_parallel"),
    "parallelism.expert_parallel_comm_backend": to(
        "torchtitan.moe_comm_backend", when=("model.name", ("deepseek_v3", "qwen3", "gpt_oss"))
    ),
    "parallelism.expert_tensor_parallel_degree": only(1, reason="be 1: TorchTitan 0.3 has no tensor parallel experts"),
    "parallelism.pipeline_parallel_split_points": only(
        [], reason="be empty: TorchTitan 0.3 takes whole stages, parallelism.module_fqns_per_model_part"
    ),
    "parallelism.disable_loss_parallel": removed(bool, reason="TorchTitan 0.3 decides this automatically"),
    "parallelism.enable_compiled_autograd": removed(bool, reason="TorchTitan 0.3 does not use compiled autograd"),
    "parallelism.context_parallel_rotate_method": removed(str, reason="TorchTitan 0.3 has one method"),
    "parallelism.pipeline_parallel_expert_parallel_overlap": removed(
        bool, reason="TorchTitan 0.3 decides this by its schedule"
    ),
    # [checkpoint]
    **same(
        "checkpoint",
        "enable folder interval initial_load_model_only initial_load_in_hf "
        "initial_load_in_hf_quantized last_save_model_only last_save_in_hf export_dtype async_mode keep_latest_k "
        "load_step exclude_from_loading enable_first_step_checkpoint create_seed_checkpoint load_only",
    ),
    "checkpoint.initial_load_path": to("checkpoint.initial_load_path", value=absolute, reason="an absolute path now"),
    "checkpoint.enable_checkpoint": to("checkpoint.enable"),  # 0.1
    "checkpoint.last_save_model_weights_only": to("checkpoint.last_save_model_only"),  # 0.1
    "checkpoint.model_weights_only": to("checkpoint.last_save_model_only"),  # 0.1
    "checkpoint.initial_load_model_weights_only": to("checkpoint.initial_load_model_only"),  # 0.1
    "checkpoint.enable_ft_dataloader_checkpoints": removed(
        bool, reason="healed replicas take their data position from their peers"
    ),
    # [activation_checkpoint]
    "activation_checkpoint.mode": to(MODE),
    "activation_checkpoint.selective_ac_option": TranslationRule(
        types=(str, int),
        when=(MODE, ("selective",)),
        reason='TorchTitan now always selects by operator, like "op"; remove this key',
    ),
    "activation_checkpoint.per_op_sac_force_recompute_mm_shapes_by_fqns": to(
        "activation_checkpoint.force_recompute_mm_shapes_by_fqns", when=(MODE, ("selective",))
    ),
    "activation_checkpoint.early_stop": removed(bool, reason="TorchTitan 0.3 leaves this to torch"),
    **{
        f"activation_checkpoint.{name}": to(f"activation_checkpoint.{name}", when=(MODE, ("memory_budget",)))
        for name in ("memory_budget", "visualize_memory_budget_pareto")
    },
    **{
        f"activation_checkpoint.{name}": to(
            f"activation_checkpoint.{name}", when=(MODE, ("selective", "full", "memory_budget"))
        )
        for name in ("preserve_rng_state", "determinism_check", "debug")
    },
    # [compile]
    **same("compile", "enable components backend"),
    # [quantize], and [float8] and [mx] of 0.1
    **_float8_linear("quantize.linear.float8"),
    **_float8_linear("float8"),
    "quantize.grouped_mm.float8.fqns": removed(list, str, reason=ALL_EXPERTS.format("float8")),
    "quantize.grouped_mm.mx.fqns": removed(list, str, reason=ALL_EXPERTS.format("mxfp8")),
    "quantize.grouped_mm.mx.recipe_name": removed(str, reason="TorchTitan 0.3 has one recipe"),
    "float8.moe_fqns_prototype": removed(list, str, reason=ALL_EXPERTS.format("float8")),  # before 0.2
    "mx.moe_fqns_prototype": removed(list, str, reason=ALL_EXPERTS.format("mxfp8")),  # before 0.2
    "mx.mxfp8_dim1_cast_kernel_choice": removed(
        str, reason="TorchTitan 0.3 chooses the kernel automatically"
    ),  # before 0.2
    "quantize.linear.mx.filter_fqns": removed(list, reason=SKIPPED_NOT_CHOSEN),
    "quantize.linear.mx.recipe_name": removed(str, reason="TorchTitan 0.3 has one recipe"),
    "quantize.linear.mx.mxfp8_dim1_cast_kernel_choice": removed(
        str, reason="TorchTitan 0.3 chooses the kernel automatically"
    ),
    "mx.filter_fqns": removed(list, reason=SKIPPED_NOT_CHOSEN),
    "mx.recipe_name": removed(str, reason="TorchTitan 0.3 has one recipe"),
    "mx.use_fp8_dim1_cast_triton_kernel": removed(bool, reason="TorchTitan 0.3 chooses the kernel automatically"),
    # [comm]
    **same(
        "comm",
        "init_timeout_seconds train_timeout_seconds trace_buf_size save_traces_folder save_traces_file_prefix mode",
    ),
    # [memory_estimation]
    "memory_estimation.enable": removed(bool, reason="monarch-titan validate estimates memory"),
    "memory_estimation.enabled": removed(bool, reason="monarch-titan validate estimates memory"),  # 0.1
    "memory_estimation.disable_fake_mode": removed(bool, reason="monarch-titan validate estimates memory"),
    # [fault_tolerance]
    **same("fault_tolerance", "enable sync_steps process_group_timeout_ms"),
    **{
        f"fault_tolerance.{name}": to(f"fault_tolerance.{name}", when=(METHOD, ("diloco",)))
        for name in ("num_fragments", "fragment_update_alpha", "fragment_sync_delay")
    },
    METHOD: to(METHOD, value=method_name),
    "fault_tolerance.process_group": to(
        "fault_tolerance.process_group", value=group_for, reason="auto is nccl with GPUs and gloo without"
    ),
    "fault_tolerance.min_replica_size": to("monarch.min_replicas", when=("fault_tolerance.enable", (True,))),
    "fault_tolerance.replica_id": only(0, reason=f"be left out: {DERIVED}"),
    "fault_tolerance.group_size": removed(
        int, reason="it is the number of replica groups: monarch.num_replicas"
    ),  # checked in legacy.py
    "fault_tolerance.should_quantize": to(
        "float8_comm.between_replicas", reason="blocks of 128 instead of rows of a matrix"
    ),
    "fault_tolerance.module_fqns_per_model_fragment": only([], reason="be empty: fragments are cut by num_fragments"),
    # [validation]
    **moved("validation", "validator", "enable freq steps"),
    "validation.enabled": to("validator.enable"),  # before 0.2
    **moved("validation", "validator.dataloader", "dataset dataset_path"),
    **moved(
        "validation.dataloader",
        "validator.dataloader",
        "num_workers persistent_workers pin_memory prefetch_factor",
    ),
    "validation.local_batch_size": removed(int, reason="TorchTitan 0.3 validates with training.local_batch_size"),
    "validation.seq_len": removed(int, reason="TorchTitan 0.3 validates with training.seq_len"),
    # Options of TorchTitan's experiments, whose models are refused by name.
    "hf_transformers.model": removed(str, reason="only transformers_modeling_backend reads it"),
    **{
        f"data.{name}": removed(int, reason="only vlm reads it")
        for name in (
            "max_images_per_batch",
            "max_patches_per_image",
            "patch_size",
            "spatial_merge_size",
            "packing_buffer_size",
        )
    },
    "compile.model_backend_override": removed(str, reason="only simple_fsdp reads it"),
    "compile.graph_passes": removed(str, reason="only simple_fsdp reads it"),
    "compile.passes": removed(list, reason="only compiler_toolkit reads it"),
    "compile.joint_passes": removed(list, reason="only compiler_toolkit reads it"),
    "experimental.comms_bucket_reorder_strategy": removed(str, reason="only autoparallel reads it"),
    "experimental.autop_force_bf16": removed(bool, reason="only autoparallel reads it"),
    # [debug]
    **same("debug", "seed deterministic deterministic_warn_only moe_force_load_balance"),
}

FLUX: dict[str, TranslationRule] = {
    "training.classifier_free_guidance_prob": to("dataloader.prompt_dropout_prob"),
    "training.img_size": to("dataloader.img_size"),
    "training.test_mode": to("tokenizer.test_mode"),
    "encoder.t5_encoder": to("encoder.t5_encoder"),
    "encoder.clip_encoder": to("encoder.clip_encoder"),
    "encoder.autoencoder_path": to("encoder.autoencoder_path"),
    "encoder.max_t5_encoding_len": to("tokenizer.max_t5_encoding_len"),
    **moved(
        "validation",
        "validator.sampling",
        "enable_classifier_free_guidance classifier_free_guidance_scale denoising_steps",
    ),
    **moved("validation", "validator", "save_img_count save_img_folder all_timesteps"),
    "validation.eval_freq": to("validator.freq"),
    "eval.dataset": to("validator.dataloader.dataset"),  # 0.1
    "eval.batch_size": removed(int, reason="TorchTitan 0.3 validates with training.local_batch_size"),  # 0.1
    **{
        f"eval.{old}": to(f"validator.{new}", when=("validation.enable", (True,)))
        for old, new in {
            "eval_freq": "freq",
            "save_img_folder": "save_img_folder",
            "denoising_steps": "sampling.denoising_steps",
            "enable_classifier_free_guidance": "sampling.enable_classifier_free_guidance",
            "classifier_free_guidance_scale": "sampling.classifier_free_guidance_scale",
            # The spellings of 0.1.
            "enable_classifer_free_guidance": "sampling.enable_classifier_free_guidance",  # codespell:ignore
            "classifer_free_guidance_scale": "sampling.classifier_free_guidance_scale",  # codespell:ignore
        }.items()
    },
    "training.classifer_free_guidance_prob": to("dataloader.prompt_dropout_prob"),  # codespell:ignore
    **same("inference", "save_img_folder prompts_path local_batch_size img_size"),
}
"""Additional options with ``[model] name = "flux"``."""

ENCODERS = {
    "encoder.t5_encoder": "tokenizer.t5_tokenizer_path",
    "encoder.clip_encoder": "tokenizer.clip_tokenizer_path",
}
"""Flux's encoder options, which also selected the tokenizers."""

MODELS = {name: name for name in ("llama3", "deepseek_v3", "qwen3", "gpt_oss", "flux")} | {"llama3_ft": "llama3"}
"""The module of TorchTitan 0.3 for each ``model.name``."""

UNSUPPORTED_MODELS = {
    "llama4": "TorchTitan 0.3 has no Llama 4",
    "transformers_modeling_backend": "TorchTitan 0.3 has a separate trainer for it, without replicas",
    "vlm": "TorchTitan 0.3 has no such vision-language model; qwen3_5 and kimi_k2_7 are its multimodal ones",
}
"""Unsupported models, each with the reason."""

CONVERTERS = {
    "float8": "float8_linear",  # 0.1, and files that kept the name
    "quantize.linear.float8": "float8_linear",
    "quantize.grouped_mm.float8": "float8_grouped_experts",
    "quantize.grouped_mm.mx": "mxfp8_grouped_experts",
}
"""The table of ``[torchtitan.converters]`` for each entry of ``model.converters``."""

UNSUPPORTED_CONVERTERS = {"mx": SKIPPED_NOT_CHOSEN, "quantize.linear.mx": SKIPPED_NOT_CHOSEN}

DEFAULTS: dict[str, Any] = {
    "dataloader.dataset": "c4_test",
    "profiler.save_traces_folder": "profile_traces",
    "profiler.save_memory_snapshot_folder": "memory_snapshot",
    "training.disable_cuda_graphs": True,  # 0.1 and 0.2 had no CUDA graphs
}
"""Legacy defaults that differ from the defaults of TorchTitan 0.3."""

FAULT_TOLERANCE_DEFAULTS: dict[str, Any] = {
    "fault_tolerance.semi_sync_method": "none",
    "fault_tolerance.sync_steps": 5,
    "fault_tolerance.process_group": "gloo",
    "fault_tolerance.process_group_timeout_ms": 10_000,
}
"""Additional legacy defaults for a file that has a ``[fault_tolerance]`` section."""
