"""Options that contradict each other are refused by name before anything starts."""

import operator
import re
from unittest.mock import Mock

import pytest
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

from monarch_titan import upstream
from monarch_titan.config.checks import check, check_float8_comm, check_here
from monarch_titan.config.loader import load
from monarch_titan.config.option_warnings import (
    no_checkpoint_notes,
    notes,
)
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import check_memory
from monarch_titan.options.sections import Lighthouse, Monarch
from monarch_titan.titan import installed
from monarch_titan.titan.rules.common_rules import schedule_notes
from tests.support import ROOT
from tests.support.titan import by_release, model_of, named, says

OF_0_3 = pytest.mark.until(3, "later releases have no such option, function or limit")
ROWS = pytest.mark.until(3, "later releases count the tokens of a micro-batch, not its sequences")
TOKENS = pytest.mark.since(4, "0.3 counts the sequences of a micro-batch, not its tokens")

CONFIGS = ROOT / "configs"


@pytest.fixture
def resolve(tmp_path):
    """Loads the Llama 3 debug base (3 replicas of 2 ranks), or another, with overrides."""

    def resolve(*overrides, base="monarch_titan.llama3_debug_diloco"):
        module, _, config = base.partition(".")
        file = tmp_path / "run.toml"
        file.write_text(f'[torchtitan]\nmodule = "{module}"\nconfig = "{config}"\n')
        return load(file, f"dump_folder={tmp_path / 'out'}", *overrides)

    return resolve


@pytest.mark.parametrize("name", sorted(path.name for path in CONFIGS.glob("*.toml")))
def test_the_files_to_start_from_can_be_run(tmp_path, name):
    check(load(CONFIGS / name, f"dump_folder={tmp_path}"))


@pytest.mark.parametrize(
    "overrides",
    [
        "",
        "monarch.num_replicas=1 monarch.min_replicas=1",
        "monarch.num_replicas=1 fault_tolerance.enable=false training.steps=1",
        "monarch.min_replicas=3 monarch.recovery.respawns=16 monarch.recovery.backoff_seconds=0",
        "fault_tolerance.semi_sync_method=none training.steps=1",
        "fault_tolerance.semi_sync_method=local_sgd training.steps=20",
        "fault_tolerance.num_fragments=4",
        "monarch.procs_per_host=4 parallelism.data_parallel_replicate_degree=2 parallelism.tensor_parallel_degree=2",
        "monarch.procs_per_host=8 parallelism.pipeline_parallel_degree=2 parallelism.context_parallel_degree=2 "
        "training.disable_cuda_graphs=true training.seq_len=256",
        "monarch.procs_per_host=16 parallelism.tensor_parallel_degree=16 parallelism.enable_sequence_parallel=false "
        "training.seq_len=136",
        "training.global_batch_size=8",
        "float8_comm.between_replicas=true float8_comm.format=int8 float8_comm.min_numel=0",
    ],
)
def test_what_fits_together(resolve, overrides):
    check(resolve(*overrides.split()))


@pytest.mark.parametrize(
    ("given", "followed"),
    [
        ("monarch.recovery.max_failures=3", "monarch.recovery.respawns=3"),
        ("monarch.recovery.backoff_seconds=120", "monarch.recovery.max_backoff_seconds=120.0"),
        ("monarch.recovery.hang_timeout_seconds=900", "monarch.recovery.stall_timeout_seconds=900.0"),
        ("fault_tolerance.outer_optimizer.momentum=0", "fault_tolerance.outer_optimizer.nesterov=False"),
        ("fault_tolerance.num_fragments=3", "fault_tolerance.sync_steps=21"),
        ("fault_tolerance.num_fragments=4 fault_tolerance.fragment_sync_delay=5", "fault_tolerance.sync_steps=24"),
    ],
)
def test_a_default_follows_what_was_given(resolve, tmp_path, given, followed):
    config = resolve(*given.split())
    check(config)
    option, _, value = followed.partition("=")
    assert str(operator.attrgetter(option)(config)) == value
    # All defaults stand in a run's config.toml, and an option over that file leads them as well.
    stored = tmp_path / "config.toml"
    stored.write_text(to_toml(resolve()))
    if not option.startswith("validator"):
        assert str(operator.attrgetter(option)(load(stored, *given.split()))) == value


@pytest.mark.parametrize("respawns", [2, 5])
def test_what_was_given_does_not_follow(resolve, respawns):
    config = resolve(f"monarch.recovery.respawns={respawns}", "monarch.recovery.max_failures=3")
    assert config.monarch.recovery.respawns == respawns


