"""The only folder that imports TorchTitan or reads its options by name.

Other folders use the names below, as ``titan.facts(config)``, and the types of ``port.py``. Each name is imported on
first use, because TorchTitan takes seconds to load. A folder per version provides them: ``v3``, ``v4``.
"""

from __future__ import annotations

import functools
import importlib
from typing import TYPE_CHECKING, Any

from monarch_titan import versions

if TYPE_CHECKING:
    from monarch_titan.titan.checks.checkpoint_checks import change_notes, check_changes, checkpoint_options, recorded
    from monarch_titan.titan.checks.common_rules import check_ids
    from monarch_titan.titan.checks.weight_checks import check_continued, check_weights, first_weights, model_notes
    from monarch_titan.titan.hf.published_weights import (
        check_published,
        fetch_published,
        published_notes,
        use_published_weights,
    )
    from monarch_titan.titan.muon import allocate_state, check_muon
    from monarch_titan.titan.optimizers import scale_learning_rate
    from monarch_titan.titan.v3.base_config import base_config, debug_config, extend_config
    from monarch_titan.titan.v3.checkpoint_format import CheckpointFormat
    from monarch_titan.titan.v3.compat import install_cpu_device, main, start_logging
    from monarch_titan.titan.v3.cpu import adapt_to_device
    from monarch_titan.titan.v3.facts import facts
    from monarch_titan.titan.v3.meta_model import MetaModel, Part
    from monarch_titan.titan.v3.model_size import (
        activation_bytes,
        costs,
        logit_bytes,
        optimizer_bytes,
        parameter_counts,
        saving_bytes,
    )
    from monarch_titan.titan.v3.muon_config import optimizer_groups
    from monarch_titan.titan.v3.options import (
        apply_options,
        extra_keys,
        match_components,
        native_paths,
        release,
        renamed_rows,
    )
    from monarch_titan.titan.v3.parallelism import check_parallelism, check_without_accelerator
    from monarch_titan.titan.v3.rules import (
        check_converters_here,
        check_float8_comm,
        check_tokenizer,
        check_training,
        notes,
    )
    from monarch_titan.titan.v3.text_loader import LocalTextDataLoader
    from monarch_titan.titan.v3.trainer import Checkpointer, Trainer, canonical_fqn, init_optim_state, prepare

MODULES = {
    # Configurations
    "base_config": "base_config debug_config extend_config",
    "options": "apply_options extra_keys match_components native_paths release renamed_rows",
    "facts": "facts",
    # Checks before any process starts
    "rules": "check_converters_here check_float8_comm check_tokenizer check_training notes",
    "parallelism": "check_parallelism check_without_accelerator",
    "checkpoint_format": "CheckpointFormat",
    # Estimates
    "meta_model": "MetaModel Part",
    "model_size": "activation_bytes costs logit_bytes optimizer_bytes parameter_counts saving_bytes",
    # Training
    "compat": "install_cpu_device main start_logging",
    "cpu": "adapt_to_device",
    "muon_config": "optimizer_groups",
    "text_loader": "LocalTextDataLoader",
    "trainer": "Checkpointer Trainer canonical_fqn init_optim_state prepare",
}
"""The modules of a version's folder, and the names that each provides."""

SHARED = {
    "checks.checkpoint_checks": "change_notes check_changes checkpoint_options recorded",
    "checks.weight_checks": "check_continued check_weights first_weights model_notes",
    "checks.common_rules": "check_ids",
    "muon": "allocate_state check_muon",
    "optimizers": "scale_learning_rate",
    "hf.published_weights": "check_published fetch_published published_notes use_published_weights",
}
"""The same for the modules of this folder, which serve every version."""


@functools.cache
def version() -> str:
    """Return the folder for the installed TorchTitan: ``v3`` or ``v4``."""
    return f"v{versions.torchtitan()}"


def __getattr__(name: str) -> Any:
    for module, names in (MODULES | SHARED).items():
        if name in names.split():
            package = __name__ if module in SHARED else f"{__name__}.{version()}"
            return getattr(importlib.import_module(f"{package}.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
