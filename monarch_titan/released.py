"""This package's version, and the old names of released modules, options and commands, which keep working.

An old name is translated where it enters the program. All other code, and all output, uses the new name only.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from abc import ABCMeta
from collections.abc import Callable
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

VERSION = "0.7.0"
"""The same as in pyproject.toml."""

MOVED = {
    "monarch_titan.actors.dataloader_worker": "monarch_titan.host.dataloader_worker",
    "monarch_titan.actors.forkserver": "monarch_titan.host.forkserver",
    "monarch_titan.actors.forkserver_client": "monarch_titan.host.forkserver_client",
    "monarch_titan.actors.forkserver_main": "monarch_titan.host.forkserver_main",
    "monarch_titan.actors.host": "monarch_titan.host.host_agent",
    "monarch_titan.actors.host_agent": "monarch_titan.host.host_agent",
    "monarch_titan.actors.host_check": "monarch_titan.host.host_check",
    "monarch_titan.actors.monarch_worker": "monarch_titan.host.monarch_worker",
    "monarch_titan.actors.orphans": "monarch_titan.host.orphans",
    "monarch_titan.actors.preload": "monarch_titan.host.preload",
    "monarch_titan.actors.probe_server": "monarch_titan.host.probe_server",
    "monarch_titan.actors.stacks": "monarch_titan.host.stacks",
    "monarch_titan.arguments": "monarch_titan.commands.arguments",
    "monarch_titan.bucket.download": "monarch_titan.checkpoints.bucket.download",
    "monarch_titan.bucket.last_upload": "monarch_titan.checkpoints.bucket.last_upload",
    "monarch_titan.bucket.layout": "monarch_titan.checkpoints.bucket.layout",
    "monarch_titan.bucket.mover": "monarch_titan.checkpoints.bucket.mover",
    "monarch_titan.bucket.objects": "monarch_titan.checkpoints.bucket.objects",
    "monarch_titan.bucket.owner": "monarch_titan.checkpoints.bucket.owner",
    "monarch_titan.bucket.retention": "monarch_titan.checkpoints.bucket.retention",
    "monarch_titan.bucket.run_bucket": "monarch_titan.checkpoints.bucket.run_bucket",
    "monarch_titan.bucket.transfers": "monarch_titan.checkpoints.bucket.transfers",
    "monarch_titan.bucket.upload": "monarch_titan.checkpoints.bucket.upload",
    "monarch_titan.bucket.uploader": "monarch_titan.checkpoints.bucket.uploader",
    "monarch_titan.checkpoints.resume.checks": "monarch_titan.resume.checks",
    "monarch_titan.checkpoints.resume.data_layout": "monarch_titan.resume.data_layout",
    "monarch_titan.checkpoints.resume.run_checkpoints": "monarch_titan.resume.run_checkpoints",
    "monarch_titan.checkpoints.resume.way_in": "monarch_titan.resume.way_in",
    "monarch_titan.checkpoints.resume.way_out": "monarch_titan.resume.way_out",
    "monarch_titan.checkpoints.saved.branch": "monarch_titan.resume.branch",
    "monarch_titan.checkpoints.saved.download": "monarch_titan.resume.download",
    "monarch_titan.checkpoints.saved.earlier_starts": "monarch_titan.resume.earlier_starts",
    "monarch_titan.checkpoints.saved.files": "monarch_titan.resume.files",
    "monarch_titan.checkpoints.saved.look": "monarch_titan.resume.look",
    "monarch_titan.checkpoints.saved.plain": "monarch_titan.resume.plain",
    "monarch_titan.checkpoints.saved.previous": "monarch_titan.resume.previous",
    "monarch_titan.checkpoints.saved.run": "monarch_titan.resume.run",
    "monarch_titan.config.data": "monarch_titan.resume.data",
    "monarch_titan.config.data_layout": "monarch_titan.resume.data_layout",
    "monarch_titan.config.earlier_starts": "monarch_titan.resume.earlier_starts",
    "monarch_titan.config.previous": "monarch_titan.resume.previous",
    "monarch_titan.config.resume": "monarch_titan.resume.checks",
    "monarch_titan.config.run_checkpoints": "monarch_titan.resume.run_checkpoints",
    "monarch_titan.config.sections": "monarch_titan.options.sections",
    "monarch_titan.control.addresses": "monarch_titan.runtime.addresses",
    "monarch_titan.control.checkpoints": "monarch_titan.checkpoints.folder.choice",
    "monarch_titan.control.event_backlog": "monarch_titan.control.folder.event_backlog",
    "monarch_titan.control.event_log": "monarch_titan.control.folder.event_log",
    "monarch_titan.control.files": "monarch_titan.runtime.files",
    "monarch_titan.control.folder.assets": "monarch_titan.checkpoints.folder.assets",
    "monarch_titan.control.folder.checkpoint_files": "monarch_titan.checkpoints.folder.files",
    "monarch_titan.control.folder.checkpoints": "monarch_titan.checkpoints.folder.choice",
    "monarch_titan.control.folder.history": "monarch_titan.checkpoints.folder.history",
    "monarch_titan.control.folder.retention": "monarch_titan.checkpoints.folder.retention",
    "monarch_titan.control.folder.run_folder": "monarch_titan.checkpoints.folder.run_folder",
    "monarch_titan.control.import_path": "monarch_titan.runtime.import_path",
    "monarch_titan.control.requests": "monarch_titan.control.folder.requests",
    "monarch_titan.control.stragglers": "monarch_titan.control.slow.stragglers",
    "monarch_titan.control.tasks": "monarch_titan.runtime.tasks",
    "monarch_titan.control.timeouts": "monarch_titan.runtime.timeouts",
    "monarch_titan.data.ambiguity": "monarch_titan.data.selection.ambiguity",
    "monarch_titan.data.byte_tokenizer": "monarch_titan.titan.byte_tokenizer",
    "monarch_titan.data.changes": "monarch_titan.data.selection.changes",
    "monarch_titan.data.chat_answers": "monarch_titan.data.chat.chat_answers",
    "monarch_titan.data.chat_check": "monarch_titan.data.chat.chat_check",
    "monarch_titan.data.chat_forms": "monarch_titan.data.chat.chat_forms",
    "monarch_titan.data.chat_marks": "monarch_titan.data.chat.chat_marks",
    "monarch_titan.data.chat_rows": "monarch_titan.data.chat.chat_rows",
    "monarch_titan.data.chats": "monarch_titan.data.chat.chats",
    "monarch_titan.data.content": "monarch_titan.data.formats.content",
    "monarch_titan.data.earlier_readers": "monarch_titan.data.reading.earlier_readers",
    "monarch_titan.data.indexed_corpus": "monarch_titan.data.reading.indexed_corpus",
    "monarch_titan.data.inventory": "monarch_titan.data.selection.inventory",
    "monarch_titan.data.json_array": "monarch_titan.data.formats.json_array",
    "monarch_titan.data.listing": "monarch_titan.data.selection.listing",
    "monarch_titan.data.local_text": "monarch_titan.titan.text_loader",
    "monarch_titan.data.long_documents": "monarch_titan.data.reading.long_documents",
    "monarch_titan.data.manifest": "monarch_titan.data.selection.manifest",
    "monarch_titan.data.messages": "monarch_titan.data.chat.messages",
    "monarch_titan.data.packing": "monarch_titan.data.reading.packing",
    "monarch_titan.data.released_listing": "monarch_titan.data.selection.released_listing",
    "monarch_titan.data.search": "monarch_titan.data.selection.search",
    "monarch_titan.data.skipped_rows": "monarch_titan.data.reading.skipped_rows",
    "monarch_titan.data.splits": "monarch_titan.data.selection.splits",
    "monarch_titan.data.table_formats": "monarch_titan.data.formats.table_formats",
    "monarch_titan.data.text_dataset": "monarch_titan.data.reading.text_dataset",
    "monarch_titan.data.text_files": "monarch_titan.data.reading.text_files",
    "monarch_titan.data.text_formats": "monarch_titan.data.formats.text_formats",
    "monarch_titan.data.token_formats": "monarch_titan.data.formats.token_formats",
    "monarch_titan.export_command": "monarch_titan.commands.export",
    "monarch_titan.launch.agent_connection": "monarch_titan.launch.agents.agent_connection",
    "monarch_titan.launch.agent_hosts": "monarch_titan.launch.agents.agent_hosts",
    "monarch_titan.launch.bad_hosts": "monarch_titan.launch.agents.host_table",
    "monarch_titan.launch.data_network": "monarch_titan.launch.network.data_network",
    "monarch_titan.launch.host_network": "monarch_titan.launch.network.host_network",
    "monarch_titan.launch.host_watch": "monarch_titan.launch.agents.host_watch",
    "monarch_titan.launch.interfaces": "monarch_titan.launch.network.interfaces",
    "monarch_titan.launch.job_queue": "monarch_titan.launch.agents.job_queue",
    "monarch_titan.launch.kubernetes": "monarch_titan.launch.schedulers.kubernetes",
    "monarch_titan.launch.leases": "monarch_titan.launch.agents.leases",
    "monarch_titan.launch.links": "monarch_titan.launch.network.links",
    "monarch_titan.launch.manifests": "monarch_titan.launch.schedulers.manifests",
    "monarch_titan.launch.own_job": "monarch_titan.launch.schedulers.own_job",
    "monarch_titan.launch.probe": "monarch_titan.launch.network.probe",
    "monarch_titan.launch.session": "monarch_titan.launch.agents.session",
    "monarch_titan.launch.skypilot": "monarch_titan.launch.schedulers.skypilot",
    "monarch_titan.launch.slurm": "monarch_titan.launch.schedulers.slurm",
    "monarch_titan.launch.ssh": "monarch_titan.launch.schedulers.ssh",
    "monarch_titan.launch.yaml_file": "monarch_titan.launch.schedulers.yaml_file",
    "monarch_titan.options.errors": "monarch_titan.errors",
    "monarch_titan.options.watching": "monarch_titan.options.sections",
    "monarch_titan.preflight": "monarch_titan.commands.preflight",
    "monarch_titan.recipe_commands": "monarch_titan.commands.recipes",
    "monarch_titan.run_commands": "monarch_titan.commands.runs",
    "monarch_titan.runtime.sigterm": "monarch_titan.runtime.stop_signals",
    "monarch_titan.saved.branch": "monarch_titan.resume.branch",
    "monarch_titan.saved.download": "monarch_titan.resume.download",
    "monarch_titan.saved.files": "monarch_titan.resume.files",
    "monarch_titan.saved.look": "monarch_titan.resume.look",
    "monarch_titan.saved.run": "monarch_titan.resume.run",
    "monarch_titan.store.connection": "monarch_titan.snapshots.connection",
    "monarch_titan.store.host_memory": "monarch_titan.snapshots.host_memory",
    "monarch_titan.store.memory": "monarch_titan.snapshots.memory",
    "monarch_titan.store.rdma": "monarch_titan.snapshots.rdma",
    "monarch_titan.store.slots": "monarch_titan.snapshots.slots",
    "monarch_titan.store.snapshot": "monarch_titan.snapshots.snapshot",
    "monarch_titan.store.store": "monarch_titan.snapshots.store",
    "monarch_titan.store.transfer": "monarch_titan.snapshots.transfer",
    "monarch_titan.titan.architecture": "monarch_titan.titan.hf.architecture",
    "monarch_titan.titan.changed_defaults": "monarch_titan.titan.configuration.changed_defaults",
    "monarch_titan.titan.checkpoint_checks": "monarch_titan.titan.checks.checkpoint_checks",
    "monarch_titan.titan.checkpoint_reader": "monarch_titan.titan.saving.checkpoint_reader",
    "monarch_titan.titan.common_facts": "monarch_titan.titan.configuration.common_options",
    "monarch_titan.titan.common_options": "monarch_titan.titan.configuration.common_options",
    "monarch_titan.titan.common_parallelism": "monarch_titan.titan.checks.common_parallelism",
    "monarch_titan.titan.common_rules": "monarch_titan.titan.checks.common_rules",
    "monarch_titan.titan.converters": "monarch_titan.titan.model.converters",
    "monarch_titan.titan.cpu": "monarch_titan.titan.stepping.cpu",
    "monarch_titan.titan.export": "monarch_titan.titan.hf.export",
    "monarch_titan.titan.hub": "monarch_titan.titan.hf.hub",
    "monarch_titan.titan.hugging_face": "monarch_titan.titan.hf.hugging_face",
    "monarch_titan.titan.inspection": "monarch_titan.titan.user_code.inspection",
    "monarch_titan.titan.local_text": "monarch_titan.titan.text.local_text",
    "monarch_titan.titan.lora": "monarch_titan.titan.model.lora",
    "monarch_titan.titan.model_parts": "monarch_titan.titan.model.model_parts",
    "monarch_titan.titan.model_size": "monarch_titan.titan.model.model_size",
    "monarch_titan.titan.muon": "monarch_titan.titan.stepping.muon",
    "monarch_titan.titan.names": "monarch_titan.titan.configuration.names",
    "monarch_titan.titan.optimizers": "monarch_titan.titan.stepping.optimizers",
    "monarch_titan.titan.port": "monarch_titan.titan.contract",
    "monarch_titan.titan.precision": "monarch_titan.titan.model.precision",
    "monarch_titan.titan.published_model": "monarch_titan.titan.hf.published_model",
    "monarch_titan.titan.published_weights": "monarch_titan.titan.hf.published_weights",
    "monarch_titan.titan.reader_keys": "monarch_titan.titan.saving.reader_keys",
    "monarch_titan.titan.registry": "monarch_titan.titan.configuration.registry",
    "monarch_titan.titan.routing": "monarch_titan.titan.model.routing",
    "monarch_titan.titan.stored_options": "monarch_titan.titan.configuration.stored_options",
    "monarch_titan.titan.tokenizer": "monarch_titan.titan.text.tokenizer",
    "monarch_titan.titan.trained_model": "monarch_titan.titan.model.trained_model",
    "monarch_titan.titan.v3.facts": "monarch_titan.titan.v3.titan_options",
    "monarch_titan.titan.v4.facts": "monarch_titan.titan.v4.titan_options",
    "monarch_titan.titan.v4.float8_layers": "monarch_titan.titan.v4.float8.float8_layers",
    "monarch_titan.titan.v4.functions": "monarch_titan.titan.v4.from_v3.presets",
    "monarch_titan.titan.v4.migration": "monarch_titan.titan.v4.from_v3.migration",
    "monarch_titan.titan.v4.param_groups": "monarch_titan.titan.v4.from_v3.param_groups",
    "monarch_titan.titan.v4.quantization": "monarch_titan.titan.v4.float8.quantization",
    "monarch_titan.titan.v4.settings": "monarch_titan.options.settings",
    "monarch_titan.titan.v4.translation": "monarch_titan.titan.v4.from_v3.translation",
    "monarch_titan.titan.warm_up": "monarch_titan.titan.stepping.warm_up",
    "monarch_titan.training.batch_feed": "monarch_titan.training.batches.batch_feed",
    "monarch_titan.training.code_checks": "monarch_titan.training.user_loop.code_checks",
    "monarch_titan.training.data": "monarch_titan.titan.text_loader",
    "monarch_titan.training.data_position": "monarch_titan.training.batches.data_position",
    "monarch_titan.training.data_shards": "monarch_titan.training.batches.data_shards",
    "monarch_titan.training.finite_data": "monarch_titan.training.batches.finite_data",
    "monarch_titan.training.own_loop": "monarch_titan.training.user_loop.own_loop",
    "monarch_titan.training.parts": "monarch_titan.training.state.parts",
    "monarch_titan.training.randomness": "monarch_titan.training.state.randomness",
    "monarch_titan.training.rank_layout": "monarch_titan.training.checkpoints.rank_layout",
    "monarch_titan.training.recovery": "monarch_titan.training.state.recovery",
    "monarch_titan.training.replica_data": "monarch_titan.training.batches.replica_data",
    "monarch_titan.training.steps": "monarch_titan.training.user_loop.steps",
    "monarch_titan.training.tokenizer": "monarch_titan.titan.byte_tokenizer",
    "monarch_titan.training.validation": "monarch_titan.training.batches.validation",
    "monarch_titan.trial": "monarch_titan.commands.trial",
    "monarch_titan.validate": "monarch_titan.commands.validate",
    "monarch_titan.view.summary": "monarch_titan.monitor.summary",
}
"""Former homes of modules. Queued jobs of an earlier version run two of them with ``python -m``."""

REPORTS = (
    *("Report", "QuorumRequested", "QuorumFormed", "StateServed", "StateAdopted", "OuterStepCommitted"),
    *("CopyKept", "SaveStarted", "MembersDiffer", "ShardOpened", "TrainerFinished"),
)

MOVED_NAMES = {
    "monarch_titan.resume.earlier_starts": {"keep_defaults": "monarch_titan.config.kept_defaults"},
    "monarch_titan.control.events": dict.fromkeys(REPORTS, "monarch_titan.control.reports"),
    "monarch_titan.launch.agents.agent_connection": dict.fromkeys(
        ("Host", "describe_gpus"), "monarch_titan.launch.agents.ready_host"
    ),
    "monarch_titan.control.folder.requests": dict.fromkeys(
        ("Interrupted", "interruptible", "terminable", "uninterrupted"), "monarch_titan.control.signals"
    ),
    "monarch_titan.run": {"train": "monarch_titan.api"},
}
"""Module -> a name that it used to define -> the module that defines it now."""

TITAN_NAMES = {
    "{version}.base_config": "base_config debug_config extend_config",
    "{version}.checkpoint_format": "CheckpointFormat",
    "{version}.compat": "start_logging",
    "{version}.cpu": "adapt_to_device",
    "{version}.titan_options": "facts",
    "{version}.meta_model": "MetaModel",
    "{version}.model_size": "activation_bytes logit_bytes optimizer_bytes saving_bytes",
    "{version}.options": "apply_options extra_keys match_components native_paths renamed_rows",
    "installed": "release",
    "{version}.parallelism": "check_parallelism check_without_accelerator",
    "{version}.rules": "check_converters_here check_float8_comm check_tokenizer check_training notes",
    "{version}.trainer": "canonical_fqn init_optim_state prepare",
}
"""Former attributes of ``monarch_titan.titan``, by the module of that folder that has them."""

STALE_OVERRIDES = "monarch_titan.training.cpu."
"""Prefix of entries of ``override.imports`` in a stored ``config.toml``. Trainers add their successors themselves."""

RENAMED = {
    "float8_comm.dispatch": "float8_comm.expert_dispatch",
    "float8_comm.replicas": "float8_comm.between_replicas",
    "monarch.address": "monarch.controller_address",
    "monarch.check_replicas": "monarch.compare_replicas",
    "monarch.gpu": "monarch.target_gpu",
    "monarch.hosts": "monarch.ssh",
    "monarch.kubernetes.claim": "monarch.kubernetes.pvc",
    "monarch.kubernetes.queue": "monarch.kubernetes.kueue_queue",
    "monarch.lighthouse.join_timeout_ms": "monarch.lighthouse.max_join_wait_ms",
    "monarch.quorum_timeout_seconds": "monarch.max_quorum_wait_seconds",
    "monarch.recovery.hang_seconds": "monarch.recovery.hang_timeout_seconds",
    "monarch.recovery.hang_steps": "monarch.recovery.hang_timeout_factor",
    "monarch.recovery.pause_seconds": "monarch.recovery.stall_timeout_seconds",
    "monarch.share_validation": "monarch.shard_validation",
}
"""Options and sections. Only the last part of a path may change."""

RENAMED_VALUES = {("monarch.scheduler", "hosts"): "ssh"}

FORMER_DEFAULTS = {
    ("monarch.lighthouse.join_timeout_ms", "60000"): None,
    ("monarch.quorum_timeout_seconds", "600"): 86_400,
}
"""Old name and value -> today's default. Stored ``config.toml`` files contain these values, which are too short."""

