"""The files of a published model, from a folder or from the Hugging Face Hub. This module does not load TorchTitan.

Loading a configuration needs only the small files. The weights are downloaded when a run starts.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.options.given import require
from monarch_titan.options.sections import Base

OPTION = "torchtitan.model"

TEMPLATE_FILE = "chat_template.jinja"
MORE_TEMPLATES = "additional_chat_templates"

TOKENIZER_FILES = (
    *("tokenizer.json", "tokenizer.model", "special_tokens_map.json", "added_tokens.json", "vocab.json", "merges.txt"),
    *(TEMPLATE_FILE, "chat_template.json", f"{MORE_TEMPLATES}/*.jinja"),
)
TOKENIZER_CONFIG = "tokenizer_config.json"
GENERATION_CONFIG = "generation_config.json"
INDEX = "model.safetensors.index.json"
SMALL_FILES = ("config.json", TOKENIZER_CONFIG, GENERATION_CONFIG, INDEX, *TOKENIZER_FILES)

_snapshots: dict[tuple[str, str], Path] = {}
"""The cache folder for each name and revision, so that a process asks the Hub once."""

_stand_ins: dict[str, tempfile.TemporaryDirectory[str]] = {}
"""The result of ``add_stand_in`` for each path. They are removed when the process ends."""


def add_stand_in(model: str, saved: Path) -> None:
    """Create a temporary substitute for a model's folder that is gone, from the ``config.json`` in a checkpoint.

    The file is copied, because the checkpoint may be deleted during the run.
    """
    if model not in _stand_ins:
        _stand_ins[model] = tempfile.TemporaryDirectory(prefix="monarch-titan-")
    shutil.copyfile(saved / "config.json", Path(_stand_ins[model].name, "config.json"))


def stand_in(model: str) -> Path | None:
    """Return the substitute from ``add_stand_in``, or None if there is none or the model's own folder is back."""
    if model not in _stand_ins or Path(model, "config.json").is_file():
        return None
    return Path(_stand_ins[model].name)


def is_local(model: str) -> bool:
    """Return whether ``torchtitan.model`` is a path. As in ``transformers``, a folder hides a name on the Hub."""
    return model.startswith((".", "/", "~")) or model.count("/") > 1 or Path(model).exists()


def model_folder(base: Base) -> Path:
    """Return the folder with a model's configuration and tokenizer. That of a download is named after its commit."""
    if is_local(base.model):
        require(not base.revision, "torchtitan.revision", "be empty for a model in a folder", base.revision)
        folder = stand_in(base.model) or Path(base.model).absolute()
    elif (folder := _snapshots.get((base.model, base.revision))) is None:
        folder = _download(base.model, base.revision, SMALL_FILES)
        _snapshots[base.model, base.revision] = _snapshots[base.model, folder.name] = folder
    require((folder / "config.json").is_file(), OPTION, "be a folder or a repository with a config.json", base.model)
    return folder


def fetch(base: Base, *, weights: bool, shared: Path | None = None) -> Path:
    """Return a folder with all files that a run needs, and download the missing ones. Raises ConfigError.

    Args:
        weights: whether the run needs the weights.
        shared: a folder that all hosts can read, to use instead of this host's cache.
    """
    cache = model_folder(base)
    if is_local(base.model):
        return cache
    folder = cache if shared is None else shared / cache.name
    needed = _weight_files(cache) if weights else []
    try:
        copy_files(cache, folder, [*SMALL_FILES, *needed])
    except OSError as error:
        raise ConfigError.must("dump_folder", f"have room for {base.model}", f"'{shared}': {error.strerror}") from error
    if missing := [name for name in needed if not (folder / name).is_file()]:
        _download(base.model, cache.name, missing, None if shared is None else folder)
    for name in missing:
        if not (folder / name).is_file():
            raise _missing(base.model, cache.name, name)
    return folder


def http_error() -> type[Exception]:
    """Return the base of the errors of the Hub's client: that of httpx in version 1, and of httpx2 in version 2."""
    from huggingface_hub.errors import HfHubHTTPError

    return next(kind for kind in HfHubHTTPError.__mro__ if kind.__name__ == "HTTPError")


