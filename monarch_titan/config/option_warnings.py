"""One-line notes on options that are valid but may not have the expected effect."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.config.paid_gpus import idle_gpu_notes
from monarch_titan.config.timeouts import contradictions
from monarch_titan.errors import ConfigError
from monarch_titan.launch.schedulers import kubernetes, skypilot
from monarch_titan.options.given import lookup
from monarch_titan.options.schedulers import Slurm
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

DATASET_FILES = {"c4": 1024}
"""The number of files of each streamed dataset that TorchTitan knows by name."""

FLASH_ATTENTION = {"H100-80GB": 3, "H200": 3, "B200": 4}
"""The GPUs on which TorchTitan's ``varlen`` attention needs that package, with its version."""

RANKS_PER_CORE = 4
"""The number of ranks per CPU core above which a note is shown."""


def notes(config: MonarchTrainer.Config) -> list[str]:
    """Return all notes on a configuration."""
    from monarch_titan.titan.checks.effects import unmet_choices

    unused = [
        f"float8_comm.{path} has no effect here: {reason}"
        for path, reason in installed.titan_options(config).unused_float8_paths.items()
    ]
    return [
        *installed.release_notes(),
        *unused,
        *(f"{option} has no effect here: {reason}" for option, reason in unmet_choices(config).items()),
        *no_checkpoint_notes(config),
        *sync_delay_notes(config),
        *loss_notes(config),
        *installed.rules().notes(config),
        *flash_attention_notes(config),
        *download_notes(config),
        *dataset_notes(config),
        *validation_notes(config),
        *fine_tuning_notes(config),
        *mixture_notes(config),
        *oversubscription_notes(config),
        *gloo_notes(config),
        *scheduler_notes(config),
        *allocation_notes(config),
        *idle_gpu_notes(config.monarch),
        *trace_protocol_notes(config),
        *contradictions(config),
    ]


def flash_attention_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if the attention needs a version of FlashAttention that is not installed here.

    TorchTitan activates it for ``varlen`` attention on some GPUs, without a fallback.
    """
    import torch

    from monarch_titan.titan.checks.wrong_training import has_flash_attention
    from monarch_titan.titan.rules.common_rules import uses_varlen

    options = installed.titan_options(config)
    target = (config.monarch.target_gpu or "").lower()
    gpus = [name for name in FLASH_ATTENTION if name.lower() == target or (not target and options.may_use_gpus)]
    missing = [name for name in gpus if not has_flash_attention(FLASH_ATTENTION[name])]
    if not missing or not uses_varlen(options) or (torch.version.hip is not None and not target):
        return []
    needed = " or ".join(f"FlashAttention {each}" for each in dict.fromkeys(FLASH_ATTENTION[name] for name in missing))
    return [
        f"on {', '.join(missing)}, this model's varlen attention needs {needed}, which is not installed here, so the "
        "ranks would fail: install it on all hosts, "
        'or set torchtitan.attn_backend = "flex" in a file or an argument'
    ]


def sync_delay_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if the delay is not applied."""
    section = config.fault_tolerance
    if section.applied_delay == section.fragment_sync_delay:
        return []
    return [
        f"fault_tolerance.fragment_sync_delay = {section.fragment_sync_delay} is not applied, because the batches of "
        "those steps would be discarded; to overlap communication, set num_fragments = 2"
    ]