RANKS = "the ranks of one replica, which are monarch.hosts_per_replica (1) * monarch.procs_per_host"


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("monarch.num_replicas=0", "monarch.num_replicas must be at least 1, got 0."),
        ("training.max_norm=nan", "training.max_norm must be greater than 0, got NaN."),
        (
            "lr_scheduler.warmup_steps=-1",
            by_release("warmup_steps must be at least 0, got -1.", "non-negative, got -1"),
        ),
        ("lr_scheduler.decay_ratio=inf", by_release("between 0 and 1, got Infinity.", "decay_ratio must be in [0, 1]")),
        ("lr_scheduler.min_lr_factor=1.5", by_release("between 0 and 1, got 1.5.", "min_lr_factor must be in [0, 1]")),
        ("monarch.min_replicas=0", "monarch.min_replicas must be between 1 and monarch.num_replicas (3), got 0."),
        ("monarch.min_replicas=4", "monarch.min_replicas must be between 1 and monarch.num_replicas (3), got 4."),
        ("monarch.max_replicas=2", "monarch.max_replicas must be at least monarch.num_replicas (3), got 2."),
        ("monarch.spares=-1", "monarch.spares must be at least 0, got -1."),
        (
            "fault_tolerance.enable=false monarch.num_replicas=1 monarch.max_replicas=2",
            "fault_tolerance.enable must be true when monarch.max_replicas is greater than 1 (it is 2), got false.",
        ),
        ("monarch.procs_per_host=0", "monarch.procs_per_host must be at least 1, got 0."),
        ("monarch.hosts_per_replica=0", "monarch.hosts_per_replica must be at least 1, got 0."),
        (
            "monarch.hosts_per_replica=2",
            'monarch.hosts_per_replica must be 1 with monarch.scheduler "local", which has one host, got 2.',
        ),
        (
            "monarch.ssh.names=[n0,n1]",
            "monarch.ssh.names must name at least 3 hosts, for all replicas, spares and extra hosts, or none, "
            'got ["n0", "n1"].',
        ),
        ("monarch.max_quorum_wait_seconds=0", "monarch.max_quorum_wait_seconds must be greater than 0, got 0."),
        (
            "monarch.lighthouse.heartbeat_timeout_ms=-1",
            "monarch.lighthouse.heartbeat_timeout_ms must be greater than 0, got -1.",
        ),
        ("monarch.lighthouse.max_join_wait_ms=0", "monarch.lighthouse.max_join_wait_ms must be greater than 0, got 0."),
        ("monarch.lighthouse.quorum_tick_ms=0", "monarch.lighthouse.quorum_tick_ms must be greater than 0, got 0."),
        ("monarch.recovery.max_failures=0", "monarch.recovery.max_failures must be at least 1, got 0."),
        ("monarch.recovery.respawns=0", "monarch.recovery.respawns must be between 1 and max_failures (16), got 0."),
        ("monarch.recovery.respawns=17", "monarch.recovery.respawns must be between 1 and max_failures (16), got 17."),
        ("monarch.recovery.backoff_seconds=-1", "monarch.recovery.backoff_seconds must be at least 0, got -1.0."),
        ("monarch.recovery.backoff_seconds=nan", "monarch.recovery.backoff_seconds must be at least 0, got NaN."),
        (
            "monarch.recovery.max_backoff_seconds=-1",
            "monarch.recovery.max_backoff_seconds must be at least 0, got -1.0.",
        ),
        ("monarch.recovery.commit_retries=-1", "monarch.recovery.commit_retries must be at least 0, got -1."),
        (
            "monarch.recovery.hang_timeout_seconds=0",
            "monarch.recovery.hang_timeout_seconds must be greater than 0, got 0.0.",
        ),
        (
            "monarch.recovery.hang_timeout_factor=0.5",
            "monarch.recovery.hang_timeout_factor must be at least 1, got 0.5.",
        ),
        ("monarch.faults.mtbf_seconds=-1", "monarch.faults.mtbf_seconds must be at least 0, got -1.0."),
        (
            "monarch.faults.kinds=[SIGWINCH]",
            "monarch.faults.kinds must be a list of SIGKILL, SIGSEGV, SIGABRT, SIGTERM, SIGSTOP, replica, actor, host, "
            'lighthouse, got ["SIGWINCH"].',
        ),
        (
            "fault_tolerance.enable=false",
            "fault_tolerance.enable must be true when monarch.num_replicas is greater than 1 (it is 3), got false.",
        ),
        ("fault_tolerance.sync_steps=0", "fault_tolerance.sync_steps must be at least 1, got 0."),
        ("fault_tolerance.num_fragments=0", "fault_tolerance.num_fragments must be at least 1, got 0."),
        (
            "fault_tolerance.num_fragments=3 fault_tolerance.sync_steps=20",
            "fault_tolerance.sync_steps must be divisible by fault_tolerance.num_fragments (3), got 20.",
        ),
        (
            "fault_tolerance.num_fragments=2 fault_tolerance.semi_sync_method=local_sgd",
            'fault_tolerance.num_fragments must be 1 with fault_tolerance.semi_sync_method "local_sgd", because only '
            '"diloco" has fragments, got 2.',
        ),
        (
            "fault_tolerance.fragment_update_alpha=1",
            "fault_tolerance.fragment_update_alpha must be at least 0 and below 1, got 1.0.",
        ),
        (
            "fault_tolerance.fragment_update_alpha=0.5 fault_tolerance.semi_sync_method=none",
            'fault_tolerance.fragment_update_alpha must be 0 with fault_tolerance.semi_sync_method "none", because '
            'only "diloco" mixes, got 0.5.',
        ),
        (
            "fault_tolerance.fragment_sync_delay=20 fault_tolerance.sync_steps=20",
            "fault_tolerance.fragment_sync_delay must be at least 0 and below the 20 steps between two outer steps, "
            "got 20.",
        ),
        (
            "fault_tolerance.fragment_sync_delay=1 fault_tolerance.semi_sync_method=local_sgd",
            'fault_tolerance.fragment_sync_delay must be 0 with fault_tolerance.semi_sync_method "local_sgd", because '
            'only "diloco" can delay, got 1.',
        ),
        (
            "fault_tolerance.outer_optimizer.lr=0",
            "fault_tolerance.outer_optimizer.lr must be greater than 0, got 0.0.",
        ),
        (
            "fault_tolerance.outer_optimizer.momentum=1",
            "fault_tolerance.outer_optimizer.momentum must be at least 0 and below 1, got 1.0.",
        ),
        (
            "fault_tolerance.outer_optimizer.momentum=0 fault_tolerance.outer_optimizer.nesterov=true",
            "fault_tolerance.outer_optimizer.nesterov must be false with fault_tolerance.outer_optimizer.momentum 0, "
            "got true.",
        ),
        (
            "monarch.recovery.policy=pathlib.Path",
            "monarch.recovery.policy must name a class derived from monarch_titan.RecoveryPolicy, got 'pathlib.Path': "
            "TypeError: it is not derived from monarch_titan.RecoveryPolicy",
        ),
        (
            "fault_tolerance.process_group_timeout_ms=0",
            "fault_tolerance.process_group_timeout_ms must be greater than 0, got 0.",
        ),
        (
            "checkpoint.enable=true checkpoint.folder=model",
            'checkpoint.folder must differ from the folder of the final model, got "model".',
        ),
        ("training.steps=0", "training.steps must be at least 1, got 0."),
        ("training.seq_len=0", "training.seq_len must be at least 1, got 0."),
        ("training.local_batch_size=0", "training.local_batch_size must be at least 1, got 0."),
        ("metrics.log_freq=0", "metrics.log_freq must be "),
        ("comm.init_timeout_seconds=0", "comm.init_timeout_seconds must be greater than 0, got 0."),
        ("comm.train_timeout_seconds=0", "comm.train_timeout_seconds must be greater than 0, got 0."),
        (
            "comm.mode=local_tensor",
            "comm.mode must be ",
        ),
        (
            "checkpoint.create_seed_checkpoint=true",
            "checkpoint.create_seed_checkpoint must be false: a seed checkpoint",
        ),
        (
            "checkpoint.enable=true checkpoint.folder=/tmp/checkpoint",
            'checkpoint.folder must be a path below the folder of each replica, got "/tmp/checkpoint".',
        ),
        (
            "checkpoint.enable=true checkpoint.folder=../checkpoint",
            'checkpoint.folder must be a path below the folder of each replica, got "../checkpoint".',
        ),
        ("parallelism.tensor_parallel_degree=0", "parallelism.tensor_parallel_degree must be at least 1, got 0."),
        (
            "parallelism.data_parallel_shard_degree=0",
            "parallelism.data_parallel_shard_degree must be at least 1, or -1 for the remaining ranks, got 0.",
        ),
        (
            "monarch.procs_per_host=3 parallelism.tensor_parallel_degree=2",
            f"parallelism.tensor_parallel_degree (2) must divide {RANKS} (3) = 3.",
        ),
        (
            "parallelism.tensor_parallel_degree=4",
            f"parallelism.tensor_parallel_degree (4) must divide {RANKS} (2) = 2.",
        ),
        (
            "monarch.procs_per_host=4 parallelism.data_parallel_shard_degree=2 parallelism.context_parallel_degree=4",
            "parallelism.context_parallel_degree (4) * parallelism.data_parallel_shard_degree (2) must be "
            f"{RANKS} (4) = 4.",
        ),
        (
            "parallelism.data_parallel_shard_degree=1",
            f"parallelism.data_parallel_shard_degree (1) must be {RANKS} (2) = 2.",
        ),
        (
            "parallelism.expert_parallel_degree=3",
            "parallelism.expert_parallel_degree must divide the ranks that share a pipeline stage's weights, "
            "dp_shard * cp * tp = 2, got 3.",
        ),
        pytest.param(
            "parallelism.tensor_parallel_degree=2 training.seq_len=127",
            "training.seq_len must be divisible by 2 for tensor_parallel_degree (2) and context_parallel_degree (1), "
            "got 127.",
            marks=ROWS,
        ),
        pytest.param(
            "training.seq_len=100",
            "training.seq_len must be divisible by loss.num_chunks (8) * context_parallel_degree (1), got 100.",
            marks=ROWS,
        ),
        pytest.param(
            "parallelism.context_parallel_degree=2 training.seq_len=126",
            "training.seq_len must be divisible by 4 for",
            marks=ROWS,
        ),
        pytest.param(
            "training.global_batch_size=6",
            "training.global_batch_size must be -1 or a multiple of training.local_batch_size (2) * data-parallel "
            "ranks in a replica (2), got 6.",
            marks=ROWS,
        ),
        ("debug.batch_invariant=true", "Batch-invariant mode is not "),
        pytest.param(
            "parallelism.tensor_parallel_degree=2 training.seq_len=127 training.local_batch_size=1",
            "must give a multiple of 2 tokens",
            marks=TOKENS,
        ),
        pytest.param("training.seq_len=50", "must give a multiple of loss.num_chunks (8) *", marks=TOKENS),
        pytest.param("training.global_batch_size=6", "a multiple of 256 tokens per rank * 2 data-", marks=TOKENS),
        ("training.global_batch_size=0", "training.global_batch_size must be -1 or "),
        ("dataloader.dataset_path=/not/there", "dataloader.dataset_path must name a file or a folder that exists"),
        (
            "validator.enable=true dataloader.dataset_path=null validator.dataloader.dataset=local_text "
            "validator.dataloader.dataset_path=/not/there",
            "validator.dataloader.dataset_path must name a file or a folder that exists",
        ),
    ],
)
def test_contradiction_names_option_rule_and_value(resolve, overrides, message):
    with pytest.raises(ConfigError) as error:
        check(resolve(*overrides.split()))
    assert says(error.value, message)
    assert "\n" not in str(error.value)


