"""Export a model from a checkpoint to a folder that ``from_pretrained`` can load.

This code serves both the end of a run and ``monarch-titan export``. It reads checkpoints of any number of ranks, one
tensor at a time, or one layer at a time if TorchTitan's adapter joins tensors. The weights are written to safetensors
files of about 2 GB, as soon as they are converted. LoRA adapters are added to their weights.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from traceback import StackSummary
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torchtitan.config import TORCH_DTYPE_MAP

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.assets import TOKENIZER, saved_assets
from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.step_files import PARTIAL, read_options
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import is_stock
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import sync_paths
from monarch_titan.titan import installed
from monarch_titan.titan.compat import transformers_unpatched
from monarch_titan.titan.contract import blocks_of
from monarch_titan.titan.hf.backend import REPLACED_EXPERTS, is_backend
from monarch_titan.titan.hf.hub import INDEX
from monarch_titan.titan.hf.hugging_face import complete, for_transformers, write_json
from monarch_titan.titan.hf.safetensors_folder import DOWN, UP
from monarch_titan.titan.hf.safetensors_writer import write_safetensors
from monarch_titan.titan.hf.transformers_config import try_describe
from monarch_titan.titan.model.precision import ExportPrecision
from monarch_titan.titan.model.routing import record_routing, routing_matters
from monarch_titan.titan.model.trained_model import built_adapters, merge_adapters, own_parts
from monarch_titan.titan.model_record import RECORD, changed_fields, model_record
from monarch_titan.titan.saving.averages import AverageReader
from monarch_titan.titan.saving.checkpoint_reader import (
    CheckpointReader,
    has_installed_layout,
    load_alone,
    require_exportable_release,
    written_by,
)
from monarch_titan.titan.saving.stored_weights import optimized_weights
from monarch_titan.titan.text.local_text import SPECIAL_INPUTS
from monarch_titan.titan.text.tokenizer import tokenizer_config
from monarch_titan.titan.user_code.inspection import InspectionFailed, inspecting

logger = logging.getLogger(__name__)

FILE_BYTES = 2 * 10**9

NO_EXPORT = "this model cannot be exported for transformers"

INSTEAD = "monarch-titan export --weights-only writes all weights as safetensors, for a model class of your own."


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointExport:
    """The export of one model from a checkpoint.

    Files are staged in a subfolder, so an incomplete export is never mistaken for a complete one. All methods raise
    OSError if the disk is full or a file cannot be read.
    """

    checkpoint: Path
    """The folder of the checkpoint's step."""
    folder: Path
    """The output folder. An earlier export in it is replaced."""
    model: Any
    """TorchTitan's model configuration."""
    adapter: Any
    """TorchTitan's state dict adapter, which converts weights to the names and shapes of ``transformers``."""
    tokenizer: Any
    assets: str
    """The checkpoint's copy of the files in ``hf_assets_path``, or that folder itself if the checkpoint has none."""
    dtype: str
    """A valid value of ``checkpoint.export_dtype``."""
    record: Mapping[str, Any] = field(default_factory=lambda: {"adapters": {}, "change": "", "config": None})
    """The ``model_record`` of the trained model."""
    special_inputs: list[int] | None = None
    """The special tokens in the training data. None if unknown, as for a run that began with pretrained weights."""
    weights_only: bool = False
    """Write all weights, and no ``config.json``. Weights that ``transformers`` lacks keep TorchTitan's names."""
    average: str = ""
    """The moving average that is exported in place of the weights, as ``AverageReader`` takes it."""

    @classmethod
    def of(
        cls,
        config: Any,
        checkpoint: Path,
        folder: Path,
        *,
        tokenizer: Any = None,
        dtype: str = "",
        record: Mapping[str, Any] | None = None,
    ) -> CheckpointExport:
        """Describe the export of a checkpoint.

        Args:
            config: the configuration of a built trainer or of a ``MetaModel``, in which the model is complete.
            tokenizer, dtype: default to the configured ones.
            record: the checkpoint's ``model_record``, read from the checkpoint by default. An empty one means that
                ``config`` describes the trained model.
        """
        view = installed.checkpoint_format(config)
        assets = config.hf_assets_path
        options = read_options(checkpoint)
        record = options.get(RECORD) if record is None else record
        model = view.model
        stored_record = record or {}
        record = record or model_record(view.model)[RECORD]
        if _is_tied(model) and ("lm_head" in record["adapters"] or _has_own_head(checkpoint, stored_record)):
            model = copy.copy(model)
            model.enable_weight_tying = False
        if is_backend(model):  # as in its config.json; the adapter would drop the head
            model = copy.copy(model)
            model.tie_word_embeddings = False
        return cls(
            checkpoint=checkpoint,
            folder=folder,
            model=model,
            record=record,
            special_inputs=options.get(SPECIAL_INPUTS),
            adapter=view.adapter(model),
            tokenizer=tokenizer_config(config).build(tokenizer_path=assets) if tokenizer is None else tokenizer,
            assets=str(saved_assets(checkpoint, TOKENIZER) or assets),
            dtype=dtype or installed.titan_options(config).checkpoint_options.export_dtype,
        )

    @classmethod
    def at_end(cls, config: Any, checkpoint: Path, folder: Path, tokenizer: Any) -> CheckpointExport:
        """Describe the export of ``last_save_in_hf``. A project's model always gets its weights, as in TorchTitan."""
        export = cls.of(config, checkpoint, folder, tokenizer=tokenizer, record={})
        return replace(export, weights_only=_is_own(config, export) and bool(export.obstacle()))

    @property
    def partial(self) -> Path:
        """The staging folder."""
        return self.folder / PARTIAL

    def obstacle(self, *, saved: bool = True) -> str:
        """Return the reason why ``transformers`` would not run the trained model, or an empty string.

        With ``weights_only``, return the reason why the checkpoint's weights cannot be converted.

        Args:
            saved: whether the checkpoint exists. Otherwise only the model is looked at.
        """
        try:
            with inspecting("converting its weights failed"):
                if not self.weights_only:
                    return self._difference(saved=saved)
                stored = _weights(self._reader().read_metadata())
                _divide(stored, self._converter(stored))
        except InspectionFailed as failure:
            if isinstance(failure.__cause__, OSError):  # other ranks would get another answer
                raise failure.__cause__ from None
            return str(failure)
        return ""

    def _difference(self, *, saved: bool) -> str:
        if self.record["change"]:
            return self.record["change"]
        if is_backend(self.model) and self.model.is_moe:
            return REPLACED_EXPERTS
        if saved and self.record["adapters"] and not has_installed_layout(options := read_options(self.checkpoint)):
            return f"only TorchTitan 0.{written_by(options)} can merge its LoRA adapters"
        if changed := changed_fields(self.record["config"], try_describe(self.model)):
            key, trained, derived = changed[0]
            return f"it was trained with {key} = {trained}, and its config.toml gives {derived}"
        if not blocks_of(self.model):
            return ""
        tensors = _empty(_weights(self._reader().read_metadata()), "meta") if saved else self._on_meta().state_dict()
        scales = built_adapters(self.record["adapters"])
        if unknown := [name for name in tensors if name.endswith(DOWN) and name[: -len(DOWN)] not in scales]:
            return f"the scale of the LoRA adapter {unknown[0]} is in neither the checkpoint nor its config.toml"
        dropped = next(self._dropped(_distinct_layers(tensors) if self.record["config"] else tensors), None)
        return f"transformers has no place for the trained tensor {dropped}" if dropped else ""

    def _dropped(self, tensors: dict[str, torch.Tensor]) -> Iterator[str]:
        """Yield the tensors that the conversion leaves out. A tied head is there as the embedding."""
        tied = {"lm_head.weight"} if _is_tied(self.model) else set()
        weights = {name: tensor for name, tensor in tensors.items() if not name.endswith((DOWN, UP))}
        for unit in _units(weights, self._renamed):
            names = self._renamed(unit).keys()
            for name in unit.keys() - tied:
                with contextlib.suppress(LookupError):  # the adapter needs it
                    rest = {other: tensor for other, tensor in unit.items() if other != name}
                    if not names or (rest and self._renamed(rest).keys() == names):
                        yield name

    def _on_meta(self) -> torch.nn.Module:
        with torch.device("meta"), transformers_unpatched():
            return self.model.build()

    def begin(self) -> None:
        """Create an empty staging folder. Raises ConfigError for an average without values."""
        if self.average:
            AverageReader(self.checkpoint, self.average).require_updated()
        shutil.rmtree(self.partial, ignore_errors=True)
        self.partial.mkdir(parents=True)

    def write(self, rank: int = 0, ranks: int = 1, progress: Callable[[list[int]], Iterable[int]] = iter) -> None:
        """Write this rank's share of the weight files.

        Args:
            progress: wraps the list of file numbers, for example in a progress bar.
        """
        shared_files.wait_for(self.partial)  # rank 0 has made it
        reader = self._reader()
        stored = _weights(reader.read_metadata())
        convert = self._converter(stored)
        files = _divide(stored, convert)
        names = [f"model-{number:05}-of-{len(files):05}.safetensors" for number in range(1, len(files) + 1)]
        for number in progress(list(range(rank, len(files), ranks))):
            planned = {name: tensor for unit in files[number] for name, tensor in unit.converted.items()}
            units = (convert(_read(reader, {name: stored[name] for name in unit.stored})) for unit in files[number])
            write_safetensors(self.partial / names[number], planned, (item for unit in units for item in unit.items()))
        if rank == 0:
            write_json(self.partial / INDEX, _index(dict(zip(names, files, strict=True))))

    def finish(self) -> bool:
        """Add the model's configuration and tokenizer, and move all files to the output folder.

        Returns False if no ``config.json`` was written because ``transformers`` has no such model.
        """
        has_config = complete(self.partial, self.model, self.tokenizer, self.assets, self.dtype, self.special_inputs)
        if self.weights_only:
            (self.partial / "config.json").unlink(missing_ok=True)
            record_routing(self.checkpoint, self.partial)
        sync_paths(*self.partial.rglob("*"), self.partial)  # or a power loss could leave the names without contents
        for old_file in self.folder.glob("*.safetensors*"):
            old_file.unlink()
        for path in list(self.partial.iterdir()):
            if path.is_dir():  # chat templates
                shutil.rmtree(self.folder / path.name, ignore_errors=True)
            path.replace(self.folder / path.name)
        self.partial.rmdir()
        sync_paths(self.folder, *self.folder.absolute().parents[:2])  # model/step-N may be new
        return has_config and not self.weights_only

    def on_all_ranks(self) -> None:
        """Export with all ranks of a replica. An I/O error on any rank raises CheckpointException on all."""
        rank = dist.get_rank()
        ranks = dist.get_world_size()
        _run_collectively(self.begin if rank == 0 else None)
        _run_collectively(functools.partial(self.write, rank, ranks))
        _run_collectively(self.finish if rank == 0 else None)

    def require_readable(self) -> None:
        """Raise ConfigError if the checkpoint needs a newer TorchTitan or torch. This reads only its small files."""
        self._reader().read_metadata()

    def _reader(self) -> CheckpointReader:
        """Return a reader of the checkpoint, which an older TorchTitan may have written."""
        if has_installed_layout(options := read_options(self.checkpoint)):
            return _plain_reader(self.checkpoint, self.average, is_tied=_is_tied(self.model))
        require_exportable_release(self.checkpoint)
        if self.average:
            raise ConfigError(f"--ema needs TorchTitan 0.{written_by(options)}, which has saved {self.checkpoint}.")
        return installed.checkpoint_reader(self.checkpoint, [self._on_meta()])

    def _renamed(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Convert tensors. Some adapters skip a name that they do not know, and others raise: here all skip it."""
        try:
            return for_transformers(self.adapter).to_hf(tensors)
        except KeyError as error:
            known = {
                name: each
                for name, each in tensors.items()
                if error.args[0] not in (name, re.sub(r"\d+", "{}", name, count=1))
            }
            if len(known) == len(tensors):
                raise
            return self._renamed(known)

    def _precision(self) -> ExportPrecision:
        dtype = TORCH_DTYPE_MAP[self.dtype]
        try:
            with inspecting("buffers other than routing biases may be rounded, because building the model failed"):
                return ExportPrecision(dtype, [] if dtype == torch.float32 else [self._on_meta()])
        except InspectionFailed as failure:  # a project's model still gets its weights
            logger.warning("%s", failure)
            return ExportPrecision(dtype, [])

    def _converter(self, stored: Mapping[str, TensorStorageMetadata]) -> Convert:
        """Return the function that turns some of a checkpoint's tensors into those of the export."""
        precision = self._precision()
        scales = built_adapters(self.record["adapters"])
        model = self._on_meta() if scales else None
        unmerged = {name for name in stored if name.endswith((DOWN, UP)) and not scales}
        kept = {*self._dropped(_empty(stored, "meta")), *unmerged} if self.weights_only else set()

        def convert(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
            merged = tensors if model is None else merge_adapters(tensors, scales, model)
            cast = {name: precision.cast(name, tensor) for name, tensor in merged.items()}
            result = self._renamed({name: tensor for name, tensor in cast.items() if name not in kept})
            result |= {name: tensor for name, tensor in cast.items() if name in kept}
            return {name: tensor.contiguous() for name, tensor in result.items()}

        return convert


def _is_tied(model: Any) -> bool:
    return getattr(model, "enable_weight_tying", False)


def _has_own_head(checkpoint: Path, record: Mapping[str, Any]) -> bool:
    """Return whether a step's output layer is not its embedding, as after a program has untied the two."""
    if described := record.get("config"):
        return described.get("tie_word_embeddings") is False
    if not (checkpoint / ".metadata").is_file():  # a check before the start has no step yet
        return False
    return optimized_weights(CheckpointReader(checkpoint).read_metadata()) >= {
        "lm_head.weight",
        "tok_embeddings.weight",
    }


def _is_own(config: Any, export: CheckpointExport) -> bool:
    """Return whether the model or its state dict adapter has a user's code.

    Always False with ``torchtitan.model``, because a published model must be exported as that model.
    """
    own_modules, _ = own_parts(export.model)
    return not config.torchtitan.model and (bool(own_modules) or not is_stock(type(export.adapter)))


def _distinct_layers(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Leave out the layers that add no new kind of tensor. Even without values, converting all would take seconds."""
    first = {re.sub(r"^layers\.\d+", "", name): name.split(".")[:2] for name in reversed(tensors)}
    return {name: tensor for name, tensor in tensors.items() if name.split(".")[:2] in first.values()}


def _run_collectively(work: Callable[[], object] | None) -> None:
    """Run ``work`` and wait for all ranks. An OSError on any rank raises CheckpointException on all."""
    failure = None
    try:
        if work is not None:
            work()
    except OSError as error:
        failure = error
    failures: list[OSError | None] = [None] * dist.get_world_size()
    dist.all_gather_object(failures, failure)
    by_rank: dict[int, tuple[BaseException, StackSummary]] = {
        rank: (error, StackSummary()) for rank, error in enumerate(failures) if error is not None
    }
    if by_rank:
        raise CheckpointException("export", by_rank)


def _weights(checkpoint: Metadata) -> dict[str, TensorStorageMetadata]:
    """Return the metadata of the model's weights. TorchTitan saves them at the top level and nests all other state."""
    assert checkpoint.planner_data is not None
    return {
        name: stored
        for name, stored in checkpoint.state_dict_metadata.items()
        if len(checkpoint.planner_data[name]) == 1 and isinstance(stored, TensorStorageMetadata)
    }


def _plain_reader(checkpoint: Path, average: str, *, is_tied: bool = False) -> CheckpointReader:
    return AverageReader(checkpoint, average, is_tied=is_tied) if average else CheckpointReader(checkpoint)


def weight_files(checkpoint: Path, average: str = "") -> set[str]:
    """Return the names of the large files that an export reads. Raises ConfigError if this torch is too old."""
    metadata = _plain_reader(checkpoint, average).read_metadata()
    weights = _weights(metadata)
    return {place.relative_path for index, place in metadata.storage_data.items() if index.fqn in weights}


def _empty(stored: Mapping[str, TensorStorageMetadata], device: str) -> dict[str, torch.Tensor]:
    return {
        name: torch.empty(tensor.size, dtype=tensor.properties.dtype, device=device) for name, tensor in stored.items()
    }


def _read(reader: CheckpointReader, stored: Mapping[str, TensorStorageMetadata]) -> dict[str, torch.Tensor]:
    tensors = _empty(stored, "cpu")

    def load(_: Path) -> None:
        try:
            load_alone(tensors, reader)
        except CheckpointException as failure:
            if isinstance(cause := upstream.root_cause(failure), OSError):
                raise cause from None
            raise

    try:
        shared_files.require(Path(reader.path), load)
    except CheckpointException as failure:
        raise OSError(one_line(upstream.root_cause(failure))) from failure
    return tensors


# Dividing the weights among files, on the meta device ----------------------------------------------------------------

Convert = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]


@dataclass(frozen=True, kw_only=True, slots=True)
class _Unit:
    """Weights that are converted together."""

    stored: list[str]
    converted: dict[str, torch.Tensor]
    """The weights without their values, by their names in ``transformers``."""


def _divide(stored: Mapping[str, TensorStorageMetadata], convert: Convert) -> list[list[_Unit]]:
    """Return the units of each file. The result is the same on all ranks."""
    files: list[list[_Unit]] = [[]]
    free_bytes = FILE_BYTES
    for tensors in _units(_empty(stored, "meta"), convert):
        unit = _Unit(stored=list(tensors), converted=convert(tensors))
        if not unit.converted:
            continue  # transformers does not use these weights
        free_bytes -= (size := sum(tensor.nbytes for tensor in unit.converted.values()))
        if free_bytes < 0 and files[-1]:
            files.append([])
            free_bytes = FILE_BYTES - size
        files[-1].append(unit)
    return files


def _index(files: Mapping[str, list[_Unit]]) -> dict[str, Any]:
    """Return the safetensors index, which maps each weight to its file."""
    sizes = {name: each.nbytes for units in files.values() for unit in units for name, each in unit.converted.items()}
    weight_map = {name: file for file, units in files.items() for unit in units for name in unit.converted}
    return {"metadata": {"total_size": sum(sizes.values())}, "weight_map": weight_map}


def _units(tensors: dict[str, torch.Tensor], convert: Convert) -> list[dict[str, torch.Tensor]]:
    """Return the smallest groups that can be converted independently: tensors, else layers, else the whole model."""
    layers: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors.items():
        layer = re.match(r"\D*\d+", name)  # "layers.0", "vision_encoder.layers.0"
        layers.setdefault(layer[0] if layer else name.partition(".lora_")[0].removesuffix(".weight"), {})[name] = tensor
    if not _convert_independently(layers.values(), tensors, convert):
        return [tensors]
    units = []
    for layer in layers.values():
        single = [{name: tensor} for name, tensor in layer.items()]
        units += single if _convert_independently(single, layer, convert) else [layer]
    return units


def _convert_independently(
    groups: Iterable[dict[str, torch.Tensor]], whole: dict[str, torch.Tensor], convert: Convert
) -> bool:
    try:
        converted = [item for group in groups for item in convert(group).items()]
    except LookupError:  # the adapter joins tensors of different groups
        return False
    shapes = {name: tensor.shape for name, tensor in converted}
    return shapes == {name: tensor.shape for name, tensor in convert(whole).items()} and len(shapes) == len(converted)


def require_exportable(config: Any) -> None:
    """Raise ConfigError for a model or a tokenizer that cannot be written for ``transformers``."""
    if not installed.checkpoint_format(config).has_adapter:
        name = installed.titan_options(config).model_name
        raise ConfigError(f"the model must be one that TorchTitan has a Hugging Face adapter for, got {name}.")
    installed.rules().check_tokenizer(config)


def is_exportable(config: Any, notes: list[str] | None = None, previous: ResumePoint = NEW_RUN) -> bool:
    """Return whether a run's model can be exported.

    If not, a new run that is to export it raises ConfigError, unless the model is a project's own.

    Args:
        notes: receives a line about the obstacle for any other run.
    """
    options = installed.titan_options(config)
    run = Path(config.dump_folder)
    if not options.checkpoints:
        return False
    notes = [] if notes is None else notes
    if not installed.checkpoint_format(config).has_adapter:
        notes.append(f"{NO_EXPORT}: TorchTitan has no adapter for it")
        return False
    try:
        with inspecting("this model may not be exportable for transformers"):
            export = CheckpointExport.of(installed.meta_model(config).config, run, run, tokenizer=object(), record={})
            routers = config.torchtitan.routing != "transformers" and routing_matters(options.model)
    except InspectionFailed as failure:
        notes.append(str(failure))
        return False
    remedy = ' (for a new run, set torchtitan.routing = "transformers")' if routers else ""
    lacks_config = options.is_language_model and not export.record["config"]
    if lacks_config and blocks_of(export.model) and not options.exports:
        obstacle = export.record["change"]  # converting all its layers would take seconds, to find a second reason
    else:
        obstacle = export.obstacle(saved=False)
    if obstacle and options.exports and not previous.step and not _is_own(config, export):
        option = "checkpoint.last_save_in_hf"
        problem = f"{option} must be false for this model, got true: {obstacle}{remedy}"
        raise ConfigError(f"{problem}. {INSTEAD}", option=option)
    if lacks_config and not obstacle:
        obstacle = "transformers has no such model"
    if obstacle:
        notes.append(f"{NO_EXPORT}: {obstacle}{remedy}; export --weights-only works")
    return not obstacle