def loss_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note for each setting that raised the loss in ``make bench-loss``."""
    section = config.fault_tolerance
    options = installed.titan_options(config)
    if not section.enable or section.semi_sync_method == "none" or config.monarch.data_shards == 1:
        return []
    outer = section.outer_optimizer
    windows = (options.schedule_steps or options.steps) / max(1, section.sync_steps)
    remedies = {}
    if section.semi_sync_method == "local_sgd":
        remedies['semi_sync_method = "local_sgd"'] = 'use "diloco"'
    if section.uses_momentum and outer.momentum >= 0.9 and not outer.ramp_momentum:
        remedies[f"outer_optimizer.momentum = {outer.momentum} without a ramp"] = "set ramp_momentum = true"
    elif section.uses_momentum and outer.momentum >= 0.9 and outer.orthogonalize:
        remedies[f"outer_optimizer.momentum = {outer.momentum} with orthogonalize"] = "use 0.8"
    if section.uses_momentum and outer.momentum >= 0.7 and outer.lr >= 1 and section.sync_steps <= 20:
        remedies[f"outer_optimizer.lr = {outer.lr}"] = "use 0.7"
    if section.sync_steps >= 100 and windows < 100:
        remedies[f"sync_steps = {section.sync_steps} with fewer than 100 outer steps"] = "lower it"
    if section.fragment_update_alpha >= 0.5:
        remedies[f"fragment_update_alpha = {section.fragment_update_alpha}"] = "use 0"
    return [
        f"fault_tolerance.{setting} raises the loss of small models; {remedy} (docs/reference/sync_steps.md)"
        for setting, remedy in remedies.items()
    ]


def scheduler_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note for a repeated ssh host, pods that reserve no CPUs or memory, or SkyPilot in several networks."""
    monarch = config.monarch
    if monarch.scheduler == "ssh" and (twice := [name for name, n in Counter(monarch.ssh.names).items() if n > 1]):
        return [f"monarch.ssh.names has {twice[0]} more than once, so replicas share that host and its GPUs"]
    with contextlib.suppress(ConfigError):  # check_here reports an unreadable template or task
        if monarch.scheduler == "kubernetes" and not {"cpu", "memory"} <= kubernetes.pod_resources(monarch.kubernetes):
            return ["monarch.kubernetes.resources: set cpu and memory, or the pods are the first to be evicted"]
        if monarch.scheduler == "skypilot" and not skypilot.specifies(monarch.skypilot, "infra", "cloud", "region"):
            return ["monarch.skypilot.infra is not set: replicas in different regions cannot reach each other"]
    return []


def allocation_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note for options of ``sbatch`` in one allocation, or for hosts that join from the controller's job."""
    monarch = config.monarch
    if monarch.scheduler == "ssh" and not monarch.ssh.names and "SLURM_JOB_ID" in os.environ:
        return ['for the nodes of this SLURM job, set monarch.scheduler = "allocation": it also outlives their reboots']
    for_sbatch = dataclasses.replace(monarch.slurm, srun_arguments=[], prefix=[], python="")
    unused = [name for name, value in dataclasses.asdict(for_sbatch).items() if value != getattr(Slurm(), name)]
    if monarch.scheduler != "allocation" or not unused:
        return []
    return [f'monarch.scheduler "allocation" does not apply monarch.slurm.{", ".join(unused)}: use the batch script']


def trace_protocol_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if the environment asks for traces over gRPC."""
    names = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
    name = next(filter(os.environ.get, names), None)
    if not config.monarch.telemetry.opentelemetry or name is None or os.environ[name] != "grpc":
        return []
    return [f"{name}=grpc is not applied: spans are sent over HTTP, which collectors accept on port 4318, not 4317"]


def validation_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if a run on local files would download its validation data."""
    options = installed.titan_options(config)
    held_out = options.validation_data
    if held_out is None or options.data.name != "local_text" or held_out.name != "c4_validation" or held_out.path:
        return []
    return ["the validation downloads C4; to validate on your own files, set validator.dataloader.dataset_path"]


def fine_tuning_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if TorchTitan's own loader reads chats."""
    loader = installed.titan_options(config).data.loader
    parts = (loader, lookup(loader, "dataset.dataset.processor"))
    if not any(type(each).__qualname__.startswith("Chat") for each in parts):
        return []
    return [
        "dataloader: TorchTitan's loader drops chats that are too long without a count, and fails on most other "
        'bad rows; dataset = "local_text" checks, counts and names them (docs/reference/fine_tuning.md)'
    ]