def _missing(model: str, commit: str, name: str) -> ConfigError:
    """Return the error for a file of weights that no download has brought."""
    from huggingface_hub import HfApi

    with contextlib.suppress(OSError, http_error()):
        if not HfApi().file_exists(model, name, revision=commit):
            remedy = "convert it with from_pretrained and save_pretrained of transformers, and name that folder"
            return ConfigError.must(OPTION, "have weights in safetensors", f"{model!r} without {name}: {remedy}")
    return _unavailable(model, f"{name} is neither in the cache nor available from the Hub")


def copy_files(source: Path, target: Path, patterns: Sequence[str]) -> None:
    """Copy the matching files that ``target`` lacks. An interruption leaves no truncated file under its name."""
    for path in (path for pattern in patterns for path in source.glob(pattern) if path.is_file()):
        if not (destination := target / path.relative_to(source)).exists():
            destination.parent.mkdir(parents=True, exist_ok=True)
            Path(shutil.copyfile(path, f"{destination}.partial")).replace(destination)


def read_table(path: Path) -> dict[str, Any]:
    """Return the object in one of a model's JSON files. Raises ConfigError."""
    try:
        table = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError.about(OPTION, f"{path} must be readable JSON: {one_line(error)}") from error
    require(isinstance(table, dict), f"{OPTION}: {path}", "hold an object", type(table).__name__)
    return table


def _weight_files(folder: Path) -> list[str]:
    """List the files that ``transformers`` would load. Many repositories hold the weights in other formats too."""
    if not (folder / INDEX).is_file():
        return ["model.safetensors"]
    names = sorted({str(name) for name in read_table(folder / INDEX).get("weight_map", {}).values()})
    for name in names:
        require(name == Path(name).name != "", f"{OPTION}: {INDEX}", "name files beside it", name)
    return names


def _download(model: str, revision: str, files: Sequence[str], folder: Path | None = None) -> Path:
    from huggingface_hub import errors, snapshot_download

    try:
        return Path(snapshot_download(model, revision=revision or None, allow_patterns=list(files), local_dir=folder))
    except errors.GatedRepoError as error:
        remedy = f"request access at https://huggingface.co/{model}, then run `hf auth login` or set HF_TOKEN"
        raise ConfigError.must(OPTION, "be a model that you have access to", f"{model!r}: {remedy}") from error
    except errors.RevisionNotFoundError as error:
        rule = f"be a branch, tag or commit of {model}"
        raise ConfigError.must("torchtitan.revision", rule, repr(revision)) from error
    except (errors.RepositoryNotFoundError, errors.HFValidationError) as error:
        rule = "be a folder or a model on the Hugging Face Hub"
        raise ConfigError.must(OPTION, rule, f"{model!r}; a private model needs HF_TOKEN") from error
    except (OSError, RuntimeError, http_error()) as error:  # the Xet client raises RuntimeError
        if _is_denied(error):
            remedy = "check HF_TOKEN and its permission to read this model, or run `hf auth login`"
            raise ConfigError.must(OPTION, "be a model that your token may read", f"{model!r}: {remedy}") from error
        # Without the Hub, the library does not find a commit that from_pretrained has put into the cache.
        if folder is None and (cached := _cached(model, revision)) is not None:
            return cached
        raise _unavailable(model, one_line(error).split(". ")[0].rstrip(".")) from error


def _is_denied(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes is the Hub's refusal of a token."""
    status = getattr(getattr(error, "response", None), "status_code", None)
    return error is not None and (status in (401, 403) or _is_denied(error.__cause__))


def _cached(model: str, revision: str) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    file = try_to_load_from_cache(model, "config.json", revision=revision or None)
    return Path(file).parent if isinstance(file, str) else None


def _unavailable(model: str, reason: str) -> ConfigError:
    return ConfigError.about(
        OPTION,
        f"cannot download {model!r}: {reason}. Run `hf download {model} --local-dir FOLDER` on a host with "
        f"internet access, and set {OPTION} to that folder, which all hosts must be able to read.",
    )