# Models and parallelism

TITAN = ("dataloader.dataset=local_text", "hf_assets_path=byte_tokenizer", "training.disable_cuda_graphs=true",
         "monarch.procs_per_host=4", "training.seq_len=512", "training.steps=20")  # fmt: skip
TP, PP, CP, EP = (f"parallelism.{axis}_parallel_degree" for axis in ("tensor", "pipeline", "context", "expert"))
LLAMA, DEEPSEEK = "llama3.llama3_debugmodel", "deepseek_v3.deepseek_v3_debugmodel"
SCHEDULE = "parallelism.pipeline_parallel_schedule"
BALANCER = "parallelism.context_parallel_load_balancer"


@pytest.mark.parametrize("dtensor", by_release([True, False], [False]))
@pytest.mark.parametrize(
    ("base", "overrides"),
    [
        ("llama3.llama3_debugmodel", f"{TP}=4"),
        ("llama3.llama3_debugmodel", f"{TP}=2 parallelism.enable_sequence_parallel=false {CP}=2"),
        ("llama3.llama3_debugmodel", f"{CP}=4"),
        ("llama3.llama3_debugmodel", f"{CP}=2 {BALANCER}=null"),
        ("llama3.llama3_debugmodel", f"{PP}=2 {TP}=2"),
        ("llama3.llama3_debugmodel", f"{PP}=4 {SCHEDULE}=1F1B training.local_batch_size=4"),
        ("llama3.llama3_debugmodel_varlen_attn", f"{PP}=2 {TP}=2"),
        ("llama3.llama3_debugmodel_ce_loss", f"{PP}=2 {SCHEDULE}=ZBVZeroBubble activation_checkpoint=null"),
        ("deepseek_v3.deepseek_v3_debugmodel", f"{EP}=4"),
        ("deepseek_v3.deepseek_v3_debugmodel", f"{EP}=4 {TP}=2 {CP}=2"),
        ("deepseek_v3.deepseek_v3_debugmodel", f"{EP}=2 {PP}=2 {SCHEDULE}=Interleaved1F1B"),
        ("qwen3.qwen3_moe_debug", f"{EP}=4 {TP}=2"),
        ("gpt_oss.gpt_oss_debugmodel", f"{EP}=2 {TP}=2"),
        ("gpt_oss.gpt_oss_debugmodel_flex", f"{CP}=2"),
        pytest.param(
            "gpt_oss.gpt_oss_debugmodel_flex",
            f"{CP}=2 {BALANCER}=ptrr parallelism.context_parallel_ptrr_mask_key=basic_mask",
            marks=OF_0_3,
        ),
    ],
)
def test_parallelism_that_fits_the_model(resolve, monkeypatch, base, overrides, dtensor):
    monkeypatch.setattr(upstream, "accelerator", lambda: None)
    monkeypatch.setattr(installed.compat(), "spmd_backend_needs_dtensor", lambda: dtensor, raising=False)
    config = resolve(*TITAN, *overrides.split(), base=base)
    before = model_of(config).to_dict()
    installed.cpu().adapt_to_device(config)
    check(config)
    assert model_of(config).to_dict() == before