def mixture_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note with each source's share of the tokens, if the data is an endless mixture."""
    data = installed.titan_options(config).data
    if len(data.sources) < 2 or not data.infinite or not (total := sum(source.weight for source in data.sources)):
        return []
    return [f"data: {', '.join(f'{source.weight / total:.1%} from {source.path}' for source in data.sources)}"]


def gloo_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note with the cost of gloo, if replicas with GPUs use it."""
    from monarch_titan.estimate import overheads
    from monarch_titan.estimate.rates import HardwareRates
    from monarch_titan.titan.model.model_size import parameter_counts

    section = config.fault_tolerance
    options = installed.titan_options(config)
    if not (section.enable and config.monarch.num_replicas > 1 and options.may_use_gpus and options.is_language_model):
        return []
    if options.offloads or section.replicas_per_region or overheads.exchange(config, 0).backend != "gloo":
        return []
    try:
        parameters, _ = parameter_counts(installed.meta_model(config).whole)
    except (ConfigError, AssertionError, ValueError):  # the checks report it
        return []
    exchange = overheads.exchange(config, parameters // config.monarch.ranks_per_replica)
    rates = HardwareRates()
    steps = 1 if section.semi_sync_method == "none" else section.sync_steps
    seconds = exchange.transfer_seconds(rates.gloo, rates)
    remedy = 'process_group = "nccl" is faster'
    return [
        f"fault_tolerance.process_group: gloo sends {exchange.sent / 1e9:.3g} GB per GPU through host memory, which "
        f"takes about {seconds:.2g} s in every {'step' if steps == 1 else f'{steps} steps'}; {remedy}"
    ]


def no_checkpoint_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if the run saves nothing, naming the responsible option."""
    options = installed.titan_options(config)
    if options.checkpoints and not options.load_only:
        return []
    option = "checkpoint.load_only = true" if options.checkpoints else "checkpoint.enable = false"
    if options.exports:
        return [f"checkpoint.last_save_in_hf: no model is saved with {option}"]
    return [f"{option}: nothing is saved, and an interrupted run restarts from step 0"]


def oversubscription_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if a CPU run has many more ranks than this host has cores."""
    monarch = config.monarch
    cores = len(os.sched_getaffinity(0))
    ranks = monarch.ranks_in_use
    if monarch.scheduler != "local" or ranks <= RANKS_PER_CORE * cores or upstream.accelerator() is not None:
        return []
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return [
        f"monarch.num_replicas = {monarch.num_replicas}, monarch.procs_per_host = {monarch.procs_per_host}: {ranks} "
        f"ranks share {cores} CPU cores and {memory:.0f} GiB of memory on this host"
    ]


def dataset_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if one of TorchTitan's C4 datasets is streamed, or pointed at a folder of plain text."""
    data = installed.titan_options(config).data
    if data.name == "c4" and not data.path:
        return ['dataloader.dataset = "c4": every host streams it from the internet; "local_text" reads your files']
    if not (data.name.startswith("c4") and data.path and any(Path(data.path).glob("*.txt"))):
        return []
    return [f'dataloader.dataset = "{data.name}" expects the files of C4; for your text, set it to "local_text"']


def download_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if each rank will download a whole streamed dataset just to keep its shard.

    The ``datasets`` library shards by file only if the number of readers divides the number of files.
    """
    options = installed.titan_options(config)
    files = DATASET_FILES.get(options.data.name)
    readers = config.monarch.data_shards * options.dp_ranks
    if files is None or files % readers == 0:
        return []
    fitting = [shards for shards in range(1, 1025) if files % (options.dp_ranks * shards) == 0]
    suggested = next((shards for shards in fitting if shards >= config.monarch.data_shards), None)
    hint = f"; monarch.max_replicas = {suggested} would divide them" if suggested is not None else ""
    return [f"each of {readers} ranks downloads all {files} files of {options.data.name}{hint}"]
