"""Finds what a program has changed, other than by putting its own code into a library."""

from __future__ import annotations

import math
import os
from collections.abc import Collection
from typing import Any

import psutil

from monarch_titan.titan.user_code.calls import user_module
from monarch_titan.titan.user_code.patches import ModulePatch, find_replacements
from monarch_titan.titan.user_code.program_text import assignments, may_set
from monarch_titan.titan.user_code.rebinding import CONSTANTS, has_imported, is_original
from monarch_titan.titan.user_code.source_files import users_files


def further_changes(
    config: Any, models: set[str], libraries: Collection[str], unfinished: set[str]
) -> set[ModulePatch]:
    """Return the changes to the user's modules and to libraries that the ranks would not make themselves.

    Args:
        models: those of the libraries' modules that are compared with their source.
        unfinished: the modules of the program itself.
    """
    files = {module: file for module, file in users_files(config).items() if module not in unfinished}
    in_text = set(assignments())
    assigned = user_module(config.torchtitan.module).assigned
    began = psutil.Process().create_time()

    def is_by_function(patch: ModulePatch) -> bool:
        value = patch.value()  # a program may have changed a container in place since
        return not patch.source and assigned.get(patch[:2], ...) is value and not isinstance(value, dict | list)

    def is_edit(patch: ModulePatch) -> bool:
        """A notebook has imported ``SCALE = 1``, and the file now says 2. That looks like a patch to 1."""
        is_newer = patch.module in files and _modified(files[patch.module]) > began
        is_constant = not patch.source and patch[:2] not in assigned and type(patch.value()) in CONSTANTS
        return is_newer and is_constant and not may_set(*patch[:2])

    found = {patch for patch in find_replacements({*models, *files}, unfinished) if not is_edit(patch)}
    known = {patch[:2] for patch in found}
    written = {ModulePatch(*each, "") for each in in_text - known if each[0] in files or each[0] in libraries}
    found |= {patch for patch in written if not is_original(patch.value(), patch.module, patch.attribute)}
    found = {patch for patch in found if not is_by_function(patch)}
    return found | {
        ModulePatch(module, patch.attribute, "")
        for patch in found
        for module in files
        if module != patch.module and has_imported(module, patch.attribute, patch.value())
    }


def _modified(file: str) -> float:
    return os.path.getmtime(file) if os.path.exists(file) else math.inf
