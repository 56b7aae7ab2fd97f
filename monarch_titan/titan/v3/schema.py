"""The names and types of TorchTitan 0.3's options, as plain dataclasses that load without torch.

Written by ``python -m tests.outline``; the values mean nothing. It is a long file because there are so many options.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch

SOURCES = "e61d181520829b8af64944a6474c1e84"
"""The digest of the TorchTitan that this was made from."""


@dataclass(kw_only=True, slots=True)
class Profiler:
    enable_profiling: bool = False
    save_traces_folder: str = ""
    profile_freq: int = 0
    profiler_repeat: int | None = None
    profiler_skip_first: int | None = None
    profiler_skip_first_wait: int | None = None
    profiler_active: int = 0
    profiler_warmup: int = 0
    enable_memory_snapshot: bool = False
    memory_snapshot_freq: int | None = None
    save_memory_snapshot_folder: str = ""
    memory_snapshot_max_entries: int = 0
    trace_post_processor: object | None = None


@dataclass(kw_only=True, slots=True)
class MetricsProcessor:
    log_freq: int = 0
    enable_tensorboard: bool = False
    disable_color_printing: bool = False
    save_tb_folder: str = ""
    save_for_all_ranks: bool = False
    enable_wandb: bool = False


@dataclass(kw_only=True, slots=True)
class BaseTokenizer:
    pass


@dataclass(kw_only=True, slots=True)
class HuggingFaceTokenizer(BaseTokenizer):
    pass


@dataclass(kw_only=True, slots=True)
class BaseDataLoader:
    dataset: str = ""
    dataset_path: str | None = None


@dataclass(kw_only=True, slots=True)
class ParamGroupConfig:
    pattern: str
    optimizer_name: str
    optimizer_kwargs: dict[str, Any] = field(default_factory=dict)


@dataclass(kw_only=True, slots=True)
class OptimizersContainer:
    param_groups: list[ParamGroupConfig] = field(default_factory=list)
    implementation: Literal["for-loop", "foreach", "fused", "fused_opt_states_bf16"] = "fused"
    optimizer_factory_kwargs_by_name: dict[str, dict[str, Any]] = field(default_factory=dict)


@dataclass(kw_only=True, slots=True)
class LRSchedulersContainer:
    warmup_steps: int = 0
    total_steps: int | None = None
    decay_ratio: float | None = None
    decay_type: Literal["linear", "sqrt", "cosine"] = "linear"
    min_lr_factor: float = 0.0


@dataclass(kw_only=True, slots=True)
class TrainingConfig:
    local_batch_size: int = 0
    global_batch_size: int = 0
    seq_len: int = 0
    max_norm: float | int = 0.0
    steps: int = 0
    enable_cpu_offload: bool = False
    disable_cuda_graphs: bool = False
    dtype: Literal["bfloat16", "float32"] = "float32"
    mixed_precision_param: Literal["bfloat16", "float32"] = "bfloat16"
    mixed_precision_reduce: Literal["float32"] = "float32"
    gc_freq: int = 0
    gc_debug: bool = False


@dataclass(kw_only=True, slots=True)
class ParallelismConfig:
    data_parallel_replicate_degree: int = 0
    data_parallel_shard_degree: int = 0
    fsdp_reshard_after_forward: Literal["default", "always", "never"] = "default"
    enable_fsdp_symm_mem: bool = False
    tensor_parallel_degree: int = 0
    enable_sequence_parallel: bool = False
    spmd_backend: Literal["partial_dtensor", "full_dtensor", "spmd_types"] = "spmd_types"
    pipeline_parallel_degree: int = 0
    module_fqns_per_model_part: list[list[str]] | None = None
    pipeline_parallel_first_stage_less_layers: int = 0
    pipeline_parallel_last_stage_less_layers: int = 0
    pipeline_parallel_layers_per_stage: int | None = None
    pipeline_parallel_schedule: str = ""
    pipeline_parallel_schedule_csv: str | None = ""
    pipeline_parallel_microbatch_size: int = 0
    context_parallel_degree: int = 0
    context_parallel_load_balancer: str | None = ""
    context_parallel_ptrr_mask_key: str | None = None
    expert_parallel_degree: int = 0


@dataclass(kw_only=True, slots=True)
class BaseCheckpointManager:
    enable: bool = False
    folder: str = ""
    interval: int = 0
    initial_load_path: str | None = None
    initial_load_model_only: bool = False
    initial_load_in_hf: bool = False
    initial_load_in_hf_quantized: bool = False
    last_save_model_only: bool = False
    last_save_in_hf: bool = False
    export_dtype: Literal["float16", "bfloat16", "float32"] = "float32"
    keep_latest_k: int = 0
    load_step: int = 0
    exclude_from_loading: list[str] = field(default_factory=list)
    enable_first_step_checkpoint: bool = False
    create_seed_checkpoint: bool = False
    load_only: bool = False


@dataclass(kw_only=True, slots=True)
class CheckpointManager(BaseCheckpointManager):
    async_mode: Literal["disabled", "async", "async_with_pinned_mem"] = "disabled"


@dataclass(kw_only=True, slots=True)
class ActivationCheckpointing:
    preserve_rng_state: bool = False
    determinism_check: str = ""
    debug: bool = False


@dataclass(kw_only=True, slots=True)
class SelectiveAC(ActivationCheckpointing):
    force_recompute_mm_shapes_by_fqns: list[str] = field(default_factory=lambda: [""])


@dataclass(kw_only=True, slots=True)
class FullAC(ActivationCheckpointing):
    pass


@dataclass(kw_only=True, slots=True)
class MemoryBudgetAC(ActivationCheckpointing):
    memory_budget: float = 0.0
    visualize_memory_budget_pareto: bool = False


@dataclass(kw_only=True, slots=True)
class CompileConfig:
    enable: bool = False
    enable_async_tensor_parallel: bool = False
    components: list[str] = field(default_factory=lambda: ["", ""])
    backend: str = ""


@dataclass(kw_only=True, slots=True)
class CommConfig:
    init_timeout_seconds: int = 0
    train_timeout_seconds: int = 0
    trace_buf_size: int = 0
    save_traces_folder: str = ""
    save_traces_file_prefix: str = ""
    mode: Literal["default", "fake_backend", "local_tensor", "torchcomms"] = "default"


@dataclass(kw_only=True, slots=True)
class BaseValidator:
    freq: int = 0


@dataclass(kw_only=True, slots=True)
class ParallelAwareDataloader(BaseDataLoader):
    num_workers: int = 0
    persistent_workers: bool = False
    pin_memory: bool = False
    prefetch_factor: int | None = None


@dataclass(kw_only=True, slots=True)
class HuggingFaceTextDataLoader(ParallelAwareDataloader):
    dataset: str = ""
    infinite: bool = False


@dataclass(kw_only=True, slots=True)
class Validator(BaseValidator):
    enable: bool = False
    steps: int = 0
    dataloader: BaseDataLoader = field(default_factory=HuggingFaceTextDataLoader)


@dataclass(kw_only=True, slots=True)
class DebugConfig:
    seed: int | None = None
    spmd_typechecking: bool = False
    deterministic: bool = False
    deterministic_warn_only: bool = False
    moe_force_load_balance: bool = False
    detect_anomaly: bool = False
    batch_invariant: bool = False
    print_config: bool = False
    save_config_file: str | None = None
    enable_structured_logging: bool = False


@dataclass(kw_only=True, slots=True)
class OverrideConfig:
    imports: list[str | tuple[str, dict[str, Any]]] = field(default_factory=list)


@dataclass(kw_only=True, slots=True)
class BaseLoss:
    pass


@dataclass(kw_only=True, slots=True)
class Trainer:
    model_spec: object | None = None
    hf_assets_path: str = ""
    dump_folder: str = ""
    profiler: Profiler = field(default_factory=Profiler)
    metrics: MetricsProcessor = field(default_factory=MetricsProcessor)
    tokenizer: BaseTokenizer = field(default_factory=HuggingFaceTokenizer)
    dataloader: BaseDataLoader = field(default_factory=BaseDataLoader)
    optimizer: OptimizersContainer = field(default_factory=OptimizersContainer)
    lr_scheduler: LRSchedulersContainer = field(default_factory=LRSchedulersContainer)
    training: TrainingConfig = field(default_factory=TrainingConfig)
    parallelism: ParallelismConfig = field(default_factory=ParallelismConfig)
    checkpoint: BaseCheckpointManager = field(default_factory=CheckpointManager)
    activation_checkpoint: SelectiveAC | FullAC | MemoryBudgetAC | None = field(default_factory=SelectiveAC)
    compile: CompileConfig = field(default_factory=CompileConfig)
    comm: CommConfig = field(default_factory=CommConfig)
    validator: Validator = field(default_factory=Validator)
    debug: DebugConfig = field(default_factory=DebugConfig)
    override: OverrideConfig = field(default_factory=OverrideConfig)
    loss: BaseLoss = field(default_factory=BaseLoss)


@dataclass(kw_only=True, slots=True)
class MonarchTrainer(Trainer):
    torchtitan: Base = field(default_factory=Base)
    fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
    float8_comm: Float8Comm = field(default_factory=Float8Comm)
    monarch: Monarch = field(default_factory=Monarch)


@dataclass(kw_only=True, slots=True)
class CrossEntropyLoss(BaseLoss):
    global_vocab_size: int | None = None


@dataclass(kw_only=True, slots=True)
class ChunkedLossWrapper(BaseLoss):
    num_chunks: int = 0
    loss_fn: BaseLoss = field(default_factory=CrossEntropyLoss)


@dataclass(kw_only=True, slots=True)
class ChatDataLoader(ParallelAwareDataloader):
    dataset_path: str | None = None
    load_dataset_kwargs: dict[str, Any] = field(default_factory=dict)
    sample_processor: object = None
    infinite: bool = False


@dataclass(kw_only=True, slots=True)
class MTPLoss(BaseLoss):
    mtp_scale: float = 0.0
    global_vocab_size: int | None = None


@dataclass(kw_only=True, slots=True)
class FluxTokenizerContainer(BaseTokenizer):
    t5_tokenizer_path: str = ""
    clip_tokenizer_path: str = ""
    max_t5_encoding_len: int = 0
    test_mode: bool = False


@dataclass(kw_only=True, slots=True)
class FluxEncoderConfig:
    t5_encoder: str = ""
    clip_encoder: str = ""
    autoencoder_path: str = ""
    random_init: bool = False


@dataclass(kw_only=True, slots=True)
class SamplingConfig:
    enable_classifier_free_guidance: bool = False
    classifier_free_guidance_scale: float = 0.0
    denoising_steps: int = 0


@dataclass(kw_only=True, slots=True)
class Inference:
    save_img_folder: str = ""
    prompts_path: str = ""
    local_batch_size: int = 0
    img_size: int = 0
    sampling: SamplingConfig = field(default_factory=SamplingConfig)


@dataclass(kw_only=True, slots=True)
class FluxTrainer(Trainer):
    tokenizer: FluxTokenizerContainer = field(default_factory=FluxTokenizerContainer)  # type: ignore[assignment]
    encoder: FluxEncoderConfig = field(default_factory=FluxEncoderConfig)
    inference: Inference = field(default_factory=Inference)


@dataclass(kw_only=True, slots=True)
class MonarchFluxTrainer(FluxTrainer):
    torchtitan: Base = field(default_factory=Base)
    fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
    float8_comm: Float8Comm = field(default_factory=Float8Comm)
    monarch: Monarch = field(default_factory=Monarch)


@dataclass(kw_only=True, slots=True)
class FluxDataLoader(ParallelAwareDataloader):
    dataset: str = ""
    infinite: bool = False
    prompt_dropout_prob: float = 0.0
    img_size: int = 0
    generate_timesteps: bool = False


@dataclass(kw_only=True, slots=True)
class FluxValidator(Validator):
    dataloader: BaseDataLoader = field(default_factory=FluxDataLoader)
    all_timesteps: bool = False
    save_img_count: int = 0
    save_img_folder: str = ""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)


@dataclass(kw_only=True, slots=True)
class LocalTextDataLoader(ParallelAwareDataloader):
    dataset: str = ""
    encoding: str = ""
    infinite: bool = False


@dataclass(kw_only=True, slots=True)
class ByteTokenizer(BaseTokenizer):
    pass


@dataclass(kw_only=True, slots=True)
class ModelConfigConverter:
    pass


@dataclass(kw_only=True, slots=True)
class QuantizationConverter(ModelConfigConverter):
    model_compile_enabled: bool = False


@dataclass(kw_only=True, slots=True)
class Float8LinearConverter(QuantizationConverter):
    recipe_name: Literal["rowwise", "rowwise_with_gw_hp"] = "rowwise"
    filter_fqns: list[str] = field(default_factory=list)
    emulate: bool = False


@dataclass(kw_only=True, slots=True)
class Float8GroupedExpertsConverter(QuantizationConverter):
    pass


@dataclass(kw_only=True, slots=True)
class MXFP8LinearConverter(QuantizationConverter):
    fqns: list[str] = field(default_factory=list)


@dataclass(kw_only=True, slots=True)
class MXFP8GroupedExpertsConverter(QuantizationConverter):
    recipe_name: Literal["mxfp8_rceil"] = "mxfp8_rceil"
    pad_multiple: int = 0


@dataclass(kw_only=True, slots=True)
class NVFP4LinearConverter(QuantizationConverter):
    fqns: list[str] = field(default_factory=list)


def adamw() -> Any:
    return OptimizersContainer(
        param_groups=[
            ParamGroupConfig(
                pattern="",
                optimizer_name="",
                optimizer_kwargs={"lr": 0.0, "betas": (0.0, 0.0), "eps": 0.0, "weight_decay": 0.0},
            )
        ]
    )


CONFIGURATIONS: list[tuple[str, Callable[[], Any]]] = [
    (
        "llama3:llama3_debugmodel llama3:llama3_debugmodel_varlen_attn llama3:llama3_debugmodel_dist_gemm "
        "llama3:llama3_debugmodel_float8 llama3:llama3_debugmodel_nvfp4 "
        "llama3:llama3_debugmodel_first_85_pct_layers_nvfp4 llama3:llama3_debugmodel_float8_emulate_lora "
        "llama3:llama3_8b llama3: deepseek_v3:deepseek_v3_debugmodel deepseek_v3:deepseek_v3_debugmodel_mxfp8 "
        "deepseek_v3:deepseek_v3_debugmodel_hybridep deepseek_v3: qwen3:qwen3_debugmodel "
        "qwen3:qwen3_debugmodel_nvfp4 qwen3:qwen3_debugmodel_first_85_pct_layers_nvfp4 "
        "qwen3:qwen3_debugmodel_flex_flash qwen3:qwen3_0_6b qwen3:qwen3_1_7b "
        "qwen3:qwen3_debugmodel_non_fused_qkv qwen3:qwen3_moe_debug qwen3:qwen3_moe_deepep qwen3: gpt_oss: "
        "muse_glimmer:muse_glimmer_debugmodel muse_glimmer: monarch_titan:deepseek_v3_debugmodel "
        "monarch_titan:llama3_debugmodel ",
        lambda: MonarchTrainer(dataloader=HuggingFaceTextDataLoader(), optimizer=adamw(), loss=ChunkedLossWrapper()),
    ),
    (
        "llama3:llama3_debugmodel_ce_loss torchft.llama3:llama3_torchft_debugmodel torchft.llama3: ",
        lambda: MonarchTrainer(dataloader=HuggingFaceTextDataLoader(), optimizer=adamw(), loss=CrossEntropyLoss()),
    ),
    (
        "llama3:llama3_8b_first_85_pct_layers_nvfp4 llama3:llama3_8b_mxfp8 deepseek_v3:deepseek_v3_16b "
        "deepseek_v3:deepseek_v3_16b_hybridep deepseek_v3:deepseek_v3_671b "
        "deepseek_v3:deepseek_v3_671b_float8 ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=adamw(),
            compile=CompileConfig(components=[""]),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "llama3:llama3_70b llama3:llama3_405b qwen3:qwen3_14b qwen3:qwen3_30b_a3b qwen3:qwen3_32b "
        "gpt_oss:gpt_oss_20b gpt_oss:gpt_oss_120b muse_glimmer:muse_glimmer_30b ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=adamw(),
            activation_checkpoint=FullAC(),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "llama3:sft_debugmodel ",
        lambda: MonarchTrainer(
            dataloader=ChatDataLoader(load_dataset_kwargs={"data_files": "", "split": ""}),
            optimizer=adamw(),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "deepseek_v3:deepseek_v3_debugmodel_mtp ",
        lambda: MonarchTrainer(dataloader=HuggingFaceTextDataLoader(), optimizer=adamw(), loss=MTPLoss()),
    ),
    (
        "deepseek_v3:deepseek_v3_debugmodel_minimal_async_ep ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=adamw(),
            override=OverrideConfig(imports=["", ""]),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "deepseek_v3:deepseek_v3_16b_minimal_async_ep ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=adamw(),
            compile=CompileConfig(components=[""]),
            override=OverrideConfig(imports=["", ""]),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "qwen3:qwen3_debugmodel_moe_param_groups ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=OptimizersContainer(
                param_groups=[
                    ParamGroupConfig(
                        pattern="",
                        optimizer_name="",
                        optimizer_kwargs={"lr": 0.0, "betas": (0.0, 0.0), "eps": 0.0, "weight_decay": 0.0},
                    ),
                    ParamGroupConfig(
                        pattern="", optimizer_name="", optimizer_kwargs={"lr": 0.0, "betas": (0.0, 0.0), "eps": 0.0}
                    ),
                    ParamGroupConfig(
                        pattern="",
                        optimizer_name="",
                        optimizer_kwargs={"lr": 0.0, "betas": (0.0, 0.0), "eps": 0.0, "weight_decay": 0.0},
                    ),
                ]
            ),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "qwen3:qwen3_8b_first_85_pct_layers_nvfp4 ",
        lambda: MonarchTrainer(
            dataloader=ChatDataLoader(load_dataset_kwargs={"name": "", "split": ""}),
            optimizer=adamw(),
            compile=CompileConfig(components=[""]),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "qwen3:sft_qwen3_8b_math ",
        lambda: MonarchTrainer(
            dataloader=ChatDataLoader(load_dataset_kwargs={"name": "", "split": ""}),
            optimizer=adamw(),
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "gpt_oss:gpt_oss_debugmodel gpt_oss:gpt_oss_debugmodel_flex ",
        lambda: MonarchTrainer(
            dataloader=HuggingFaceTextDataLoader(),
            optimizer=adamw(),
            activation_checkpoint=None,
            loss=ChunkedLossWrapper(),
        ),
    ),
    (
        "flux:flux_debugmodel flux:flux_dev flux:flux_schnell flux:flux_schnell_mxfp8 flux:flux_dev_mxfp8 ",
        lambda: MonarchFluxTrainer(
            dataloader=FluxDataLoader(), optimizer=adamw(), activation_checkpoint=FullAC(), validator=FluxValidator()
        ),
    ),
    ("flux: ", lambda: MonarchFluxTrainer(dataloader=FluxDataLoader(), optimizer=adamw(), validator=FluxValidator())),
    (
        "monarch_titan:llama3_debug_diloco monarch_titan:deepseek_v3_debug_diloco ",
        lambda: MonarchTrainer(dataloader=LocalTextDataLoader(), optimizer=adamw(), loss=ChunkedLossWrapper()),
    ),
]
"""``module:function`` of some, and a configuration with the same options as theirs."""
