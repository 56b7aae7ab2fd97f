"""Check the weights that a run loads against its model, in both directions, before any process starts."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import is_stock
from monarch_titan.options.given import is_within, lookup
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.checks.routing_checks import check_routing
from monarch_titan.titan.contract import TrainerConfig, blocks_of
from monarch_titan.titan.hf.hub import INDEX
from monarch_titan.titan.hf.hugging_face import read_json
from monarch_titan.titan.hf.safetensors_folder import DOWN, SINGLE, StoredTensor, indexed_names, stored_tensors
from monarch_titan.titan.installed import model_to_train
from monarch_titan.titan.model.trained_model import adapter_scales, own_parts
from monarch_titan.titan.model_record import RECORD, changed_fields, model_record
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, has_installed_layout, written_by
from monarch_titan.titan.saving.stored_weights import have_equal_values, optimized_weights, trained_weights
from monarch_titan.titan.user_code.inspection import InspectionFailed, has_own_setup, inspecting

FLOATS = ("F16", "BF16", "F32", "F64")

SCALES = ("_scale_inv", "_scales")
"""Endings of the names of the scales of quantized weights."""

HEAD = "lm_head.weight"
EMBEDDING = "model.embed_tokens.weight"

ONLY_A_PART = "to load only some of the weights, save those apart (docs/examples/cut_layers.py)"


def first_weights(config: TrainerConfig, previous: ResumePoint = NEW_RUN) -> str | None:
    """Return the local folder from which a run started now would load its initial weights.

    Returns None if the weights are random, come from the run's checkpoint, or are at a URL that TorchTitan fetches.
    """
    folder = installed.titan_options(config).initial_weights
    if folder is None or "://" in folder or previous.step:
        return None
    return folder


def check_weights(config: TrainerConfig, previous: ResumePoint = NEW_RUN) -> None:
    """Raise ConfigError if the initial weights cannot be read or belong to a different model."""
    if (folder := first_weights(config, previous)) is None:
        return
    view = installed.checkpoint_format(config)
    loading = installed.titan_options(config).checkpoint_options
    in_hf = loading.initial_load_in_hf
    option = "checkpoint.initial_load_path" if loading.initial_load_path else "hf_assets_path"
    if config.torchtitan.model and folder == config.hf_assets_path:
        option = "torchtitan.model"
    try:
        _check_files(option, Path(folder), in_hf=in_hf)
        (view.published_reader(folder) if in_hf else CheckpointReader(folder)).read_metadata()
    except ConfigError:
        raise
    except Exception as error:  # a truncated file can raise any type of error
        raise ConfigError.must(option, "be readable", repr(folder), cause=one_line(error)) from error
    check_routing(config, Path(folder))
    model = installed.titan_options(config).model_name
    if difference := _difference(config, folder, in_hf=in_hf):
        if ".lora_a." in difference and difference.endswith("is missing"):
            difference += ": export the checkpoint, and load the export with checkpoint.initial_load_in_hf"
        raise ConfigError.must(option, f"hold the weights of {model}", f"{folder!r}, where {difference}")
    if (before := lookup(read_options(Path(folder)), RECORD)) and before["adapters"]:
        then, now = (sorted({*each.values()}) for each in (before["adapters"], adapter_scales(model_to_train(config))))
        if now and then != now:
            rule = f"give the scale with which the adapters of {folder!r} were trained, alpha / rank = {then[0]:g}"
            raise ConfigError.must("torchtitan.lora.alpha", rule, f"{now[0]:g}")


def check_resumed(config: TrainerConfig, step: Path) -> None:
    """Raise ConfigError if the checkpoint to resume from holds a different model, or needs a newer torch."""
    CheckpointReader(step).read_metadata()
    options = read_options(step)
    now = recorded(config)
    previous = options.get("torchtitan")
    current = now["torchtitan"]
    names = ("module", "config", "flavor", "model", "revision")
    same = not previous or all(previous.get(name, "") == current.get(name, "") for name in names)
    check_routing(config, step)
    _require_same_changes(config, options, step)
    ranks = [each.get("lora", {}).get("rank", 0) for each in (previous or {}, current)]
    same = same and ranks[0] == ranks[1]
    is_moved = written_by(options) != written_by(now)
    if is_moved:
        _require_same_constants(config, options, step)
    # The ranks of this job have saved the step, so it lacks none of their weights unless the model was replaced.
    if difference := _difference(config, str(step), in_hf=False, is_resumed=True, may_lack=is_moved or not same):
        rule = f"be that of the checkpoint to resume, {str(step)!r}, where {difference}"
        remedy = "use another dump_folder to start a new run"
        if same and is_moved:
            remedy = f"this model cannot be migrated, so finish the run on TorchTitan 0.{written_by(options)}"
        elif same:
            remedy = f"resume with the program that began the run, or {remedy}"
        raise ConfigError(f"the model must {rule}, got {installed.titan_options(config).model_name}: {remedy}.")


def _require_same_constants(config: TrainerConfig, options: Mapping[str, Any], step: Path) -> None:
    """Raise ConfigError if another release of TorchTitan gives the model of a run another constant, such as RoPE's."""
    before = options.get(RECORD)
    is_set = any(is_within(option, "model") for option in config.torchtitan.origins.sources)
    if not before or is_set or not installed.titan_options(config).is_language_model:
        return
    if changes := changed_fields(before["config"], model_record(model_to_train(config))[RECORD]["config"]):
        name, old, new = changes[0]
        raise ConfigError(
            f"the model's {name} must be {old}, as when TorchTitan 0.{written_by(options)} saved {str(step)!r}, got "
            f"{new}: set it in your configuration function, or finish the run on that release. To change it on "
            "purpose, do so after the next checkpoint."
        )