MICROBATCHES = by_release("training.local_batch_size", "parallelism.num_pp_microbatches")
WHOLE = '"1F1B", "GPipe", "Interleaved1F1B" and "LoopedBFS", which do not split the backward pass, with'


@pytest.mark.parametrize(
    ("base", "overrides", "message"),
    [
        (
            "llama3.llama3_debugmodel",
            f"{TP}=3 monarch.procs_per_host=3 training.seq_len=528",
            "parallelism.tensor_parallel_degree must divide the 16 attention heads of the model, got 3.",
        ),
        (
            "llama3.llama3_debugmodel",
            "training.seq_len=262144",
            by_release(
                "trained this way: Training sequence length 262144 exceeds", "262144 exceeds max context length"
            ),
        ),
        (
            "qwen3.qwen3_debugmodel",
            f"{PP}=2",
            "qwen3 debugmodel cannot be trained this way: Weight tying is not supported with Pipeline Parallel.",
        ),
        pytest.param(
            "deepseek_v3.deepseek_v3_debugmodel_mtp",
            f"{PP}=2",
            "deepseek_v3 debugmodel cannot be trained this way: MTP does not support pipeline parallelism yet.",
            marks=OF_0_3,
        ),
        (
            "llama3.llama3_debugmodel",
            f"{EP}=2",
            "parallelism.expert_parallel_degree must be 1 for llama3 debugmodel, which has no experts, got 2.",
        ),
        (
            "deepseek_v3.deepseek_v3_debugmodel",
            f"{EP}=3 monarch.procs_per_host=3",
            "parallelism.expert_parallel_degree must divide the 8 experts of the model, got 3.",
        ),
        pytest.param(
            "deepseek_v3.deepseek_v3_debugmodel",
            f"{EP}=2 {TP}=2 parallelism.enable_sequence_parallel=false parallelism.spmd_backend=partial_dtensor",
            "parallelism.enable_sequence_parallel must be true with both tensor_parallel_degree (2) and "
            'expert_parallel_degree (2) above 1 and spmd_backend "partial_dtensor", which cannot hand experts tokens '
            "that are not sharded, got false.",
            marks=OF_0_3,
        ),
        pytest.param(
            "gpt_oss.gpt_oss_debugmodel",
            f"{CP}=2",
            "parallelism.context_parallel_degree must be 1 for gpt_oss debugmodel, whose attention TorchTitan cannot "
            "divide along the sequence, got 2.",
            marks=OF_0_3,
        ),
        (
            "llama3.llama3_debugmodel",
            f"{CP}=2 training.seq_len=384 training.local_batch_size=1",
            by_release("be divisible by 256", "give a multiple of 256 tokens")
            + " for context_parallel_degree (2) with flex",
        ),
        (
            "llama3.llama3_debugmodel",
            f"{CP}=2 {BALANCER}=tail",
            "parallelism.context_parallel_load_balancer must be ",
        ),
        pytest.param(
            "gpt_oss.gpt_oss_debugmodel_flex",
            f"{CP}=2 {BALANCER}=ptrr",
            "parallelism.context_parallel_ptrr_mask_key must be one of basic_mask, sliding_window_mask for gpt_oss "
            'with context_parallel_load_balancer "ptrr", got null.',
            marks=OF_0_3,
        ),
        (
            "llama3.llama3_debugmodel",
            f"{PP}=2 {SCHEDULE}=1F1B training.local_batch_size=1",
            f"{MICROBATCHES} must make at least 2 micro-batches",
        ),
        (
            "llama3.llama3_debugmodel",
            f"{PP}=8 monarch.procs_per_host=8",
            f'{PP} must make at most 8 stages for 6 layers; with "Interleaved1F1B" it makes 16, got 8.',
        ),
        (
            "llama3.llama3_debugmodel",
            f"{PP}=2 {SCHEDULE}=2F2B",
            by_release(f'{SCHEDULE} must be a schedule that torch knows, got "2F2B".', f"Invalid {SCHEDULE}"),
        ),
        (
            "llama3.llama3_debugmodel",
            f"{PP}=2 parallelism.pipeline_parallel_schedule_csv=/not/there",
            f"llama3 debugmodel and {MICROBATCHES} (8): The specified path /not/there does not exist or is not a file.",
        ),
        pytest.param(
            "llama3.llama3_debugmodel_ce_loss",
            f"{PP}=2 {SCHEDULE}=ZBVZeroBubble",
            f"{SCHEDULE} must be one of {WHOLE} selective activation checkpointing, which forbids a second pass, "
            'got "ZBVZeroBubble".',
            marks=OF_0_3,
        ),
        (
            "llama3.llama3_debugmodel",
            f"{PP}=2 {SCHEDULE}=DualPipeV activation_checkpoint=null",
            f"{SCHEDULE} must be one of {WHOLE} a ChunkedLossWrapper, through which the last norm would get no "
            'gradient, got "DualPipeV".',
        ),
        pytest.param(
            "muse_glimmer.muse_glimmer_debugmodel",
            "parallelism.spmd_backend=partial_dtensor",
            'parallelism.spmd_backend must be "spmd_types" for muse_glimmer, which needs this backend and torch 2.14 '
            'or newer, got "partial_dtensor".',
            marks=OF_0_3,
        ),
    ],
)
def test_parallelism_that_the_model_cannot_do(resolve, base, overrides, message):
    with pytest.raises(ConfigError) as error:
        check(resolve(*TITAN, *overrides.split(), base=base))
    assert says(error.value, message)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("base", "overrides", "message"),
    [
        (
            "llama3.llama3_debugmodel",
            "training.enable_cpu_offload=true",
            "training.enable_cpu_offload must be false without a GPU to offload from, got true.",
        ),
        (
            "llama3.llama3_debugmodel",
            "checkpoint.enable=true checkpoint.async_mode=async_with_pinned_mem",
            'checkpoint.async_mode must be "async" or "disabled" without a GPU, got "async_with_pinned_mem".',
        ),
        (
            DEEPSEEK,
            f"{EP}=2 torchtitan.moe_comm_backend=hybridep",
            "torchtitan.config must give a model without HybridEPTokenDispatcher, which needs a GPU",
        ),
        pytest.param(
            "llama3.llama3_debugmodel_dist_gemm",
            f"{TP}=2",
            "torchtitan.config must give a model without AllGatherFusedFeedForward, which needs a GPU, got "
            '"llama3_debugmodel_dist_gemm".',
            marks=OF_0_3,
        ),
    ],
)
def test_what_needs_an_accelerator(resolve, monkeypatch, base, overrides, message):
    config = resolve(*TITAN, *overrides.split(), base=base)
    monkeypatch.setattr(upstream, "accelerator", lambda: "cuda")
    check(config)
    monkeypatch.setattr(upstream, "accelerator", lambda: None)
    with pytest.raises(ConfigError) as error:
        check_here(config)
    assert says(error.value, message)


