"""Keeps what gives the weights and the data position of a resumed run their meaning: its tokens and its routers.

Any other option that is not set has today's default, also in a resumed run.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.step_files import EOS_OF_MODEL, read_options
from monarch_titan.stored.options import step_options
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def keep_options(config: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN, *, routing: bool = True) -> list[str]:
    """Fill in ``tokenization`` and ``routing`` unless they are set: the run's values if it resumes, else the defaults.

    Returns one note that names those which keep TorchTitan's way, or none.

    Args:
        routing: also decide that. Under torchrun, it follows checkpoints that ``previous`` does not know.
    """
    from monarch_titan.titan.checks.routing_checks import first_routing

    trained = _trained_with(config, previous)
    stored = trained.get("torchtitan", {})
    start = dataclasses.replace(config.torchtitan.start, eos_of_model=trained.get(EOS_OF_MODEL, True))
    config.torchtitan = base = config.torchtitan.with_start(start)
    filled = []
    if base.tokenization is None:
        base.tokenization = stored.get("tokenization", "transformers")
        filled.append("tokenization")
    if routing and base.routing == "auto":
        base.routing = stored.get("routing") or first_routing(config)
        filled.append("routing")
    kept = [f'torchtitan.{name} = "torchtitan"' for name in filled if stored.get(name) == "torchtitan"]
    return [f"the run keeps {' and '.join(kept)}, with which it was trained"] if kept else []


def _trained_with(config: MonarchTrainer.Config, previous: ResumePoint) -> dict[str, Any]:
    """Return the options of the step that a start resumes from, as far as they are known; empty for a new run."""
    from monarch_titan.titan.model.routing import has_known_routers

    if previous.plain is None or not previous.step:
        return previous.options
    if read_options(previous.plain):  # a step of another run of ours, as the initial state
        return step_options(previous.plain)
    options = installed.titan_options(config)
    base = {"routing": "torchtitan"} if has_known_routers(options.model) else {}
    if options.data.name != "local_text" and not config.torchtitan.model:  # either needs this package under torchrun
        base["tokenization"] = "torchtitan"
    return {"torchtitan": base}