def check_plain(config: TrainerConfig, step: Path) -> None:
    """Raise ConfigError if a step that TorchTitan has saved holds a different model."""
    check_routing(config, step)
    if difference := _difference(config, str(step), in_hf=False):
        rule = f"be that of the checkpoint to resume, {str(step)!r}, where {difference}"
        remedy = "use another dump_folder to start a new run"
        raise ConfigError(f"the model must {rule}, got {installed.titan_options(config).model_name}: {remedy}.")


def _require_same_changes(config: TrainerConfig, options: Mapping[str, Any], step: Path) -> None:
    """Raise ConfigError for two mismatches that loading the checkpoint would not notice.

    Either the checkpoint holds a model that was changed in Python while the run now builds the stock model, or its LoRA
    adapters are on other layers.
    """
    before = options.get(RECORD)
    if not before or not installed.titan_options(config).is_language_model:
        return
    if not (before["change"] or before["adapters"] or config.torchtitan.lora.rank):
        return
    # As in the trainer, the model is complete only after the overrides.
    try:
        now = model_record(installed.titan_options(installed.meta_model(config).config).model)[RECORD]
    except InspectionFailed:  # so it is not the stock model
        return
    rule = f"be that of the checkpoint to resume, {str(step)!r}"
    remedy = "resume with the program or the options that began the run, or use another dump_folder"
    if before["change"] and not now["change"] and has_installed_layout(options):
        raise ConfigError(f"the model must {rule}, where {before['change']}, got the stock model: {remedy}.")
    if before["adapters"].keys() != now["adapters"].keys():
        found = f"{len(now['adapters'])} on other layers" if now["adapters"] else "none"
        counts = f"which has {len(before['adapters'])} LoRA adapters, got {found}"
        raise ConfigError(f"the model must {rule}, {counts}: {remedy}.", related=["torchtitan.lora"])


def model_notes(config: TrainerConfig, step: Path) -> list[str]:
    """Return a note for each change to the model that makes a checkpoint's weights give different outputs."""
    if (before := read_options(step).get(RECORD)) is None or not installed.titan_options(config).is_language_model:
        return []
    now = model_record(model_to_train(config))[RECORD]
    changes = changed_fields(before["config"], now["config"])
    scales = [sorted({*record["adapters"].values()}) for record in (before, now)]
    if scales[0] != scales[1]:
        changes.append(("LoRA's alpha / rank", scales[0], scales[1]))
    return [f"the model's {name} was {old} and is now {new}, so the loss may jump" for name, old, new in changes]