# FP8 communication

ON = " ".join(f"float8_comm.{path}=true" for path in ("all_gather", "reduce_scatter"))


@pytest.mark.parametrize(
    ("base", "overrides"),
    [
        (LLAMA, ON),
        (LLAMA, f"{ON} {TP}=2"),
        (LLAMA, f"{ON} {PP}=2"),
        (LLAMA, f"{ON} parallelism.data_parallel_replicate_degree=2"),
        (LLAMA, f"{ON} {CP}=2 parallelism.data_parallel_replicate_degree=2"),
        (DEEPSEEK, f"{ON} {EP}=2 float8_comm.expert_dispatch=true"),
        (
            DEEPSEEK,
            f"{ON} {TP}=4 {EP}={by_release(2, 4)} float8_comm.expert_dispatch=true",
        ),  # experts are sharded, nothing else
    ],
)
def test_float8_communication_that_fits(resolve, base, overrides):
    check(resolve(*TITAN, *overrides.split(), base=base))


@pytest.mark.parametrize(
    ("base", "overrides", "message"),
    [
        (LLAMA, "float8_comm.min_numel=-1", "float8_comm.min_numel must be at least 0, got -1."),
        (
            LLAMA,
            "fault_tolerance.replicas_per_region=4",
            "float8_comm.between_replicas must be true with fault_tolerance.replicas_per_region (4), got false.",
        ),
        (
            LLAMA,
            "fault_tolerance.replicas_per_region=4 float8_comm.between_replicas=true "
            "fault_tolerance.process_group=nccl",
            "fault_tolerance.process_group must be gloo with fault_tolerance.replicas_per_region (4), got",
        ),
        (
            DEEPSEEK,
            f"float8_comm.expert_dispatch=true {EP}=2 torchtitan.moe_comm_backend=hybridep",
            "float8_comm.expert_dispatch must be false with HybridEPTokenDispatcher: "
            "it needs torchtitan.moe_comm_backend",
        ),
    ],
)
def test_float8_communication_that_cannot_be(resolve, base, overrides, message):
    with pytest.raises(ConfigError) as error:
        check(resolve(*TITAN, *overrides.split(), base=base))
    assert says(error.value, message)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("overrides", "paths"),
    [
        pytest.param(
            f"{ON} float8_comm.expert_dispatch=true {TP}=4 monarch.procs_per_host=4",
            ["all_gather", "reduce_scatter", "expert_dispatch"],
            marks=OF_0_3,
        ),
        (f"{ON} float8_comm.expert_dispatch=true monarch.procs_per_host=4", ["expert_dispatch"]),
        ("float8_comm.between_replicas=true fault_tolerance.enable=false monarch.num_replicas=1", ["between_replicas"]),
    ],
)
def test_float8_communication_without_anything_to_carry_is_told_and_off(resolve, overrides, paths):
    config = resolve(*overrides.split(), base=DEEPSEEK)
    check(config)
    assert list(installed.titan_options(config).unused_float8_paths) == paths
    installed.trainer().prepare(config)
    assert not any(getattr(config.float8_comm, path) for path in paths)
    assert not installed.titan_options(config).unused_float8_paths


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("", "checkpoint.enable = false: nothing is saved, and an interrupted run restarts from step 0"),
        ("checkpoint.enable=true", ""),
        (
            "checkpoint.enable=true checkpoint.load_only=true",
            "checkpoint.load_only = true: nothing is saved, and an interrupted run restarts from step 0",
        ),
        (
            "checkpoint.last_save_in_hf=true checkpoint.enable=true checkpoint.load_only=true",
            "checkpoint.last_save_in_hf: no model is saved with checkpoint.load_only = true",
        ),
    ],
)
def test_run_that_saves_nothing_is_told(resolve, options, told):
    assert list(map(named, no_checkpoint_notes(resolve(*options.split())))) == ([named(told)] if told else [])


