"""Writes the installed release of TorchTitan into the package's record of stock code."""

import ast
import dataclasses
import importlib.metadata
import json

from packaging.requirements import Requirement

from monarch_titan.installation.stock import RECORD, StockCode, file_hash, method_hash, module_of


def libraries():
    """Return what TorchTitan and torch require. TorchTitan leaves torch and torchao to the user, and imports both."""
    texts = [*importlib.metadata.requires("torchtitan"), *importlib.metadata.requires("torch"), "torch", "torchao"]
    return sorted({each.name.lower().replace("-", "_") for each in map(Requirement, texts) if each.marker is None})


def trains_in_its_own_way(module, file):
    if module.startswith("torchtitan_recipes."):
        return any(isinstance(node, ast.ClassDef) for node in ast.walk(ast.parse(file.read_bytes())))
    return module.startswith(("torchtitan.experiments.", "torchtitan.rl."))


def installed_release():
    from monarch_titan.training.saving.user_classes import WRITERS, ReplicaCheckpoints

    writers = [method_hash(getattr(ReplicaCheckpoints, name)) for name in WRITERS]
    release = StockCode(libraries=libraries(), stock={}, others={}, writers=writers)
    for path in sorted(importlib.metadata.files("torchtitan")):
        if path.suffix == ".py":
            module = module_of(path)
            hashes = release.others if trains_in_its_own_way(module, path.locate()) else release.stock
            hashes[module] = file_hash(path.locate())
    return release


def write():
    record = json.loads(RECORD.read_bytes()) if RECORD.exists() else {}
    record[importlib.metadata.version("torchtitan")] = dataclasses.asdict(installed_release())
    RECORD.write_text(json.dumps(dict(sorted(record.items())), indent=0) + "\n", encoding="utf-8")
