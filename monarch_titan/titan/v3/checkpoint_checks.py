"""Options that a checkpoint is written with, so that a later start of the run knows which were changed.

Options that were changed since the checkpoint from which a run continues, as far as that is not all there is to it.

Most are applied without a word. A start of the run names those that are not, and those that do something else than they
seem to; it is refused where the checkpoint has nothing for an option.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed.checkpoint import FileSystemReader, HuggingFaceStorageReader
from torchtitan.components.optimizer import LRSchedulersContainer

from monarch_titan.control.checkpoints import read_options, saved_step, write_options
from monarch_titan.data.local_text import require_documents
from monarch_titan.data.text_files import Corpus
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.titan.v3.meta_model import MetaModel

if TYPE_CHECKING:
    from monarch_titan.control.checkpoints import ResumePoint
    from monarch_titan.training.trainer import MonarchTrainer

SECTIONS = ("torchtitan", "optimizer", "lr_scheduler")

RECORDED = (
    "training.steps",
    "dataloader.dataset",
    "dataloader.dataset_path",
    "dataloader.num_workers",
    "fault_tolerance.semi_sync_method",
    "debug.seed",
    "checkpoint.initial_load_path",
)

DOCUMENTS = "documents"
"""What is written beside the options: how many documents ``local_text`` has found."""


def recorded(config: object) -> dict[str, Any]:
    """The options that are written with a checkpoint, by their full names, as JSON has them.

    Args:
        config: a ``MonarchTrainer.Config``, or the content of its ``config.toml``.
    """
    sections = {name: _plain(_value(config, name)) or {} for name in SECTIONS}
    return sections | {name: _plain(_value(config, name)) for name in RECORDED}


def _value(tree: object, path: str) -> Any:
    for name in path.split("."):
        tree = tree.get(name) if isinstance(tree, Mapping) else getattr(tree, name, None)
    return tree


def _plain(value: Any) -> Any:
    """``value`` in JSON's types, without what ``config.toml`` leaves out; the text "null" is what that has for none."""
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        items = {str(name): _plain(item) for name, item in value.items()}
        return {name: item for name, item in items.items() if item not in (None, {})}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if value is None or value == "null":
        return None
    return value if isinstance(value, str | int | float | bool) else repr(value)


def options_then(run: Path, steps: list[Path]) -> dict[str, Any]:
    """The options that a checkpoint was written with; empty if nothing says so.

    Older checkpoints do not have them. The run's ``config.toml`` does, until this start of the run
    replaces it, so they are written beside the checkpoint.

    Args:
        run: the dump folder.
        steps: the checkpoint's folder of each replica that has one.
    """
    for step in steps:
        if options := read_options(step):
            return options
    try:
        options = recorded(tomllib.loads((run / "config.toml").read_text(encoding="utf-8")))
    except (OSError, ValueError):
        return {}
    for step in steps:
        with contextlib.suppress(OSError):  # where nothing can be written, only later starts would miss them
            write_options(step, options)
    return options


NOT_APPLIED = {
    "debug.seed": "random numbers continue as the checkpoint has them",
    "checkpoint.initial_load_path": "the weights are those of the checkpoint",
}
"""Options that are for the first start of a run, and why a later one does not apply them."""

DATA_PATH = "dataloader.dataset_path"

EXCLUDED = "checkpoint.exclude_from_loading"

FROM_BEGINNING = f"to read the data from its beginning, set {EXCLUDED} = ['dataloader']"

JUMP = 0.05
"""Change of the learning rate that is named, as a share of it."""