@pytest.mark.parametrize(
    ("warmup", "decay", "told"),
    [
        (200, "null", "lr_scheduler.warmup_steps = 200: the learning rate only rises in this run of 60 steps "),
        (20, "0.8", ""),
        (20, "null", ""),
    ],
)
def test_schedule_that_does_not_fit_the_run_is_told(resolve, warmup, decay, told):
    options = ("training.steps=60", f"lr_scheduler.warmup_steps={warmup}", f"lr_scheduler.decay_ratio={decay}")
    lines = schedule_notes(installed.titan_options(resolve(*options)))
    assert len(lines) == bool(told)
    assert all(says(line, told) for line in lines)


def test_model_that_the_memory_of_this_machine_cannot_hold_is_refused(resolve, monkeypatch):
    monkeypatch.setattr(upstream, "accelerator", lambda: None)
    monkeypatch.setattr("psutil.virtual_memory", lambda: Mock(total=24 * 2**30))
    monkeypatch.setattr("psutil.swap_memory", lambda: Mock(total=0))
    check_memory(resolve())
    check_memory(resolve("monarch.num_replicas=4", "monarch.scheduler=slurm", base="llama3.llama3_8b"))
    # 8.03 billion parameters, with 24 bytes in each replica and 16 to heal one.
    with pytest.raises(ConfigError, match=r"4 replicas \(monarch.num_replicas\) need at least 838 GiB, got 24 GiB"):
        check_memory(resolve("monarch.num_replicas=4", base="llama3.llama3_8b"))


