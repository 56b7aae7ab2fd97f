"""The small files of the tokenizer and of the published model, which every checkpoint includes.

A start copies them to the run's folder, where its trainers read them. Each step gets them from memory::

    step-40/assets/tokenizer/          from hf_assets_path; the byte tokenizer has none
                   model/config.json   from torchtitan.model
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path

from monarch_titan.runtime.file_io import sync_paths

ASSETS = "assets"
TOKENIZER = "tokenizer"
MODEL = "model"


def saved_assets(part: Path | None, kind: str) -> Path | None:
    """Return a step's folder for ``TOKENIZER`` or ``MODEL``, if it has one."""
    if part is None or not (part / ASSETS / kind).is_dir():
        return None
    return (part / ASSETS / kind).absolute()


def copy_assets(files: Mapping[Path, Path | bytes], folder: Path) -> None:
    """Replace the assets in the run's folder. Raises OSError.

    Args:
        files: path within ``folder`` -> its content or its source file, which may be one of the old assets.
    """
    partial = folder.with_name(f".{folder.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    try:
        for name, source in files.items():
            copy = partial / name
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(source if isinstance(source, bytes) else source.read_bytes())
            sync_paths(copy)
        shutil.rmtree(folder, ignore_errors=True)
        if files:
            partial.rename(folder)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def asset_files(folder: Path) -> dict[str, Path]:
    """Return the assets in the run's folder, by their names in a checkpoint."""
    return {str(ASSETS / path.relative_to(folder)): path for path in sorted(folder.rglob("*")) if path.is_file()}
