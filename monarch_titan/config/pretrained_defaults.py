"""Choose the settings for ``torchtitan.model`` that the user has not set.

The settings are ordinary options below all other sources, under the names that every version of TorchTitan accepts.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.assets import MODEL, saved_assets
from monarch_titan.config.paid_gpus import requested_gpus
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import (
    OptionStatus,
    SourcedValue,
    is_within,
    leaves,
    merge,
    nested,
    stack,
    with_source,
)
from monarch_titan.options.overlay import apply
from monarch_titan.options.sections import Base, Monarch
from monarch_titan.resume.previous import given_url, previous_in
from monarch_titan.stored.config import read_config
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import names
from monarch_titan.titan.configuration.stored_options import stored_value
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.architecture import PublishedArchitecture

if TYPE_CHECKING:
    from monarch_titan.config.fit_data import DataFit
    from monarch_titan.training.trainer import MonarchTrainer

Setting = tuple[str, Any, str]
"""An option, its value and the reason."""

REMAT = "activation_checkpoint.mode"
TOTAL_STEPS = "lr_scheduler.total_steps"
FLOOR = "lr_scheduler.min_lr_factor"
COPIES = "monarch.recovery.copy_interval"
ONE_PASS = "dataloader.infinite", False, "one pass over the data"

CONTINUED_LR = 0.06
"""The learning rate times the model's width, for a model that is already trained."""
LORA_LR = 0.6
"""The same for LoRA."""
SCRATCH_LR = 1.2
"""The same from scratch. This gives TorchTitan's rates for Llama 3.1 8B and 70B."""
MAX_LR = 3e-3
"""The upper limit of the chosen learning rate."""

STEPS = 1000
SPARE_STEPS = 10
"""The limit of one pass, as a multiple of its estimate."""
GPUS_PER_HOST = 8

USABLE_MEMORY = 0.8
"""The share of memory that the estimate may fill. It omits fragmentation and the memory of libraries."""


def pinned(given: SourcedValue) -> SourcedValue:
    """Make ``torchtitan.model`` an absolute path, or add its commit, so that ``config.toml`` names the same files.

    A resumed run keeps the commit of its first start. Raises ConfigError.
    """
    base = apply(Base(), given.value["torchtitan"], "torchtitan")
    if not Path(base.model, "config.json").is_file():
        _follow_run(base, given)
    if hub.is_local(base.model):
        hub.model_folder(base)  # refuses a folder without a model
        name = "model"
        value = str(Path(base.model).resolve())
    else:
        name = "revision"
        value = hub.model_folder(base).name
    model = given.value["torchtitan"].value["model"]
    return merge(given, nested(f"torchtitan.{name}", SourcedValue(value=value, source=model.source, line=model.line)))


def _follow_run(base: Base, given: SourcedValue) -> None:
    """Point ``base`` at the model that a resumed run was started with.

    A model of the Hub gets the run's commit. A local folder that is gone is replaced by the files in the checkpoint.
    """
    folder = given.value["dump_folder"].plain() if "dump_folder" in given.value else _dump_folder(base)
    path = str(Path(base.model).resolve())
    with previous_in(str(folder), given) as point:
        previous = read_config(point.config_file).get("torchtitan", {})
        if previous.get("model") == path and (saved := saved_assets(point.step_dir, MODEL)) is not None:
            base.model = path
            hub.add_stand_in(path, saved)
        elif previous.get("model") == base.model:
            base.revision = base.revision or previous.get("revision", "")


