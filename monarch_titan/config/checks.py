"""Check that the options of a configuration are consistent, before any process starts.

TorchTitan and TorchFT repeat many of these checks, but only in the trainers, minutes later and once per rank.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import math
import os
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import cloudpickle
import torch

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.config.mounted_buckets import check_mount
from monarch_titan.control.fault_injection import KINDS, ScheduledFault
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.diloco.outer_optimizer import custom_outer_optimizer, is_custom, stable_alpha
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import is_stock
from monarch_titan.launch.local import shortage_of_gpus
from monarch_titan.launch.network.interfaces import is_network
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.kubernetes import pod_template
from monarch_titan.launch.schedulers.skypilot import check_task
from monarch_titan.options.given import at_least, positive, require
from monarch_titan.options.variables import expand_variables
from monarch_titan.resume.data import list_data, local_sources
from monarch_titan.runtime.import_path import path_of
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import check_schedule
from monarch_titan.titan.checks.muon_checks import check_muon
from monarch_titan.titan.checks.wrong_training import check_attention, check_new_run
from monarch_titan.titan.compat import owner
from monarch_titan.titan.hf.published_weights import check_published
from monarch_titan.titan.model.lora import check_lora
from monarch_titan.titan.model.matrices import block_matrices
from monarch_titan.titan.rules.common_rules import check_ids, check_test_data
from monarch_titan.titan.rules.cuda_graphs import check_cuda_graphs
from monarch_titan.titan.user_code.inspection import InspectionFailed, inspecting
from monarch_titan.training import callbacks

if TYPE_CHECKING:
    from monarch_titan.options.schedulers import Kubernetes
    from monarch_titan.options.sections import FaultTolerance, Monarch
    from monarch_titan.training.trainer import MonarchTrainer


CLIENTS = {"kubernetes": ("kubernetes", "kubernetes"), "skypilot": ("sky", "skypilot")}
"""The module and the pip package of each scheduler's client."""

LIMITS = {
    "num_replicas": 4096,
    "max_replicas": 4096,
    "spares": 4096,
    "extra_hosts": 4096,
    "hosts_per_replica": 4096,
    "procs_per_host": 1024,
}
"""Options of ``[monarch]`` and their largest values."""


def check(config: MonarchTrainer.Config, *, files: bool = True) -> None:
    """Raise ConfigError for the first option that is out of range or contradicts another.

    Args:
        files: also check the data files. All other checks are independent of this host.
    """
    _check_monarch(config)
    installed.rules().check_training(config)
    check_published(installed.titan_options(config))
    check_lora(installed.titan_options(config))
    check_attention(config)
    _check_fault_tolerance(config)
    check_cuda_graphs(installed.titan_options(config))
    _check_skip_data(config)
    installed.parallelism().check_parallelism(config)
    if config.torchtitan.optimizer == "muon":
        check_muon(config)
    if config.fault_tolerance.outer_optimizer.orthogonalize:
        _check_orthogonalize(config)
    check_float8_comm(config)
    local_sources(config)
    if files:
        list_data(config)


def check_outcome(config: MonarchTrainer.Config, previous: ResumePoint) -> None:
    """Raise ConfigError for a start that would succeed, but leave no model or a useless one."""
    check_schedule(config)
    if not previous.step:
        check_new_run(config)
    check_mount(config)


