"""The folder of a run that is only a trial: ``demo`` and ``chaos``. It never resumes, and no job resumes from it."""

from __future__ import annotations

import itertools
import os
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.config.origins import options_set
from monarch_titan.config.sources import COMMAND_LINE
from monarch_titan.resume.read_only import find_run

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def trial_folder(config: MonarchTrainer.Config, default: str) -> str:
    """Return the ``dump_folder`` of the command line, or else ``default``, with a number if it has checkpoints."""
    first = config.dump_folder if options_set(config).get("dump_folder") == COMMAND_LINE else default
    numbered = (f"{os.path.normpath(first)}-{number}" for number in itertools.count(2))
    return next(each for each in itertools.chain([first], numbered) if not find_run(Path(each)).steps())
