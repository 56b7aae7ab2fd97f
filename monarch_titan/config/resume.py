"""Which checkpoint a run goes on from, and what it must not write over.

Whether a model can begin with the weights that it is to begin with, before any process starts.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.distributed.checkpoint import FileSystemReader, HuggingFaceStorageReader

from monarch_titan.control.checkpoints import (
    ResumePoint,
    is_model,
    newest,
    newest_worth_keeping,
    read_options,
    saved_step,
    set_aside,
    step_folder,
)
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.titan.v3.changes import check_changes, notes, options_then, recorded
from monarch_titan.titan.v3.meta_model import MetaModel

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def resume_point(config: MonarchTrainer.Config, folder: Path) -> ResumePoint:
    """What a run that is started now goes on from; nothing that is there is written over.

    Raises ConfigError as ``checkpoint_to_resume``, and where there is nothing to go on from but what is worth keeping.
    """
    most = config.monarch.max_replicas
    found = checkpoint_to_resume(config, folder)
    steps, folders = config.training.steps, checkpoint_folders(config, folder)
    if found.step > steps:
        raise ConfigError(
            f"training.steps must be at least {found.step}, which the run in {folder} has trained, got {steps}: "
            "give more to go on, or another dump_folder to begin anew."
        )
    if not found.step and config.checkpoint.enable and (kept := newest_worth_keeping(folders)):
        why = f": {found.ignored[0]}" if found.ignored else ""
        raise ConfigError(
            f"dump_folder must hold no checkpoints or one to go on from, got {str(folder)!r}, where a run would begin "
            f"anew and write over {kept.relative_to(folder)}{why}. Give another dump_folder, or remove them."
        )
    if found.step:
        found = _with_changes(found, config, folder, most)
        # Models that were saved alone are results; half a checkpoint, or one of some replicas only, is not.
        asked = config.checkpoint.load_step != -1
        found.ignored.extend(set_aside(folders, found.step) if asked else set_aside(folders, found.step, is_model))
    return found


def _with_changes(found: ResumePoint, config: MonarchTrainer.Config, folder: Path, most: int | None) -> ResumePoint:
    """``found`` with what follows from options that were changed since; ``most`` is the user's ``max_replicas``.

    Raises ConfigError for those with which it cannot be loaded.
    """
    folders = checkpoint_folders(config, folder)
    then = options_then(folder, [step_folder(folders[replica], found.step) for replica in found.replicas])
    check_changes(then, config)
    lines = notes(then, config, found)
    if most not in (None, config.monarch.max_replicas):
        why = f"the data stays divided among {config.monarch.max_replicas}, as when the run began"
        lines.append(f"monarch.max_replicas = {most} is not applied: {why}")
    replicas = found.replicas
    if config.fault_tolerance.semi_sync_method == "none" != then.get("fault_tolerance.semi_sync_method", "none"):
        replicas = replicas[:1]  # averaged gradients keep replicas equal only if their optimizers are: the others heal
    return dataclasses.replace(found, notes=lines, replicas=replicas)


def checkpoint_to_resume(config: MonarchTrainer.Config, folder: Path, began: float | None = None) -> ResumePoint:
    """The checkpoint in the dump folder from which the run goes on; of step 0 when there is none.

    ``checkpoint.load_step`` is where a run begins: once it has written checkpoints since it ``began``, in seconds since
    the epoch, it goes on from the newest of these.

    Raises ConfigError when ``checkpoint.load_step`` cannot be loaded, or was written by others than would load it.
    """
    ours, monarch = config.checkpoint, config.monarch
    if not ours.enable:
        return ResumePoint()
    step = None if ours.load_step == -1 else ours.load_step
    folders = checkpoint_folders(config, folder)[: monarch.num_replicas]
    own = ResumePoint() if step is None or began is None else newest(folders, since=began)
    found = own if own.step else newest(folders, step)
    if step is not None and not found.step:
        raise ConfigError(f"checkpoint.load_step must be a step whose checkpoint is whole, got {step}.")
    if found.saved_ranks == monarch.ranks_per_replica and found.saved_replicas > monarch.shards:
        monarch.max_replicas = found.saved_replicas  # the data stays divided as it was, whoever reads it
    same = (found.saved_replicas, found.saved_ranks) == (monarch.shards, monarch.ranks_per_replica)
    if found.step and not same and "dataloader" not in ours.exclude_from_loading:
        raise ConfigError(
            f"the checkpoint of step {found.step} in {folder} was written by {found.saved_replicas} replicas of "
            f"{found.saved_ranks} ranks, whose places in the data others cannot take: give monarch.num_replicas and "
            "monarch.procs_per_host as they were, or read the data from its beginning with "
            "checkpoint.exclude_from_loading = ['dataloader']."
        )
    return found


def checkpoint_folders(config: MonarchTrainer.Config, folder: Path) -> list[Path]:
    """Of all replicas that there can be."""
    return [folder / f"replica_{replica}" / config.checkpoint.folder for replica in range(config.monarch.shards)]


def first_weights(config: MonarchTrainer.Config) -> str | None:
    """The folder from which a run that is started now reads them.

    None where they are random, in a checkpoint of its own, or elsewhere, from where TorchTitan itself fetches them.
    """
    ours = config.checkpoint
    folder = ours.initial_load_path or (config.hf_assets_path if ours.initial_load_in_hf else None)
    if not ours.enable or folder is None or "://" in folder or saved_step(Path(config.dump_folder)):
        return None
    return folder


def check_weights(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError where these cannot be read, or are another model's."""
    if (folder := first_weights(config)) is None:
        return
    ours, spec = config.checkpoint, config.model_spec
    option = "checkpoint.initial_load_path" if ours.initial_load_path else "hf_assets_path"
    try:
        _check_files(option, Path(folder), in_hf=ours.initial_load_in_hf)
        reader = HuggingFaceStorageReader(folder) if ours.initial_load_in_hf else FileSystemReader(folder)
        stored = reader.read_metadata().state_dict_metadata
    except ConfigError:
        raise
    except Exception as error:  # of whatever kind a file that was cut short leads to
        raise ConfigError(f"{option} must be readable, got {folder!r}: {one_line(error)}") from error
    model = f"{spec.name} {spec.flavor}"
    if difference := _difference(config, stored, in_hf=ours.initial_load_in_hf):
        raise ConfigError(f"{option} must hold the weights of {model}, got {folder!r}, where {difference}.")