def check_here(config: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN, *, create: bool = True) -> None:
    """Raise ConfigError for the first requirement of the run that this host does not meet.

    With ``create``, this also creates ``dump_folder`` and tests that it is writable and that jobs can be submitted.
    """
    scheduler = config.monarch.scheduler
    _check_client(scheduler)
    if create and scheduler == "slurm" and shutil.which("sbatch") is None:
        raise ConfigError(
            'monarch.scheduler "slurm" needs the command sbatch, which this host lacks. Use a login node, or try a '
            "small model here: monarch-titan train llama3_debug",
            option="monarch.scheduler",
        )
    if scheduler == "allocation":
        _check_allocation(config.monarch, is_start=create)
    if scheduler == "kubernetes":
        check_kubernetes(config.monarch.kubernetes)
    if scheduler == "skypilot":
        check_task(config.monarch.skypilot)
    if scheduler == "slurm":
        expand_variables(config.monarch.slurm.setup, "monarch.slurm.setup")
    if scheduler == "monarch":
        _check_factory(config.monarch.job.factory)
    try:
        os.close(upstream.pidfd_open(os.getpid()))
    except OSError as error:
        raise ConfigError(f"Linux must be 5.3 or newer here, to detect process exits: {error.strerror}.") from error
    if scheduler == "local":
        _check_devices(config)
        installed.rules().check_converters_here(config)
    installed.rules().check_tokenizer(config)
    if not previous.step:  # an update of transformers must not stop a resumed run
        check_ids(config)
    if scheduler == "local":
        check_test_data(installed.titan_options(config))
    if create:
        check_dump_folder(config.dump_folder)


def _check_allocation(monarch: Monarch, *, is_start: bool) -> None:
    """Check that the job around this process has the nodes and GPUs for a first outer step."""
    if (job := own_job.slurm_job()) is None:
        rule = 'be "slurm" outside a running SLURM job (for "allocation", use sbatch or salloc)'
        require(not is_start, "monarch.scheduler", rule, monarch.scheduler)
        return
    nodes = len(job.resources)
    where = f"the {nodes} node{'s' * (nodes > 1)} of job {job.number}"
    hosts = monarch.hosts_per_replica
    require(hosts <= nodes, "monarch.hosts_per_replica", f"fit {where}", hosts)
    name = "num_replicas" if monarch.min_replicas is None else "min_replicas"
    quorum = monarch.live_replicas_needed
    rule = f"fit {where} (the first outer step needs {quorum * hosts})"
    require(quorum * hosts <= nodes, f"monarch.{name}", rule, getattr(monarch, name))
    if job.gpus_per_node and monarch.require_gpus is not False:
        rule = f"be at most {job.gpus_per_node}, the GPUs per node of job {job.number}"
        require(monarch.procs_per_host <= job.gpus_per_node, "monarch.procs_per_host", rule, monarch.procs_per_host)


def _check_skip_data(config: MonarchTrainer.Config) -> None:
    if not (skip := config.monarch.skip_data):
        return
    option = "monarch.skip_data"
    options = installed.titan_options(config)
    require(len(skip) == 2 and min(skip) > 0, option, "be [step, steps to skip], both at least 1", skip)
    require(options.checkpoints, option, "be empty while checkpoints are off", skip)
    rule = f"begin with checkpoint.load_step ({options.load_step})"
    require(options.load_step in (-1, skip[0]), option, rule, skip)


def _check_client(scheduler: str) -> None:
    """Check that the scheduler's client is installed."""
    if scheduler not in CLIENTS:
        return
    module, package = CLIENTS[scheduler]
    if importlib.util.find_spec(module) is None:
        raise ConfigError(
            f'monarch.scheduler "{scheduler}" needs its client: pip install {package}', option="monarch.scheduler"
        )


def _check_factory(path: str) -> None:
    """Check that the factory's module exists, without importing it. Only the process that holds a job does that."""
    module = path.rpartition(".")[0]
    rule = "be the import path of a function make(name, hosts), such as my_jobs.make"
    try:
        found = importlib.util.find_spec(module.partition(".")[0]) is not None
    except ValueError:
        found = False
    require(found, "monarch.job.factory", rule, path)


def check_kubernetes(options: Kubernetes) -> None:
    """Check the limits of the controller's Job, and that the pods have an image or a template."""
    for name in ("grace_seconds", "backoff_limit"):
        require(getattr(options, name) >= 0, f"monarch.kubernetes.{name}", "be at least 0", getattr(options, name))
    if options.template:
        pod_template(options)
    else:
        rule = "name the image of the pods, unless template is set"
        require(bool(options.image), "monarch.kubernetes.image", rule, options.image)