def check_changes(then: Mapping[str, Any], config: MonarchTrainer.Config) -> None:
    """Raise ConfigError for an option with which the checkpoint cannot be loaded.

    Args:
        then: the options that the checkpoint was written with, from ``options_then``.
        config: of this start of the run.
    """
    now, left_out = recorded(config), config.checkpoint.exclude_from_loading
    if then and "dataloader" not in left_out:
        for name in ("dataloader.dataset", "dataloader.num_workers"):
            _require_same(name, then.get(name), now[name], FROM_BEGINNING)
        if DOCUMENTS in then and now[DATA_PATH] != then[DATA_PATH]:
            require_documents(then[DOCUMENTS], Corpus(now[DATA_PATH], config.dataloader.encoding))
    if then and "optimizer" not in left_out:
        anew = f"to begin the optimizer's state anew, set {EXCLUDED} = ['optimizer']"
        had = list(_states(then))
        for place, (name, amsgrad) in enumerate(_states(now)):
            path = f"optimizer.param_groups.{place}"
            if had and name not in {name for name, _ in had}:
                _require_same(f"{path}.optimizer_name", had[0][0], name, anew)
            if had and amsgrad and not any(amsgrad for _, amsgrad in had):
                _require_same(f"{path}.optimizer_kwargs.amsgrad", False, True, anew)


def _require_same(option: str, then: Any, now: Any, remedy: str) -> None:
    if None not in (then, now) and then != now:
        before, value = json.dumps(then), json.dumps(now)
        raise ConfigError(f"{option} must be {before}, as when the checkpoint was written, got {value}: {remedy}.")


def _states(options: Mapping[str, Any]) -> Iterator[tuple[str, bool]]:
    """Of each parameter group, the optimizer whose state it has, and whether that is AMSGrad's. AdamW has Adam's."""
    for group in options["optimizer"].get("param_groups", []):
        name = group["optimizer_name"]
        yield "Adam" if name == "AdamW" else name, bool(group["optimizer_kwargs"].get("amsgrad"))


def change_notes(then: Mapping[str, Any], config: MonarchTrainer.Config, found: ResumePoint) -> list[str]:
    """A line for each changed option that is not applied, or does something else than it seems to.

    Args:
        then, config: as for ``check_changes``.
        found: the checkpoint.
    """
    left_out = config.checkpoint.exclude_from_loading
    lines = [f"{part} is not loaded and begins anew; leave it out of {EXCLUDED} at the next start" for part in left_out]
    if not then:
        return lines
    now = recorded(config)
    lines += [
        f"{name} = {json.dumps(now[name])} is not applied: {why}"
        for name, why in NOT_APPLIED.items()
        if name in then and now[name] not in (None, then[name])
    ]
    if found.saved_ranks != config.monarch.ranks_per_replica:
        lines = [line for line in lines if not line.startswith("debug.seed")]  # other ranks begin with numbers of it
    if now[DATA_PATH] != then[DATA_PATH] and "dataloader" not in left_out:
        lines.append(f"{DATA_PATH} was changed: the data is read from the place reached so far; {FROM_BEGINNING}")
    if type(config.lr_scheduler) is LRSchedulersContainer.Config and "lr_scheduler" not in left_out:
        lines += _jump(then, now, found.step)
    return lines


def _jump(then: Mapping[str, Any], now: Mapping[str, Any], step: int) -> list[str]:
    """A line where another end of the schedule changes the learning rate at once."""
    ends = [options["lr_scheduler"].get("total_steps") or options["training.steps"] for options in (then, now)]
    if ends[0] == ends[1] or None in ends:
        return []
    before, planned, after = _factor(then, ends[0], step - 1), _factor(then, ends[0], step), _factor(now, ends[1], step)
    if min(before, planned) * (1 - JUMP) <= after <= max(before, planned) * (1 + JUMP):
        return []
    return [
        f"the learning rate jumps from {before:.2g} to {after:.2g} of its maximum, because its schedule now ends at "
        f"step {ends[1]}, not {ends[0]}. To avoid this, give every start of a run the same lr_scheduler.total_steps"
    ]


def _factor(options: Mapping[str, Any], end: int, step: int) -> float:
    """What a schedule multiplies the learning rate by in the step after ``step``."""
    names = {field.name for field in dataclasses.fields(LRSchedulersContainer.Config)}
    given = {name: value for name, value in options["lr_scheduler"].items() if name in names}
    schedule = LRSchedulersContainer.Config(**given | {"total_steps": end})
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)  # trainers say it when a warm-up is longer than the schedule
    try:
        container = schedule.build(optimizers=[torch.optim.SGD([torch.zeros(1)], lr=1.0)], training_steps=end)
    finally:
        logging.disable(disabled)
    return container.schedulers[0].lr_lambdas[0](step)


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