def _difference(
    config: TrainerConfig, folder: str, *, in_hf: bool, is_resumed: bool = False, may_lack: bool = True
) -> str:
    """Describe the first weight that ``folder`` lacks, or that loading it would lose; empty if there is none.

    Args:
        is_resumed: the folder is a step of this run, whose large files may still be in its bucket.
        may_lack: also look for missing weights and other shapes.
    """
    if not blocks_of(installed.titan_options(config).model):
        return ""  # such a model may get other modules while it is sharded
    try:
        with inspecting():
            return next(_differences(config, folder, in_hf=in_hf, is_resumed=is_resumed, may_lack=may_lack), "")
    except InspectionFailed:  # loading reports what is missing
        return ""


def _differences(config: TrainerConfig, folder: str, *, in_hf: bool, is_resumed: bool, may_lack: bool) -> Iterator[str]:
    view = installed.checkpoint_format(config)
    model = installed.meta_model(config).whole
    expected = view.published(model.state_dict()) if in_hf else model.state_dict()
    reader = view.published_reader(folder) if in_hf else installed.checkpoint_reader(folder, [model])
    stored = reader.read_metadata().state_dict_metadata
    for name, tensor in expected.items() if may_lack else ():
        if (shape := getattr(stored.get(name), "size", None)) != tensor.shape:
            problem = "is missing" if shape is None else f"is {list(shape)} and not {list(tensor.shape)}"
            yield f"{name} {problem}"
    if not in_hf:
        yield from _dropped(config, trained_weights(reader.read_metadata()), expected, is_resumed=is_resumed)
        yield from _merged(model, reader, Path(folder), is_resumed=is_resumed)
    elif is_stock(type(view.adapter())):  # a project's adapter may leave tensors out on purpose
        yield from _misread(
            Path(folder),
            expected,
            quantized=installed.titan_options(config).checkpoint_options.initial_load_in_hf_quantized,
        )


def _dropped(
    config: TrainerConfig, trained: list[str], expected: Mapping[str, Any], *, is_resumed: bool
) -> Iterator[str]:
    """Describe the trained weights for which the model has no place. torch would ignore them."""
    unused = [name for name in trained if name not in expected]
    if adapter := next((name for name in unused if name.endswith(DOWN)), None):
        ways = (
            "to train them further, set the same torchtitan.lora; to merge them, export that checkpoint and load the "
            "export with checkpoint.initial_load_in_hf; to leave them out, load the weights that "
            "their run began with"
        )
        yield f"the LoRA adapters, such as {adapter}, would not be loaded" + ("" if is_resumed else f": {ways}")
    if unused and not may_change_model(config):  # otherwise the ranks ask ``left_out``
        yield f"{unused[0]} would not be loaded" + ("" if is_resumed else f": {ONLY_A_PART}")


def may_change_model(config: TrainerConfig) -> bool:
    """Return whether a user's code may give the ranks another model than the one that the controller can build."""
    return bool(has_own_setup(config) or own_parts(installed.titan_options(config).model)[0])


def left_out(config: TrainerConfig, folder: str, model_parts: Sequence[torch.nn.Module]) -> list[str]:
    """Return a folder's trained weights that are neither in a rank's model nor in the configured one.

    Those of the configured model are in another pipeline stage, or the user's code has removed them on purpose.
    """
    own = {name for part in model_parts for name in part.state_dict()}
    metadata = installed.checkpoint_reader(folder, model_parts).read_metadata()
    if unused := [name for name in trained_weights(metadata) if name not in own]:
        with torch.device("meta"), torch.random.fork_rng([]):
            own = set(model_to_train(config).build().state_dict())
    return [name for name in unused if name not in own]


def _merged(model: torch.nn.Module, reader: CheckpointReader, folder: Path, *, is_resumed: bool) -> Iterator[str]:
    """Describe the stored weights that differ although the model ties them, so that one would replace the other."""
    names_of: dict[int, list[str]] = defaultdict(list)
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names_of[id(parameter)].append(name)
    metadata = reader.read_metadata()
    was_tied = lookup(read_options(folder), f"{RECORD}.config.tie_word_embeddings")
    for names in names_of.values():
        if len(names) == 1 or not metadata.state_dict_metadata.keys() >= set(names):
            continue
        if is_resumed:
            differ = was_tied is False or optimized_weights(metadata) >= set(names)
        else:
            differ = not (was_tied or have_equal_values(reader, names))
        if differ:
            ways = "" if is_resumed else f": build the model without enable_weight_tying, or {ONLY_A_PART}"
            yield f"{' and '.join(names)} differ, but this model ties them{ways}"