def check_folder_on_volume(folder: str, options: Kubernetes) -> None:
    """Raise ConfigError unless the run's folder is on a volume that the pods mount.

    Without this check, the pods would get their GPUs and then not find the folder.
    """
    container = pod_template(options)["spec"]["containers"][0]
    mounts = [mount.get("mountPath", "") for mount in container.get("volumeMounts", [])]
    rule = f"be below {' or '.join(mounts)}" if mounts else "be on a volume, such as monarch.kubernetes.pvc"
    in_pod = Path(os.path.normpath(os.path.join(container.get("workingDir", "/"), folder)))
    require(any(map(in_pod.is_relative_to, mounts)), "dump_folder", f"{rule}, which all pods share", folder)


def _check_devices(config: MonarchTrainer.Config) -> None:
    """Check that there is a GPU for each rank, or that the configuration can run without GPUs."""
    if upstream.accelerator() is None:
        installed.parallelism().check_without_accelerator(config)
        return
    monarch = config.monarch
    if monarch.too_few_gpus != "share" and (shortage := shortage_of_gpus(monarch)):
        spares = f" and monarch.spares {monarch.spares}" if monarch.spares else ""
        raise ConfigError(
            f"each rank needs a GPU, but {shortage} (monarch.num_replicas {monarch.num_replicas}{spares}, "
            f"monarch.procs_per_host {monarch.procs_per_host}). Use fewer ranks, let them share GPUs with "
            "monarch.too_few_gpus=share, or train on the CPU with monarch.too_few_gpus=cpu.",
            option="monarch.num_replicas",
            related=["monarch.procs_per_host", "monarch.spares"],
        )
    check_kernels(config)


def _check_monarch(config: MonarchTrainer.Config) -> None:
    monarch = config.monarch
    at_least(1, monarch, "monarch", "num_replicas", "hosts_per_replica", "procs_per_host")
    for name, limit in LIMITS.items():
        value = getattr(monarch, name)
        require(value is None or value <= limit, f"monarch.{name}", f"be at most {limit}", value)
    if monarch.min_replicas is not None:
        rule = f"be between 1 and monarch.num_replicas ({monarch.num_replicas})"
        require(1 <= monarch.min_replicas <= monarch.num_replicas, "monarch.min_replicas", rule, monarch.min_replicas)
    at_least(0, monarch, "monarch", "spares", "extra_hosts")
    rule = f"be at least monarch.num_replicas ({monarch.num_replicas})"
    require(monarch.data_shards >= monarch.num_replicas, "monarch.max_replicas", rule, monarch.max_replicas)
    rule = 'be 1 with monarch.scheduler "local", which has one host'
    local = monarch.scheduler == "local"
    require(not local or monarch.hosts_per_replica == 1, "monarch.hosts_per_replica", rule, monarch.hosts_per_replica)
    if names := monarch.ssh.names:
        needed = monarch.hosts_in_use + monarch.extra_hosts
        rule = f"name at least {needed} hosts, for all replicas, spares and extra hosts, or none"
        require(len(names) >= needed, "monarch.ssh.names", rule, names)
    rule = "be an interface, such as ib0, or a subnet, such as 10.1.0.0/16"
    require(monarch.network is None or is_network(monarch.network), "monarch.network", rule, monarch.network)
    tls_files = {name: getattr(monarch.tls, name) for name in ("cert", "key", "ca")}
    for name, file in tls_files.items():
        rule = "name an existing file if any option of monarch.tls is set"
        require(not any(tls_files.values()) or Path(file).is_file(), f"monarch.tls.{name}", rule, file)
    positive(monarch, "monarch", "log_megabytes", "max_quorum_wait_seconds")
    positive(monarch, "monarch", "controller_timeout_seconds")
    positive(monarch.lighthouse, "monarch.lighthouse", "heartbeat_timeout_ms", "quorum_tick_ms")
    if monarch.lighthouse.max_join_wait_ms is not None:
        positive(monarch.lighthouse, "monarch.lighthouse", "max_join_wait_ms")
    _check_recovery(monarch.recovery)
    _check_copies(monarch)
    _check_faults(config)
    _check_callbacks(config)