def choose(given: SourcedValue, build: Callable[[SourcedValue], MonarchTrainer.Config]) -> list[OptionStatus]:
    """Return the settings that ``given`` lacks. ``build`` makes a new configuration from options."""
    from monarch_titan.config.fit_data import DataFit  # imports torch
    from monarch_titan.launch.local import on_chosen_devices

    config = build(given)
    with on_chosen_devices(config.monarch):
        cpu = config.monarch.scheduler == "local" and not config.monarch.target_gpu and upstream.accelerator() is None
    stored = _stored(config, given)
    one_pass = [_row(ONE_PASS)] if _makes_one_pass(config, given, stored) else []
    if one_pass:
        given = with_settings(given, one_pass)
        config = build(given)
    saving = with_settings(given, [_row(("checkpoint.enable", True, ""))])  # 0.4 has no checkpoint options before that
    data = DataFit(build(saving) if stored else config, stored)
    offered = [*_training(config, given, data, cpu=cpu), *_saving(config, given, cpu=cpu), *_replicas(config, cpu=cpu)]
    if cpu:
        offered += _copies(config, given)
    rows = [_row(setting) for setting in offered if not _is_set(given, setting[0])]
    if data.is_one_pass and not _is_set(given, TOTAL_STEPS):
        fitted = _one_pass(build(with_settings(given, rows)), given, data)
        new = [_row(setting) for setting in fitted if not _is_set(given, setting[0])]
        rows = list({row.new: row for row in (*rows, *new)}.values())
    if not _is_set(given, "activation_checkpoint"):
        rows.append(_row(_remat(config.monarch, with_settings(given, rows), build, cpu=cpu)))
    return one_pass + rows


def _makes_one_pass(config: MonarchTrainer.Config, given: SourcedValue, stored: dict[str, Any]) -> bool:
    """Return whether to end with the user's local files. A resumed run does as it has done."""
    data = installed.titan_options(config).data
    if data.name != "local_text" or not (data.path or data.sources) or _is_set(given, ONE_PASS[0]):
        return False
    return stored_value(stored, ONE_PASS[0]) is False if stored else not _is_set(given, "training.steps")


def with_settings(given: SourcedValue, rows: list[OptionStatus]) -> SourcedValue:
    """Put the result of ``choose`` below the user's options."""
    settings = with_source({}, given.source)
    for row in rows:
        settings = merge(settings, nested(row.new, with_source(row.value, given.source)))
    return stack(settings, given)


def setting_line(row: OptionStatus) -> str:
    """Format a setting as the argument that would change it, with its reason."""
    return f"{row.new}={row.value if isinstance(row.value, str) else json.dumps(row.value)}  ({row.reason})"


def _row(setting: Setting) -> OptionStatus:
    return OptionStatus(old="", new=setting[0], value=setting[1], status="default", reason=setting[2])


def _is_set(given: SourcedValue, option: str) -> bool:
    """Return whether the user sets an option, a key below it or a list around it, under any release's name."""
    paths = {names.current_name(option), names.current_name(names.COMPUTED.get(option, option))}
    keys = [names.current_name(key) for key, item in leaves(given) if item.value != {}]
    return any(is_within(path, key) or is_within(key, path) for path in paths for key in keys)


def _dump_folder(base: Base) -> str:
    return f"outputs/{Path(base.model).name}"


def _stored(config: MonarchTrainer.Config, given: SourcedValue) -> dict[str, Any]:
    """Return the options of the checkpoint that the run resumes from; none for a new run."""
    folder = config.dump_folder if _is_set(given, "dump_folder") else _dump_folder(config.torchtitan)
    if installed.titan_options(config).checkpoints or not _is_set(given, "checkpoint.enable"):
        with contextlib.suppress(ConfigError), previous_in(folder, given) as point:  # a start reports its bucket
            return read_config(point.config_file) if point.step else {}
    return {}