def _misread(folder: Path, expected: Mapping[str, Any], *, quantized: bool) -> Iterator[str]:
    """Describe the stored tensors that loading would drop, take from the wrong file, or take for plain numbers."""
    stored: dict[str, StoredTensor] = {}
    prediction_layers = _prediction_layers(folder)
    for tensor in stored_tensors(folder):
        if (first := stored.setdefault(tensor.name, tensor)) is not tensor and not tensor.sharded:
            yield f"{tensor.name} is in both {first.path.name} and {tensor.path.name}"
    for name, tensor in stored.items():
        if name not in expected:
            if not _is_harmless(tensor, stored, prediction_layers, quantized=quantized):
                tied = (
                    ", and it differs from the embedding although tie_word_embeddings is true" if name == HEAD else ""
                )
                yield f"{tensor.path.name} also has {name}, which this model would not load{tied}"
        elif tensor.dtype not in FLOATS and expected[name].is_floating_point():
            scaled = any(name.removesuffix("_blocks") + ending in stored for ending in SCALES)
            if not (quantized and scaled):
                yield f"{name} is {tensor.dtype} and not one of {', '.join(FLOATS)}"


def _is_harmless(
    tensor: StoredTensor, stored: Mapping[str, StoredTensor], prediction_layers: range, *, quantized: bool
) -> bool:
    """Return whether the model can do without a stored tensor.

    That holds for RoPE's frequencies, a quantization scale, an output layer that equals the embedding, and the tensors
    of the ``prediction_layers``.
    """
    if tensor.name.endswith("rotary_emb.inv_freq") or (quantized and tensor.name.endswith(SCALES)):
        return True
    if tensor.name == HEAD and (embedding := stored.get(EMBEDDING)) is not None:
        alike = (tensor.dtype, tensor.size) == (embedding.dtype, embedding.size)
        return alike and all(one == other for one, other in zip(tensor.parts(), embedding.parts(), strict=True))
    layer = re.match(r"model\.layers\.(\d+)\.", tensor.name)
    return layer is not None and int(layer[1]) in prediction_layers


def _prediction_layers(folder: Path) -> range:
    """Return DeepSeek's multi-token prediction layers. ``transformers`` does not load them either."""
    settings = read_json(folder / "config.json")
    first = settings.get("num_hidden_layers") or 0
    return range(first, first + (settings.get("num_nextn_predict_layers") or 0))


def _check_files(option: str, folder: Path, *, in_hf: bool) -> None:
    """Raise ConfigError if the folder lacks the expected files, with a hint based on its content."""
    files = {file.name for file in folder.glob("*.safetensors")}
    got = repr(str(folder))
    if in_hf:
        if not files:
            raise ConfigError.must(option, "be a folder with safetensors", got)
        listed = indexed_names(folder)
        if (folder / "adapter_config.json").is_file():
            raise ConfigError.must(option, "hold no PEFT adapter", f"{got}: merge it with merge_and_unload, or move it")
        if not (listed or SINGLE in files) and (other := next(folder.glob("pytorch_model*.bin"), None)):
            raise ConfigError.must(option, "have its weights in safetensors", f"{got} with {other.name}: convert it")
        named = read_json(folder / "config.json").get("transformers_weights")
        if listed and not named and SINGLE in files - {*listed}:
            raise ConfigError.must(option, "hold one model", f"{got} with both {SINGLE} and {INDEX}: remove one")
        if missing := sorted({*listed} - files):
            raise ConfigError.must(option, "have all files of its index", f"{got} without {missing[0]}")
    elif not (folder / ".metadata").is_file():
        hint = ", which has safetensors: set checkpoint.initial_load_in_hf to read them" if files else ""
        if steps := sorted(folder.glob("step-*")):
            hint = f", which has {steps[-1].name}"
        raise ConfigError.must(option, "be the folder of a checkpoint's step", f"{got}{hint}")