def _check_copies(monarch: Monarch) -> None:
    recovery = monarch.recovery
    path = "monarch.recovery"
    if recovery.copy_interval is not None:
        at_least(0, recovery, path, "copy_interval")
    at_least(0, recovery, path, "copies")
    rule = f"be less than monarch.hosts_per_replica ({monarch.hosts_per_replica})"
    require(recovery.copies < monarch.hosts_per_replica, f"{path}.copies", rule, recovery.copies)
    rule = "be 0 if copy_interval is 0"
    require(recovery.copy_interval != 0 or not recovery.copies, f"{path}.copies", rule, recovery.copies)


def _check_recovery(recovery: RecoveryPolicy) -> None:
    path = "monarch.recovery"
    at_least(1, recovery, path, "max_failures")
    rule = f"be between 1 and max_failures ({recovery.max_failures})"
    limit = max(recovery.max_failures, RecoveryPolicy().respawns)  # a program may have set only max_failures
    require(1 <= recovery.respawns <= limit, f"{path}.respawns", rule, recovery.respawns)
    at_least(0, recovery, path, "backoff_seconds", "max_backoff_seconds", "commit_retries", "max_spike_steps")
    positive(recovery, path, "hang_timeout_seconds", "stall_timeout_seconds")
    positive(recovery, path, "max_outage_seconds", "max_host_wait_seconds")
    at_least(1, recovery, path, "hang_timeout_factor", "straggler_factor")
    factor = recovery.max_window_factor
    require(factor == 0 or factor >= 1, f"{path}.max_window_factor", "be at least 1, or 0 for no limit", factor)
    try:
        action = recovery.load_policy().next(1, "its process died")
    except Exception as error:
        rule = "name a class derived from monarch_titan.RecoveryPolicy"
        raise ConfigError.must(f"{path}.policy", rule, repr(recovery.policy), cause=one_line(error)) from error
    rule = "name a class whose next() returns a monarch_titan.Action"
    require(isinstance(action, Action), f"{path}.policy", rule, recovery.policy)


def _check_outer_optimizer(section: FaultTolerance) -> None:
    path = "fault_tolerance.outer_optimizer"
    outer = section.outer_optimizer
    require(
        section.semi_sync_method == "diloco",
        f"{path}.optimizer",
        "be empty unless the method is diloco",
        outer.optimizer,
    )
    try:
        optimizer = custom_outer_optimizer(section)([torch.zeros(1)])
    except Exception as error:
        rule = f"name an optimizer that takes lr={outer.lr} and {path}.options ({outer.options})"
        raise ConfigError.must(f"{path}.optimizer", rule, repr(outer.optimizer), cause=one_line(error)) from error
    rule = "name a class derived from torch.optim.Optimizer"
    require(isinstance(optimizer, torch.optim.Optimizer), f"{path}.optimizer", rule, outer.optimizer)


def _check_orthogonalize(config: MonarchTrainer.Config) -> None:
    option = "fault_tolerance.outer_optimizer.orthogonalize"
    section = config.fault_tolerance
    method = section.semi_sync_method
    require(method == "diloco", option, f'be false with fault_tolerance.semi_sync_method "{method}"', True)
    gain = section.outer_optimizer.orthogonal_gain
    require(math.isfinite(gain), "fault_tolerance.outer_optimizer.orthogonal_gain", "be finite", gain)
    if not is_custom(section):
        alpha = section.fragment_update_alpha
        limit = stable_alpha(section)
        rule = f"be below {limit:.2f} with {option} and this outer rate, or the updates grow without bound"
        require(alpha < limit, "fault_tolerance.fragment_update_alpha", rule, alpha)
    with contextlib.suppress(InspectionFailed), inspecting():  # a project's model may work only in a trainer
        matrices = block_matrices([installed.meta_model(config).whole])
        rule = "be false for a model that trains no matrix in a block named layers.N (LoRA's adapters do not count)"
        require(bool(matrices), option, rule, True)