def test_float8_communication_and_what_this_machine_cannot_load(resolve):
    config = resolve(*TITAN, *ON.split(), f"{EP}=2", "float8_comm.expert_dispatch=true", base=DEEPSEEK)
    broken = [
        (
            model_of(config),
            "dim",
            200,
            "float8_comm.expert_dispatch must be false for .* whose width 200 is not",
        ),
        (
            config.debug,
            "spmd_typechecking",
            True,
            "debug.spmd_typechecking must be false with float8_comm.expert_dispatch",
        ),
        (
            config.parallelism,
            *by_release(("enable_fsdp_symm_mem", True), ("fsdp_symm_mem_scope", "all")),
            "symm_mem.* with float8_comm.all",
        ),
    ]
    for section, name, value, message in broken:
        before = getattr(section, name)
        setattr(section, name, value)
        with pytest.raises(ConfigError, match=message):
            check_float8_comm(config)
        setattr(section, name, before)
    check_float8_comm(config)


def test_tokenizer_files_are_needed_by_a_tokenizer_that_reads_them(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text('[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n')
    overrides = ["training.steps=20", "dataloader.dataset=local_text", f"dump_folder={tmp_path}"]
    rule = r'hf_assets_path must be a folder that exists, for the tokenizer, or "byte_tokenizer", .*, got "\./no"'
    with pytest.raises(ConfigError, match=rule):
        check_here(load(file, *overrides, "hf_assets_path=./no"))
    with pytest.raises(ConfigError, match=r"hf_assets_path must hold a tokenizer, got '.*': \w"):
        check_here(load(file, *overrides, f"hf_assets_path={tmp_path}"))
    Tokenizer(WordLevel({"[UNK]": 0, "a": 2047}, "[UNK]")).save(str(tmp_path / "tokenizer.json"))
    check_here(load(file, *overrides, f"hf_assets_path={tmp_path}"))
    Tokenizer(WordLevel({"[UNK]": 0, "a": 2048}, "[UNK]")).save(str(tmp_path / "tokenizer.json"))
    with pytest.raises(ConfigError) as refused:
        check_here(load(file, *overrides, f"hf_assets_path={tmp_path}"))
    rule = "hf_assets_path must hold a tokenizer with at most the 2048 tokens of the model's vocabulary"
    assert str(refused.value) == f"{rule}, got '{tmp_path}' with 2049."


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("dump_folder=''", 'dump_folder must name a folder, got "".'),
        ("monarch.scheduler=skypilot", 'monarch.scheduler "skypilot" needs its client: pip install skypilot'),
        ("monarch.scheduler=kubernetes", "monarch.kubernetes.image must name the image of the pods, unless template"),
        (
            "torchtitan.converters.mxfp8_grouped_experts.enable=true",
            "torchtitan.converters: this host cannot convert the model: ",
        ),
    ],
)
def test_what_this_machine_cannot_run(resolve, override, message):
    config = resolve(override)
    check(config)
    with pytest.raises(ConfigError, match=f"^{re.escape(message)}"):
        check_here(config)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("optimizer_kwargs.lr=fast", by_release("lr must be valid for AdamW (", " must be a number")),
        ("optimizer_kwargs.lr=-1.0", "lr must be valid for AdamW (Invalid learning rate: -1.0), got -1.0."),
        ("optimizer_kwargs.betas=[0.9,2]", "betas must be valid for AdamW ("),
        ("optimizer_kwargs.weight_decy=1", "weight_decay?"),
        ("optimizer_name=SGD", by_release("be one of Adam, AdamW, DistMuon, got", "be Adam or AdamW on TorchTitan")),
        ("pattern='('", "pattern must be a regular expression ("),
    ],
)
def test_arguments_of_the_optimizer(resolve, arguments, message):
    with pytest.raises(ConfigError) as error:
        check(resolve(f"optimizer.param_groups.0.{arguments}"))
    assert says(error.value, f"optimizer.param_groups.0.{arguments.partition('=')[0]}")
    assert message in str(error.value)