MOVED_CONFIGS = {
    ("monarch_titan", "llama3_debugmodel"): "llama3",
    ("monarch_titan", "deepseek_v3_debugmodel"): "deepseek_v3",
}
"""``torchtitan.module`` and ``torchtitan.config`` -> the module that has this configuration function."""

RENAMED_COMMANDS = {"host": "join", "render": "manifests"}


class MovedModules(MetaPathFinder, Loader):
    """Imports the modules of ``MOVED``."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname in MOVED:
            return ModuleSpec(fullname, self)
        if any(old.startswith(f"{fullname}.") for old in MOVED):  # a folder that no longer exists
            return ModuleSpec(fullname, None, is_package=True)
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

    def get_code(self, fullname: str) -> CodeType:
        """Return what ``python -m`` runs for an old name."""
        source = f"import runpy; runpy.run_module({MOVED[fullname]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, fullname, "exec")


def moved_names(module: str) -> Callable[[str], Any]:
    """Return a module's ``__getattr__`` for its entries in ``MOVED_NAMES``."""

    def find(name: str) -> Any:
        if (home := MOVED_NAMES[module].get(name)) is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(home), name)

    return find


def new_path(path: str, renamed: dict[str, str] = RENAMED) -> str:
    """Return the current dotted path of an option or a section. The first match in ``renamed`` counts."""
    for old, new in renamed.items():
        if f"{path}.".startswith(f"{old}."):
            return new + path.removeprefix(old)
    return path