def _check_callbacks(config: MonarchTrainer.Config) -> None:
    monarch = config.monarch
    trainer = [each for each in getattr(owner(type(config)), "__mro__", ()) if not is_stock(each)]
    for index, path in enumerate(monarch.callbacks):
        option_path = f"monarch.callbacks.{index}"
        rule = "name a class derived from monarch_titan.Callback"
        is_object = isinstance(path, str) and path.startswith("<")  # config.toml writes an object as <its class>
        require(not is_object, option_path, "come from the program that has made it: resume with that program", path)
        try:
            callback = callbacks.load_callback(path)
        except Exception as error:
            raise ConfigError.must(option_path, rule, repr(path), cause=one_line(error)) from error
        if not isinstance(path, str):
            try:
                cloudpickle.dumps(path)
            except Exception as error:
                rule = "be picklable, to reach the ranks (open files in on_begin)"
                raise ConfigError.must(option_path, rule, path_of(path), cause=one_line(error)) from error
        if unknown := callbacks.unknown_hooks(callback, trainer):
            hooks = ", ".join(name for name in vars(callbacks.Callback) if name.startswith("on_"))
            problem = f"nothing calls {callback.__name__}.{unknown[0]}: give it the name of a hook ({hooks})"
            raise ConfigError.about(option_path, f"{problem}, or one without on_.")
        if isinstance(path, callbacks.Callback):
            continue
        options = callbacks.options(monarch, path_of(path))
        arguments = inspect.signature(callback)
        try:
            arguments.bind(**options)
        except TypeError as error:
            rule = f"match the signature {arguments}"
            raise ConfigError.must(
                f"monarch.callback_options.{callback.__name__}", rule, f"the keys {list(options)}"
            ) from error
    names = {path_of(each).rpartition(".")[2] for each in monarch.callbacks if isinstance(each, str | type)}
    for name in monarch.callback_options:
        require(name in names, "monarch.callback_options", "name classes of monarch.callbacks", name)


def _check_faults(config: MonarchTrainer.Config) -> None:
    monarch = config.monarch
    faults = config.monarch.faults
    path = "monarch.faults"
    at_least(0, faults, path, "mtbf_seconds")
    rule = f"be a list of {', '.join(KINDS)}"
    require(bool(faults.kinds) and set(faults.kinds) <= set(KINDS), f"{path}.kinds", rule, faults.kinds)
    for index, text in enumerate(faults.schedule):
        option_path = f"{path}.schedule.{index}"
        try:
            fault = ScheduledFault.parse(text)
        except ValueError as error:
            rule = f'read as "SIGKILL replica 1 rank 0 at step 30", the kind being one of {", ".join(KINDS)}'
            raise ConfigError.must(option_path, rule, repr(text)) from error
        limits = [("replica", fault.replica, monarch.num_replicas), ("rank", fault.rank, monarch.ranks_per_replica)]
        for noun, number, count in limits:
            require(number is None or number < count, option_path, f"name a {noun} below {count}", text)