def _training(config: MonarchTrainer.Config, given: SourcedValue, data: DataFit, *, cpu: bool) -> Iterator[Setting]:
    from monarch_titan.config.fit_data import STEP_TOKENS  # these import torch
    from monarch_titan.titan.hf.published_weights import lacks_balancing

    options = installed.titan_options(config)
    file = PublishedArchitecture(hub.model_folder(config.torchtitan))
    device = "a CPU" if cpu else "a GPU"
    longest = 256 if cpu else 4096
    tokens = 256 if cpu else STEP_TOKENS
    steps = options.steps if _is_set(given, "training.steps") else STEPS
    if data.is_one_pass and options.schedule_steps and not _is_set(given, "training.steps"):
        steps = data.kept("training.steps") or options.schedule_steps
    length, reason = min(longest, file.context), f"for {device}; the model allows {file.context:,}"
    if _is_set(given, "training.seq_len"):
        length = max(1, options.seq_len)
    elif fitted := data.length(length, file.context):
        length, reason = fitted
    batch = max(1, tokens // length)
    scratch = config.torchtitan.train_from_scratch
    yield "training.steps", steps, "steps of each replica"
    yield "training.seq_len", length, reason
    if options.pp == 1:  # a pipeline needs TorchTitan's larger batch
        yield "training.local_batch_size", batch, f"{batch * length:,} tokens per rank and step"
    factor, trained = (SCRATCH_LR, "a new model") if scratch else (CONTINUED_LR, "a trained model")
    if config.torchtitan.lora.rank:
        factor = LORA_LR
        trained = "adapters on a model"
    yield names.RATE, min(MAX_LR, float(f"{factor / file.dim:.2g}")), f"for {trained} of width {file.dim}"
    yield _warmup(config, options.schedule_steps or steps)
    is_new = data.kept("training.steps") is None
    if data.kept("torchtitan.routing") == "transformers" or (is_new and lacks_balancing(options)):
        yield "torchtitan.routing", "transformers", "adds the loss that balances the experts' load"
    if cpu:
        yield "metrics.log_freq", 1, "a step takes seconds on a CPU"
    if cpu and length * (options.local_batch if _is_set(given, "training.local_batch_size") else batch) <= file.dim:
        yield "loss.num_chunks", 1, "the logits are smaller than the gradient that each chunk computes"
    if not any(_is_set(given, option) for option in ("dataloader.dataset_path", "dataloader.sources", "data")):
        yield "dataloader.dataset", "local_text", "the files that --data names"


def _warmup(config: MonarchTrainer.Config, steps: int) -> Setting:
    limit = 2000 if config.torchtitan.train_from_scratch else 100
    return "lr_scheduler.warmup_steps", min(limit, steps // 10), f"a tenth of the steps, at most {limit}"


def _one_pass(config: MonarchTrainer.Config, given: SourcedValue, data: DataFit) -> Iterator[Setting]:
    """Yield a schedule that ends with the data. Failures and uneven documents take more steps, which must train too."""
    options = installed.titan_options(config)
    kept = data.kept(TOTAL_STEPS)
    if not kept and data.kept("training.steps") == STEPS:  # its schedule ends there, and a longer one would jump
        return
    estimate = data.steps(config) or 0
    steps = kept or estimate
    if not steps or (_is_set(given, "training.steps") and options.steps <= steps and not kept):
        return
    limit = max(STEPS, SPARE_STEPS * estimate, data.kept("training.steps") or 0, SPARE_STEPS * steps)
    yield "training.steps", limit, "a limit: the run ends with its data"
    yield _warmup(config, steps)
    if options.schedule.min_lr_factor or not _is_set(given, FLOOR):  # a rate of 0 would not train the rest
        yield TOTAL_STEPS, steps, "about one pass over the data"
        yield FLOOR, 0.1, "for the steps by which the pass takes longer"


def _saving(config: MonarchTrainer.Config, given: SourcedValue, *, cpu: bool) -> Iterator[Setting]:
    yield "dump_folder", _dump_folder(config.torchtitan), "logs, checkpoints and the final model"
    yield "checkpoint.enable", True, "the same command resumes the run"
    yield "checkpoint.interval", 100 if cpu else 500, "steps between checkpoints"
    yield "checkpoint.keep_latest_k", 2, "per replica"
    if not given_url(given):  # TorchTitan refuses it with a bucket
        yield "checkpoint.last_save_in_hf", True, "the final model is exported for transformers"


def _replicas(config: MonarchTrainer.Config, *, cpu: bool) -> Iterator[Setting]:
    if not cpu and installed.titan_options(config).dp_shard == -1:
        yield "monarch.procs_per_host", *_gpus_per_host(config.monarch)
    if not config.fault_tolerance.enable:
        yield "fault_tolerance.enable", False, "a single replica; monarch.num_replicas adds more"
        return
    yield from outer_settings(config)


def outer_settings(config: MonarchTrainer.Config) -> Iterator[Setting]:
    """Yield the settings of the outer optimizer for a published model with replicas."""
    section = config.fault_tolerance
    outer = "fault_tolerance.outer_optimizer"
    uses_sgd = section.semi_sync_method == "diloco" and not section.outer_optimizer.optimizer
    if uses_sgd and not config.torchtitan.train_from_scratch:
        # DiLoCo's settings apply each update 7 times over the next outer steps, like a 7 times higher learning rate.
        yield f"{outer}.lr", 1.0, "applies the mean update of the replicas"
        yield f"{outer}.momentum", 0.0, "momentum would multiply the learning rate"


def _copies(config: MonarchTrainer.Config, given: SourcedValue) -> Iterator[Setting]:
    """Turn off the copies of a local CPU run with peers, whose memory they would more than double."""
    if config.monarch.num_replicas == 1 or config.monarch.recovery.copies or _is_set(given, COPIES):
        return
    yield COPIES, 0, "in-memory checkpoints would more than double the memory; a replica heals from a peer"


def _gpus_per_host(monarch: Monarch) -> tuple[int, str]:
    from monarch_titan.launch.local import local_devices

    if monarch.scheduler == "local" and (devices := local_devices()) is not None:
        share = len(devices.names) // max(1, monarch.num_replicas + monarch.spares)
        return max(1, share), f"FSDP over each replica's share of {len(devices.names)} GPUs"
    if gpus := requested_gpus(monarch):
        source = "the job has" if monarch.scheduler == "allocation" else f"monarch.{monarch.scheduler} requests"
        return gpus, f"FSDP over the GPUs that {source}"
    return GPUS_PER_HOST, f"FSDP over a host, assuming {GPUS_PER_HOST} GPUs"


def _remat(
    monarch: Monarch, given: SourcedValue, build: Callable[[SourcedValue], MonarchTrainer.Config], *, cpu: bool
) -> Setting:
    """Choose the least recomputation with which the estimate of ``validate`` fits in memory."""
    from monarch_titan.config.checks import check
    from monarch_titan.estimate.job_fit import GIB, measure

    try:
        if not (memory := _rank_memory(monarch, cpu=cpu)):
            return REMAT, "selective", "the GPU's memory is unknown without monarch.target_gpu"
        for mode in ("none", "selective", "full"):
            config = build(with_settings(given, [_row((REMAT, mode, ""))]))
            if cpu:  # as in a trainer; TorchTitan 0.5 would refuse it as an option beside weights in bfloat16
                installed.titan_options(config).param_dtype = "float32"
            check(config, files=False)
            estimate = measure(config)
            needed = estimate.worst.memory.total
            if needed <= USABLE_MEMORY * memory:
                break
    except ConfigError:  # the checks of every command report it, with its file and line
        return REMAT, "selective", "the memory cannot be estimated"
    reason = f"a rank needs {needed / GIB:,.1f} of {memory / GIB:,.1f} GiB"
    if cpu and estimate.host.peak:
        purpose = "for in-memory checkpoints" if estimate.host.has_copies else "to heal or to save"
        reason += f", and {estimate.host.peak / estimate.host.ranks / GIB:,.1f} more {purpose}"
    return REMAT, mode, reason


def _rank_memory(monarch: Monarch, *, cpu: bool) -> int | None:
    """Return the bytes that a rank can use, or None for an unknown GPU."""
    import torch

    from monarch_titan.estimate.throughput import capacity
    from monarch_titan.launch.local import ranks_per_gpu

    if monarch.target_gpu:
        return capacity(monarch.target_gpu)
    if cpu:
        return psutil.virtual_memory().total // max(1, monarch.ranks_in_use)
    if monarch.scheduler == "local" and upstream.accelerator() == "cuda":
        sharing = ranks_per_gpu(monarch, torch.cuda.device_count()) if monarch.too_few_gpus == "share" else 1
        return torch.cuda.get_device_properties(0).total_memory // max(1, sharing)
    return None
