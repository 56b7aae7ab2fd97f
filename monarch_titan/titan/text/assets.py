"""Copy the tokenizer's and the model's small files to a run's folder, and make the trainers read them there."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

from monarch_titan.checkpoints.folder.assets import MODEL, TOKENIZER, copy_assets, saved_assets
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import CONFIG
from monarch_titan.data.documents import CHAT_TEMPLATE
from monarch_titan.errors import ConfigError, reason_of
from monarch_titan.stored.config import read_config
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.hf import hub
from monarch_titan.titan.text.tokenizer import configured_template, is_stock, reads_bytes

VOCABULARY_FILES = ("tokenizer.json", "vocab.json", "vocab.txt", "tokenizer.model")

KEPT_FILES = (*hub.TOKENIZER_FILES, "vocab.txt", hub.TOKENIZER_CONFIG, hub.GENERATION_CONFIG, "config.json")
"""The files of ``hf_assets_path`` that a tokenizer or an export reads."""


def tokenizer_files(folder: Path) -> dict[Path, Path]:
    """Return the ``KEPT_FILES`` in a folder, by their relative paths."""
    paths = (path for pattern in KEPT_FILES for path in folder.glob(pattern))
    return {path.relative_to(folder): path for path in paths if path.is_file()}


def _is_gone(config: TrainerConfig) -> bool:
    """Return whether the tokenizer's folder is missing, or was emptied, as by the purge of a scratch disk."""
    folder = config.hf_assets_path or ""
    if is_stock(config):
        return not any(os.path.isfile(Path(folder, name)) for name in VOCABULARY_FILES)
    return not reads_bytes(config) and not os.path.exists(folder)


def _has_template(checkpoint: Path | None, name: str) -> bool:
    """Return whether a checkpoint was trained with this value of ``torchtitan.chat_template``.

    If not, a path that does not exist may be a typo, and must not be replaced by the saved template.
    """
    return (
        checkpoint is not None and read_config(checkpoint / CONFIG).get("torchtitan", {}).get("chat_template") == name
    )


def replace_lost_files(config: TrainerConfig, checkpoint: Path | None) -> list[str]:
    """Point the configuration at the tokenizer and chat template in a replica's checkpoint, if the originals are gone.

    Returns a note for each file or folder that is gone.
    """
    named = config.hf_assets_path
    stand_in = hub.stand_in(config.torchtitan.model)
    lost = [] if stand_in is None else [f"{hub.OPTION}: {config.torchtitan.model!r} has no model"]
    if (saved := saved_assets(checkpoint, TOKENIZER)) is not None and _is_gone(config):
        config.hf_assets_path = str(saved)
        if named != str(stand_in):
            lost.append(f"hf_assets_path: {named!r} has no tokenizer")
    template = config.torchtitan.chat_template
    if (
        saved is not None
        and template
        and not Path(template).expanduser().exists()
        and _has_template(checkpoint, template)
    ):
        config.torchtitan = dataclasses.replace(config.torchtitan, chat_template=str(saved / hub.TEMPLATE_FILE))
        lost.append(f"{CHAT_TEMPLATE}: {template!r} does not exist")
    return [f"{each}, so the run resumes with the files in its checkpoint" for each in lost]


def copy_assets_to_run(config: TrainerConfig, run: RunFolder) -> None:
    """Copy the files to the run's folder, from which the tokenizer is then built. Raises ConfigError.

    ``hf_assets_path`` still names the user's folder, in which their code and TorchTitan may look for other files.
    """
    source = Path(config.hf_assets_path or "")
    try:
        found = {} if reads_bytes(config) else tokenizer_files(source)
        files: dict[Path, Path | bytes] = {TOKENIZER / name: path for name, path in found.items()}
        if template := configured_template(config):
            files = {name: path for name, path in files.items() if "chat_template" not in str(name)}
            files[Path(TOKENIZER, hub.TEMPLATE_FILE)] = template.encode()
        if config.torchtitan.model:
            files[Path(MODEL, "config.json")] = hub.model_folder(config.torchtitan) / "config.json"
        copy_assets(files, run.assets)
    except OSError as error:
        rule = f"have small files that can be copied to {run.assets}"
        raise ConfigError.must("hf_assets_path", rule, repr(str(source)), cause=reason_of(error)) from error
    copy = str(run.assets / TOKENIZER) if found else ""
    if copy and any(source.is_relative_to(steps) for steps in run.all_checkpoints()):  # retention deletes that step
        config.hf_assets_path = copy
    config.torchtitan = config.torchtitan.with_start(dataclasses.replace(config.torchtitan.start, tokenizer_copy=copy))


def use_own_folder(config: TrainerConfig, named: str) -> None:
    """Set ``hf_assets_path`` to ``named`` for a tokenizer of the user's class, if that folder exists.

    Such a tokenizer may read files that checkpoints do not include.
    """
    if not is_stock(config) and os.path.exists(named):
        config.hf_assets_path = named