def _check_fault_tolerance(config: MonarchTrainer.Config) -> None:
    section = config.fault_tolerance
    replicas = config.monarch.num_replicas
    max_replicas = config.monarch.data_shards
    path = "fault_tolerance"
    method = config.fault_tolerance.semi_sync_method
    rule = f"be true when monarch.num_replicas is greater than 1 (it is {replicas})"
    require(section.enable or replicas == 1, f"{path}.enable", rule, section.enable)
    rule = f"be true when monarch.max_replicas is greater than 1 (it is {max_replicas})"
    require(section.enable or max_replicas == 1, f"{path}.enable", rule, section.enable)
    at_least(1, section, path, "sync_steps", "num_fragments")
    positive(section, path, "process_group_timeout_ms")
    rule = f'be 1 with {path}.semi_sync_method "{method}", because only "diloco" has fragments'
    require(section.num_fragments == 1 or method == "diloco", f"{path}.num_fragments", rule, section.num_fragments)
    alpha = section.fragment_update_alpha
    outer = section.outer_optimizer
    require(0 <= alpha < 1, f"{path}.fragment_update_alpha", "be at least 0 and below 1", alpha)
    rule = f'be 0 with {path}.semi_sync_method "{method}", because only "diloco" mixes'
    require(alpha == 0 or method == "diloco", f"{path}.fragment_update_alpha", rule, alpha)
    positive(outer, f"{path}.outer_optimizer", "lr", "orthogonal_gain")
    if outer.optimizer:
        _check_outer_optimizer(section)
        rule = f'be "auto" or "gpu" with {path}.outer_optimizer.optimizer, whose state stays on the GPU'
        require(section.outer_state != "host" or method != "diloco", f"{path}.outer_state", rule, section.outer_state)
    require(0 <= outer.momentum < 1, f"{path}.outer_optimizer.momentum", "be at least 0 and below 1", outer.momentum)
    rule = f"be false with {path}.outer_optimizer.momentum 0"
    require(outer.momentum > 0 or not outer.nesterov, f"{path}.outer_optimizer.nesterov", rule, outer.nesterov)
    rule = f"be divisible by {path}.num_fragments ({section.num_fragments})"
    require(section.sync_steps % section.num_fragments == 0, f"{path}.sync_steps", rule, section.sync_steps)
    _check_delay(section)


def _check_delay(section: FaultTolerance) -> None:
    delay = section.fragment_sync_delay
    interval = section.interval
    path = "fault_tolerance.fragment_sync_delay"
    rule = f'be 0 with fault_tolerance.semi_sync_method "{section.semi_sync_method}", because only "diloco" can delay'
    require(delay == 0 or section.semi_sync_method == "diloco", path, rule, delay)
    rule = f"be at least 0 and below the {interval} steps between two outer steps"
    require(0 <= delay < interval, path, rule, delay)


def check_dump_folder(folder: str) -> None:
    """Create the folder of a run. Raises ConfigError if it is not writable."""
    require(bool(folder.strip()), "dump_folder", "name a folder", folder)
    try:
        Path(folder).mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except OSError as error:
        value = f"{folder!r}: {error.strerror}"
        raise ConfigError.must("dump_folder", "be a writable folder", value) from error


def check_float8_comm(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if ``[float8_comm]`` does not fit the replica. Check the parallelism first."""
    at_least(0, config.float8_comm, "float8_comm", "min_numel")
    _check_regions(config)
    installed.rules().check_float8_comm(config, _float8_paths(config))


def _float8_paths(config: MonarchTrainer.Config) -> list[str]:
    """Return the options of ``[float8_comm]`` that are enabled and have tensors to send."""
    unused = installed.titan_options(config).unused_float8_paths
    paths = ("all_gather", "reduce_scatter", "expert_dispatch", "between_replicas")
    return [path for path in paths if getattr(config.float8_comm, path) and path not in unused]


def _check_regions(config: MonarchTrainer.Config) -> None:
    section = config.fault_tolerance
    path = "fault_tolerance"
    at_least(0, section, path, "replicas_per_region")
    if section.replicas_per_region:
        rule = f"be true with {path}.replicas_per_region ({section.replicas_per_region})"
        require(
            config.float8_comm.between_replicas,
            "float8_comm.between_replicas",
            rule,
            config.float8_comm.between_replicas,
        )
        rule = f"be gloo with {path}.replicas_per_region ({section.replicas_per_region})"
        require(section.process_group != "nccl", f"{path}.process_group", rule, section.process_group)


def check_kernels(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if FP8 kernels for this host's GPU are needed, not built and cannot be compiled."""
    from monarch_titan.float8 import compiled

    paths = _float8_paths(config)
    if not paths or (architecture := compiled.architecture()) is None:
        return
    try:
        compiled.check(architecture)
    except compiled.NoCodeObjects as missing:
        raise ConfigError(
            f"float8_comm.{paths[0]} cannot be used here: {missing}", option=f"float8_comm.{paths[0]}"
        ) from missing