def check_continued(config: MonarchTrainer.Config, step: Path) -> None:
    """Raise ConfigError where a run is to continue with another model than its checkpoint has."""
    then, now = read_options(step).get("torchtitan"), recorded(config)["torchtitan"]
    if not then or all(then.get(name) == now.get(name) for name in ("module", "config", "flavor")):
        return
    if difference := _difference(config, FileSystemReader(step).read_metadata().state_dict_metadata, in_hf=False):
        rule = f"be that of the checkpoint to continue, {str(step)!r}, where {difference}"
        model = f"{config.model_spec.name} {config.model_spec.flavor}"
        raise ConfigError(f"the model must {rule}, got {model}: give another dump_folder to begin anew.")


def _difference(config: MonarchTrainer.Config, stored: Mapping[str, Any], *, in_hf: bool) -> str:
    """The first parameter of the model that stored weights lack or have in another shape; empty if there is none."""
    spec = config.model_spec
    if not hasattr(spec.model, "layers"):
        return ""  # not a language model: TorchTitan builds it otherwise
    wanted = MetaModel(config).whole.state_dict()
    if in_hf:
        wanted = spec.state_dict_adapter(spec.model, config.hf_assets_path).to_hf(wanted)
    for name, tensor in wanted.items():
        if (shape := getattr(stored.get(name), "size", None)) != tensor.shape:
            there = "is missing" if shape is None else f"is {list(shape)} and not {list(tensor.shape)}"
            return f"{name} {there}"
    return ""


def _check_files(option: str, folder: Path, *, in_hf: bool) -> None:
    """Raise ConfigError where a folder lacks what it should have, with what it has instead."""
    files, got = {file.name for file in folder.glob("*.safetensors")}, f"got {str(folder)!r}"
    if in_hf:
        if not files:
            raise ConfigError(f"{option} must be a folder with safetensors, {got}.")
        index = folder / "model.safetensors.index.json"
        listed = json.loads(index.read_text(encoding="utf-8"))["weight_map"].values() if index.is_file() else ()
        if missing := sorted({*listed} - files):
            raise ConfigError(f"{option} must have all files of its index, {got} without {missing[0]}.")
    elif not (folder / ".metadata").is_file():
        has = ", which has safetensors: set checkpoint.initial_load_in_hf to read them" if files else ""
        if steps := sorted(folder.glob("step-*")):
            has = f", which has {steps[-1].name}"
        raise ConfigError(f"{option} must be the folder of a checkpoint's step, {got}{has}.")
