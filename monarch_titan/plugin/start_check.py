"""The one check of a start, for ``train``, ``validate``, ``--dry-run`` and ``check``. It writes nothing into a run."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import CheckpointCorrupt
from monarch_titan.config.checks import check, check_here, check_outcome
from monarch_titan.config.fit_data import has_chosen_limit, has_users_length
from monarch_titan.config.resolve import resolve, with_checkpoints
from monarch_titan.config.vocabulary import use_trained_tokenizer
from monarch_titan.config.writer import require_same_code, to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import check_disk, check_memory
from monarch_titan.launch.local import on_chosen_devices
from monarch_titan.plugin.finished import require_present_phase, require_whole_phase, require_work
from monarch_titan.plugin.sizes import ReplicaSizes, allowed_sizes, take_size
from monarch_titan.resume.checks import (
    adapt,
    changed_options,
    keep_shards,
    require_no_experiment,
    require_resumable,
    upgrade_notes,
)
from monarch_titan.resume.data import RunData, list_data
from monarch_titan.resume.earlier_starts import first_model
from monarch_titan.resume.one_time_options import apply_once, chosen_for_model
from monarch_titan.resume.phase_defaults import fit_to_phase
from monarch_titan.resume.previous import choose, looking_at
from monarch_titan.resume.run import SavedRun
from monarch_titan.stored.config import with_version
from monarch_titan.titan import installed
from monarch_titan.titan.checks.end_tokens import check_end_tokens
from monarch_titan.titan.checks.weight_checks import check_weights
from monarch_titan.titan.export import is_exportable
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.published_weights import fetch_published, use_published_weights
from monarch_titan.titan.user_code.packing import require_packable

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


class StartCheck:
    """Resolves a copy of a configuration for a checkpoint. Then call ``check_job`` and ``check_host``.

    The checks raise ConfigError. The attributes have what they have found up to there.

    Args:
        size: the hosts per replica; by default the checkpoint's if the run may take those, and else the configured.
        sizes: those that it may take, if an earlier start has found them.
        device_notes: from ``on_chosen_devices``, within which the checks must run.
    """

    def __init__(
        self,
        original: MonarchTrainer.Config,
        saved: SavedRun,
        checkpoint: ResumePoint,
        size: int | None = None,
        sizes: ReplicaSizes | None = None,
        device_notes: Sequence[str] = (),
    ) -> None:
        self._device_notes = device_notes
        self._size = size
        self.sizes = sizes
        self._original = original
        self._saved = saved
        self._resolve(checkpoint)

    def _resolve(self, checkpoint: ResumePoint) -> None:
        resolved = resolve(self._original, checkpoint)
        self._chosen = resolved.chosen
        self.config = resolved.config
        self.checkpoint = checkpoint
        self._of_model = chosen_for_model(self._original)
        phase_notes = fit_to_phase(self.config, checkpoint, self._of_model)
        self.text = with_version(to_toml(self.config))
        """The start's ``config.toml``. It has the options as they were given, so that it works on other hosts."""
        self.notes = [*self._device_notes, *resolved.notes]
        self.resume_notes = resolved.kept + phase_notes + upgrade_notes(checkpoint, self.text)
        self.data = RunData(inventories=[], lines=[], warnings=[])
        self.changed: list[str] = []
        """The options that train differently than those of the checkpoint."""
        self.is_exportable = False

    def check_job(self, *, on_this_device: bool = False) -> None:
        """Check all that is the same on any host. Raises AlreadyFinished if there is nothing to do."""
        while True:
            try:
                if on_this_device:
                    installed.cpu().adapt_to_device(self.config)
                return self._check_job()
            except CheckpointCorrupt:  # a file that had to be read is damaged, so the step before it is next
                self._resolve(choose(with_checkpoints(self._original), self._saved))

    def _check_job(self) -> None:
        config = self.config
        saved = self._saved
        point = self.checkpoint
        require_present_phase(config, saved.folder, point, self.text, self._chosen)
        one_time = apply_once(config, point, self._of_model)
        require_whole_phase(config, saved.folder, point)
        self.resume_notes += one_time.notes
        check(config, files=False)
        self._choose_size()
        require_packable(config)
        self.changed = changed_options(point, self.text, self._chosen)
        require_no_experiment(config, saved, self.changed)
        require_resumable(config, saved, point)
        self.resume_notes += require_work(config, saved.folder, point, self.text, self._chosen, reopens=one_time.acts)
        self.notes += use_trained_tokenizer(config, point)
        check_outcome(config, point)
        with _naming_what_has_acted(one_time.notes):
            self.data = list_data(config, point, skips_long=has_users_length(self._original, self._chosen))
            self.resume_notes += keep_shards(config, point)
            self.checkpoint = adapt(config, saved, point)
        if not self._is_from_hub:
            first_model(config, saved.folder, point)
        require_same_code(self.checkpoint, self.text, saved.folder.config if saved.has_matching_config() else None)
        check_end_tokens(config, point, self.data.end_tokens)
        self.is_exportable = is_exportable(config, self.notes, point)

    def _choose_size(self) -> None:
        """``text`` keeps the full size, so that the same command can return to it."""
        monarch = self.config.monarch
        full = monarch.hosts_per_replica
        self.sizes = self.sizes or allowed_sizes(self.config)
        saved = self.checkpoint.saved_ranks // monarch.procs_per_host if self.checkpoint.step else full
        if (size := self._size or saved) != full and size in self.sizes.speeds:
            take_size(self.config, size)
            self.notes.append(f"each replica has {size} of its {full} hosts, until more of them stay healthy")
        elif smaller := [str(each) for each in self.sizes.speeds if each < full]:
            self.notes.append(f"during a repair, the replicas of {full} hosts may continue with {' or '.join(smaller)}")

    @property
    def steps_are_limit(self) -> bool:
        return has_chosen_limit(self._original)

    @property
    def _is_from_hub(self) -> bool:
        return bool(self.config.torchtitan.model) and not hub.is_local(self.config.torchtitan.model)

    def check_host(self, *, allocates: bool = False, downloads: bool = False) -> None:
        """Check what this host has.

        Args:
            allocates: the caller allocates hosts next.
            downloads: fetch a published model, and check that too.
        """
        config = self.config
        point = self.checkpoint
        if config.torchtitan.model and not (downloads or self._is_from_hub):
            use_published_weights(installed.titan_options(config))
        check_weights(config, point)
        check_here(config, point, create=allocates)
        check_memory(config)
        check_disk(config, point)
        if downloads and config.torchtitan.model:  # after the other checks, because it can take hours
            fetch_published(installed.titan_options(config))
            check_weights(config, point)
        if self._is_from_hub:
            first_model(config, self._saved.folder, point)
            if downloads:
                check_end_tokens(config, point, self.data.end_tokens)

    @property
    def all_notes(self) -> list[str]:
        return [*self.notes, *self.checkpoint.notes, *self.resume_notes]


@contextlib.contextmanager
def _naming_what_has_acted(notes: tuple[str, ...]) -> Generator[None]:
    """Complete a refusal that advises an exclusion which is set already."""
    try:
        yield
    except ConfigError as error:
        line = next((each for each in notes if "exclude_from_loading" in each), "")
        if not (line and "exclude_from_loading" in error.message):
            raise
        raise ConfigError(f"{error.message.rstrip('.')}. But {line}", option=error.option) from error


@contextlib.contextmanager
def without_starting(original: MonarchTrainer.Config) -> Generator[StartCheck]:
    """Yield the check for a command that takes no lock, and starts no run."""
    with looking_at(with_checkpoints(original)) as (saved, checkpoint), on_chosen_devices(original.monarch) as notes:
        yield StartCheck(original, saved, checkpoint, device_notes=notes)
