"""The checkpointer for TorchTitan 0.4. It also loads checkpoints of 0.3, and never deletes them."""

from __future__ import annotations

import logging
import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed.checkpoint as dcp
from torchtitan.components.checkpointer import DATALOADER, MODEL, CheckpointManager
from torchtitan.components.data import GrainDataLoader

from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.titan.saving.checkpoint_reader import written_by
from monarch_titan.titan.v4.from_v3 import positions
from monarch_titan.titan.v4.from_v3.migration import MigratingReader, changes_of

logger = logging.getLogger(__name__)


class Checkpointer(CheckpointManager):
    """TorchTitan's checkpointer, with the operations that differ between its versions."""

    @dataclass(kw_only=True, slots=True)
    class Config(CheckpointManager.Config):
        """TorchTitan's options."""

    enable = True
    """TorchTitan 0.4 builds a checkpointer only if checkpoints are enabled."""
    _steps_of_0_3: frozenset[int] = frozenset()

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        # Computed now: changes_of reshards the model, and ``keeps`` needs the result while steps are running.
        self.__changes = changes_of(self.states[MODEL].model)

    @property
    def loads_data_position(self) -> bool:
        return DATALOADER not in self.exclude_from_loading

    def load(self, step: int = -1) -> bool:
        return self._load(step)

    def _load(self, step: int = -1) -> bool:
        """Load a step, or the newest one. Subclasses extend this method in every version."""
        return super().load(step)

    def _load_checkpoint(
        self, states: dict[str, Any], checkpoint_id: str, *, from_hf: bool, from_quantized: bool
    ) -> None:
        if from_hf or (reader := self._migration(checkpoint_id)) is None:
            super()._load_checkpoint(states, checkpoint_id, from_hf=from_hf, from_quantized=from_quantized)
            return
        if isinstance(states.get(DATALOADER), GrainDataLoader):
            raise positions.lost_position("under torchrun or from initial_load_path")
        logger.info("Migrating %s from TorchTitan 0.3. Its files are not changed.", checkpoint_id)
        state = {name: part for name, part in states.items() if name != MODEL} | states[MODEL].state_dict()
        dcp.load(state, storage_reader=reader)
        states[MODEL].load_state_dict(state)

    def _migration(self, folder: str) -> MigratingReader | None:
        """Return a reader if TorchTitan 0.3 wrote the checkpoint. Without recorded options, its names tell."""
        options = read_options(Path(folder))
        if written_by(options) != 3:
            return None
        reader = MigratingReader(folder, self.__changes)
        try:
            return reader if options or reader.migrates() else None
        except (OSError, EOFError, pickle.UnpicklingError):  # safetensors, or a fault that loading reports
            return None

    def load_older_position(self, reader: Any) -> bool:
        """Load the dataloader's position if an older TorchTitan has saved it in another form. Return whether it has."""
        return positions.load_position(self.states[DATALOADER], reader)

    def keeps(self, step: int) -> bool:
        """Return whether a step is exempt from ``keep_latest_k``."""
        return self._is_purge_exempt(step)

    def _is_purge_exempt(self, step: int) -> bool:
        if step not in self._steps_of_0_3 and self._migration(f"{self.folder}/step-{step}") is not None:
            self._steps_of_0_3 |= {step}
        return step in self._steps_of_0_3 or super()._is_purge_exempt(step)