def new_value(path: str, value: Any) -> Any:
    """Return the current spelling of an option's value."""
    return RENAMED_VALUES.get((path, value), value) if isinstance(value, str) else value


def meant_value(old_path: str, value: Any) -> Any:
    """Return the value that an option takes if it is set under its old name."""
    return FORMER_DEFAULTS.get((old_path, str(value)), value)


def renamed_keys(section: str, renamed: dict[str, str] = RENAMED) -> dict[str, str]:
    """Return the old and new names of the keys directly in a section."""
    pairs = [(old, new) for old, new in renamed.items() if old.rpartition(".")[0] == section]
    return {old.rpartition(".")[2]: new.rpartition(".")[2] for old, new in pairs}


class OldNames(ABCMeta):
    """Metaclass of a section's dataclass that accepts old names as attributes and as constructor keywords.

    Unlike a decorator, it also covers users' subclasses, including those that redefine a field under its old name.
    """

    SECTION: str
    """Dotted path of the section, set by the dataclass."""
    RENAMED_OPTIONS = RENAMED
    """The table with its old names. A section of TorchTitan's sets another one."""

    def __init__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **keywords: Any) -> None:
        super().__init__(name, bases, namespace, **keywords)
        keys = renamed_keys(cls.SECTION, cls.RENAMED_OPTIONS)
        cls.__annotations__ = {keys.get(key, key): hint for key, hint in inspect.get_annotations(cls).items()}
        for old, new in keys.items():
            if old in namespace and not isinstance(namespace[old], _Alias):
                setattr(cls, new, namespace[old])
            setattr(cls, old, _Alias(f"{cls.SECTION}.{old}", new))
        if not any(isinstance(base, OldNames) for base in bases):
            parent: Any = cls.__mro__[1]
            type.__setattr__(cls, "__setattr__", _with_new_values(parent.__setattr__))

    def __setattr__(cls, name: str, value: Any) -> None:
        # @dataclass assigns the __init__ that it generates.
        super().__setattr__(name, _with_old_keywords(value, cls) if name == "__init__" else value)


class _Alias:
    """An attribute that reads and writes another one."""

    def __init__(self, old_path: str, name: str) -> None:
        self._old_path = old_path
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else getattr(instance, self._name)

    def __set__(self, instance: object, value: Any) -> None:
        setattr(instance, self._name, meant_value(self._old_path, value))


def _with_new_values(assign: Callable[[Any, str, Any], None]) -> Callable[[Any, str, Any], None]:
    def wrapper(self: Any, name: str, value: Any) -> None:
        assign(self, name, new_value(f"{self.SECTION}.{name}", value))

    return wrapper


def _with_old_keywords(init: Callable[..., None], cls: OldNames) -> Callable[..., None]:
    section = cls.SECTION
    keys = renamed_keys(section, cls.RENAMED_OPTIONS)

    @functools.wraps(init)
    def wrapper(self: object, *arguments: Any, **options: Any) -> None:
        for old in keys.keys() & options.keys():
            # The old name wins: dataclasses.replace() also passes the previous value, under the new name.
            options[keys[old]] = meant_value(f"{section}.{old}", options.pop(old))
        init(self, *arguments, **options)

    return wrapper