def test_group_without_a_learning_rate(resolve):
    with pytest.raises(ConfigError, match=r"optimizer\.param_groups.* must (hold|have optimizer_kwargs\.) ?lr"):
        check(resolve("optimizer.param_groups=[{pattern: a, optimizer_name: AdamW}]"))


def test_dump_folder_is_created(tmp_path, resolve):
    check_here(resolve(f"dump_folder={tmp_path / 'a' / 'b'}"))
    assert list((tmp_path / "a" / "b").iterdir()) == []


@pytest.mark.parametrize(("folder", "reason"), [("file", "File exists"), ("file/below", "Not a directory")])
def test_unusable_dump_folder(tmp_path, resolve, folder, reason):
    (tmp_path / "file").touch()
    path = tmp_path / folder
    with pytest.raises(ConfigError) as error:
        check_here(resolve(f"dump_folder={path}"))
    assert str(error.value) == f"dump_folder must be a writable folder, got {str(path)!r}: {reason}."


def test_dump_folder_that_exists_must_be_writable(tmp_path, resolve, monkeypatch):
    def refuse(**_):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("tempfile.TemporaryFile", refuse)  # root may write anywhere
    with pytest.raises(ConfigError, match=r"dump_folder must be a writable folder, .*: Permission denied\."):
        check_here(resolve())


@pytest.mark.parametrize(("given", "expected"), [(None, 1_080_000), (90_000, 90_000)])
def test_quorum_waits_for_a_window_unless_it_is_told_otherwise(given, expected):
    monarch = Monarch(max_quorum_wait_seconds=1200, lighthouse=Lighthouse(max_join_wait_ms=given))
    assert monarch.join_timeout_ms == expected


@pytest.mark.parametrize(
    ("option", "applied"), [("sync_steps=20", 0), ("num_fragments=2", 2), ("fragment_update_alpha=0.1", 2)]
)
def test_delay_that_would_discard_its_steps_is_not_applied(resolve, option, applied):
    config = resolve("fault_tolerance.fragment_sync_delay=2", f"fault_tolerance.{option}")
    assert config.fault_tolerance.applied_delay == applied
    assert any("fragment_sync_delay = 2 is not applied" in note for note in notes(config)) == (not applied)
