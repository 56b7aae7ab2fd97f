"""The paths in a run's ``dump_folder``."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.resume_choice import ASIDE, checkpoint_steps
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    DATA_MANIFESTS,
    FIRST_MODEL,
    MODELS,
    STEP,
    manifest_path,
    step_folder,
)
from monarch_titan.control.folder.event_log import EVENTS
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically

CHECKPOINTS = "checkpoint"
"""Each replica's folder of checkpoints by default, and in a run with a bucket."""

REPLICA = re.compile(r"replica_(\d+)")

OTHER_ENTRIES = re.compile(
    r"(replica|spare)_\d+|assets|hosts|hosts\.json|reading|run\.lock|ask-.*\.(request|answer|draft)|\.model_writers"
)
"""The names in a run's folder that have no property in ``RunFolder``."""


def local_name(location: str) -> str:
    """Return each replica's folder of checkpoints for a value of ``checkpoint.folder``, which may be a URL."""
    return CHECKPOINTS if "://" in location else location


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The folder of one run. It need not exist."""

    path: Path
    checkpoint_name: str = CHECKPOINTS
    """The folder of checkpoints below that of each replica."""

    @classmethod
    def of_replica(cls, folder: str | Path) -> Self:
        """Return the run's folder that contains a replica's or a spare's folder."""
        return cls(Path(folder).parent)

    @classmethod
    def of_step_dir(cls, step_dir: Path) -> Self | None:
        """Return the run's folder that contains a step's folder, if there is one."""
        replicas = (each for each in step_dir.absolute().parents if REPLICA.fullmatch(each.name))
        return next(map(cls.of_replica, replicas), None)

    # Files of the whole run ------------------------------------------------------------------------------------------

    @property
    def config(self) -> Path:
        """The configuration of the last start."""
        return self.path / CONFIG

    @property
    def started_config(self) -> Path:
        """A copy of ``config`` for the start's checkpoints, because a user may edit that file for the next start."""
        return self.path / f".{CONFIG}"

    @property
    def config_of_older_steps(self) -> Path:
        """The ``config.toml`` of the steps that have none of their own."""
        return self.path / f".older_steps.{CONFIG}"

    @property
    def events(self) -> Path:
        return self.path / EVENTS

    @property
    def controller_log(self) -> Path:
        return self.path / "controller.log"

    @property
    def fork_server_log(self) -> Path:
        return self.path / "forkserver.log"

    def shared_logs(self) -> list[Path]:
        """Return the logs of the controller and the hosts, to each of which several processes append."""
        return [self.controller_log, self.fork_server_log, *self.path.glob("hosts/*.log")]

    @property
    def first_model(self) -> Path:
        """The identity of ``torchtitan.model``."""
        return self.path / FIRST_MODEL

    @property
    def assets(self) -> Path:
        """The last start's copy of the tokenizer's and the model's small files."""
        return self.path / ".step_assets"

    @property
    def data_manifests(self) -> Path:
        return self.path / DATA_MANIFESTS

    @property
    def hub_answers(self) -> Path:
        """The Hugging Face Hub's descriptions of streamed datasets, which the ranks of one start share."""
        return self.path / ".hub_answers"

    @property
    def late_sources(self) -> Path:
        """The notes of one start's ranks on Python files that they have generated or found."""
        return self.path / ".late_sources"

    @property
    def transfers(self) -> Path:
        """The temporary files of uploads and downloads."""
        return self.path / ".transfers"

    @property
    def starts(self) -> Path:
        """The run's history."""
        return self.path / "starts.json"

    @property
    def last_failure(self) -> Path:
        """The failure that has ended the last start, if it may return in the next."""
        return self.path / "last_failure.json"

    @property
    def last_success(self) -> Path:
        """The mark of the last start, if that has succeeded."""
        return self.path / ".last_success.json"

    @property
    def plain_checkpoints(self) -> Path:
        """The folder in which TorchTitan itself saves with this ``dump_folder``."""
        return self.path / self.checkpoint_name

    @property
    def handed_over(self) -> Path:
        """The record of the last export for TorchTitan."""
        return self.path / "handed_over"

    @property
    def _starts_of_0_3(self) -> Path:
        return self.path / "bucket_history.json"

    def history(self) -> RunHistory:
        """Read the history, which is empty without its file. Raises OSError."""
        for path in (self.starts, self._starts_of_0_3):
            if (content := shared_files.read_file(path)) is not None:
                return RunHistory.parse(content, path)
        return RunHistory()

    def store_history(self, history: RunHistory) -> None:
        """Replace the history. Raises OSError."""
        write_atomically(self.starts, history.to_json())
        self._starts_of_0_3.unlink(missing_ok=True)

    def is_own(self, path: Path) -> bool:
        """Return whether a path is one of the run's files, or a folder with such. Users may add their own."""
        if not path.is_relative_to(self.path) or path == self.path:
            return self.path.is_relative_to(path)
        name = path.relative_to(self.path).parts[0]
        configs = (self.config, self.started_config, self.config_of_older_steps)
        files = (*configs, self.starts, self.last_failure, self.handed_over)
        logs = (self.events, self.controller_log, self.fork_server_log)
        folders = (self.first_model, self.assets, self.data_manifests, self.transfers)
        of_one_start = (self.hub_answers, self.late_sources)
        return self.path / name in (*files, *logs, *folders, *of_one_start) or bool(OTHER_ENTRIES.fullmatch(name))

    # Files of replicas -----------------------------------------------------------------------------------------------

    def replica(self, replica: int) -> Path:
        return self.path / f"replica_{replica}"

    def spare(self, spare: int) -> Path:
        return self.path / f"spare_{spare}"

    def checkpoints(self, replica: int) -> Path:
        return self.replica(replica) / self.checkpoint_name

    def step_dir(self, replica: int, step: int) -> Path:
        """Return a replica's folder of a checkpoint."""
        return step_folder(self.checkpoints(replica), step)

    def model(self, replica: int, step: int) -> Path:
        """Return a replica's folder for the weights alone."""
        return step_folder(self.replica(replica) / MODELS, step)

    def replicas(self) -> list[int]:
        """Return the replicas that have a folder, in ascending order."""
        matches = map(REPLICA.fullmatch, shared_files.names_in(self.path))
        return sorted(int(match[1]) for match in matches if match)

    def all_checkpoints(self, replicas: int = 0) -> list[Path]:
        """Return the folders of checkpoints by replica: up to the last that exists, and at least ``replicas``."""
        count = max(replicas, max(self.replicas(), default=-1) + 1)
        return [self.checkpoints(replica) for replica in range(count)]

    def steps(self) -> list[int]:
        """Return the steps that any replica has saved, in ascending order, without verifying them."""
        return checkpoint_steps(self.all_checkpoints())

    def newest_export(self) -> Path | None:
        """Return the newest folder in which a model was exported for ``transformers``."""
        folders = [path.parent for path in sorted(self.path.glob(f"replica_*/{MODELS}/step-*/config.json"))]
        steps = {folder: int(match[1]) for folder in folders if (match := STEP.fullmatch(folder.name))}
        return max(steps, key=lambda folder: steps[folder], default=None)

    def other_checkpoint_name(self) -> str | None:
        """Return the name of another folder of checkpoints, in which a replica has saved a step."""
        for replica in map(self.replica, self.replicas()):
            for manifest in sorted(replica.glob(f"**/step-*/{manifest_path(Path(), 0)}")):
                name = str(manifest.parents[1].relative_to(replica))
                is_other = name != os.path.normpath(self.checkpoint_name) and not ASIDE.search(name)
                if is_other and STEP.fullmatch(manifest.parent.name):
                    return name
        return None
