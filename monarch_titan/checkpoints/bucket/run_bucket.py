"""Decides whether a run's folder and a URL hold the same run, and keeps the bucket's history up to date.

A folder may follow the bucket if the run has resumed elsewhere with the same absolute ``dump_folder`` and the same
training options, and the folder has no later steps of its own. Training options are all but ``training.steps``,
``hf_assets_path`` and the tables ``monarch``, ``parallelism``, ``comm``, ``checkpoint``, ``metrics`` and ``profiler``.
Setting ``checkpoint.load_step``, ``exclude_from_loading`` or ``monarch.skip_data`` counts too.
On another release of TorchTitan, only the options that both releases have written into ``config.toml`` are compared.
That misses one that was unset before, and the batch size of a run of TorchTitan 0.3.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from monarch_titan.checkpoints.bucket.layout import HISTORY, complete_steps, read_history, steps_of
from monarch_titan.checkpoints.bucket.objects import Bucket, BucketError
from monarch_titan.checkpoints.bucket.owner import BucketOwner, UrlInUse
from monarch_titan.checkpoints.folder.announced import AnnouncedCheckpoints
from monarch_titan.checkpoints.folder.history import HistoryUnreadable, NewerLayout, RunHistory
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.timeouts import BUCKET_PROBE_SECONDS


class OtherRun(BucketError):
    """The URL has another run than the folder, or another continuation of it."""


class RunBucket:
    """The bucket of one start, whose id is ``start``."""

    def __init__(self, bucket: Bucket, folder: RunFolder, start: str, announced: AnnouncedCheckpoints) -> None:
        self.bucket = bucket
        self.folder = folder
        self.start = start
        self.announced = announced
        self.owner = BucketOwner(bucket.with_timeout(BUCKET_PROBE_SECONDS), folder, start)
        self.compared = False
        """Whether the two histories have been compared. After an outage at the start, an upload does that."""
        self.on_refusal: Callable[[str], None] = lambda line: None
        """Gets a line if the bucket turns out to have another history, after an outage at the start."""
        self.last_folder = ""
        """The ``dump_folder`` of the bucket's last earlier start that belongs to the chosen history."""

    def compare(self, here: RunHistory, say: Callable[[str], None], *, saves: bool) -> RunHistory:
        """Return the history to resume, given the history of the folder's steps. Nothing is written.

        Args:
            say: gets a line for the user before a long wait.
            saves: whether the start will write to the bucket, so that no other start may be alive.

        Raises:
            ConfigError: the start must not use the URL.
            OSError: the bucket is unreachable.
        """
        try:
            if saves:
                self.owner.wait_until_free(say)
            there = read_history(self.bucket)
            listing = self.bucket.sizes()
            if not there.starts:
                self._require_unused(listing)
            history = self._agree(here, there, listing, saves=saves)
        except (UrlInUse, OtherRun, HistoryUnreadable) as error:
            raise self.refusal(error) from error
        self.compared = True
        known = history.ids
        self.last_folder = next((start.folder for start in reversed(there.starts) if start.id in known), "")
        return history

    def claim(self, here: RunHistory) -> RunHistory:
        """Become or stay the URL's owner, and return its history. Raises OSError, also if the run has moved on."""
        there = read_history(self.bucket)
        if there != here and there.starts:
            listing = self.bucket.sizes()
            if here.run != there.run or _has_moved_on(here, there, listing):
                raise OtherRun("another run, or this run in another dump_folder, has started there")
            if not self.compared:
                self._require_nothing_abandoned(here, there, listing)
        self.owner.claim()
        self.compared = True
        return there

    def publish(self) -> RunHistory:
        """Write the folder's history to the bucket, and return it. Raises OSError as ``claim`` does."""
        here = self.folder.history()
        if self.start not in here.ids:
            raise BucketError(f"{self.folder.starts} was removed or replaced")
        if self.claim(here) != here:
            self.bucket.write(HISTORY, here.to_json())
        return here

    def refusal(self, error: UrlInUse | OtherRun | HistoryUnreadable) -> ConfigError:
        """Return the line that refuses a start, with the ways out."""
        match error:
            case UrlInUse():
                rule = "be a URL that no other run is using"
                branch = f"monarch-titan branch {self.bucket.url} NEW_FOLDER"
                remedy = f"stop that run, use another URL for a new run, or begin an experiment with {branch}"
            case OtherRun():
                rule = f"be empty or belong to the run in {self.folder.path}"
                remedy = "use another URL to resume this folder, or an empty dump_folder to resume the bucket's run"
            case NewerLayout():
                rule = "have a known layout"
                remedy = "update monarch-titan"
            case _:
                rule = f"have an intact {HISTORY}"
                remedy = f"replace it with {self.folder.starts.name} of the run's last dump_folder, or use another URL"
        return self.bucket.refusal(rule, f"{error}: {remedy}.")

    def _require_unused(self, listing: Collection[str]) -> None:
        if not listing:
            self.bucket.require_existence()
        if foreign := [name for name in listing if name.startswith("step-")]:
            remedy = "use another URL; checkpoint.initial_load_path loads the weights of a checkpoint of TorchTitan"
            cause = f"it has {foreign[0]} and no {HISTORY}: {remedy}."
            raise self.bucket.refusal("have no checkpoints but a run's own", cause)

    def _agree(self, here: RunHistory, there: RunHistory, listing: Collection[str], *, saves: bool) -> RunHistory:
        """Choose the folder's history or the bucket's. Raises OtherRun if the choice would harm either."""
        if not (steps := self.folder.steps()):
            return there
        if not there.starts:
            return here
        if here.run != there.run:
            raise OtherRun("it has another run")
        if not _has_moved_on(here, there, listing):
            self._require_nothing_abandoned(here, there, listing)
            return here
        others = there.missing_in(here)
        fork = min(start.step for start in (*others, *here.missing_in(there)))
        if steps[-1] > fork:
            raise OtherRun(f"the run there has resumed from step {fork}, and this folder has its own step {steps[-1]}")
        if not saves and all(start.folder != str(self.folder.path.resolve()) for start in here.starts):
            return there  # as for an evaluation, which only downloads
        # The same command on another cluster has the same dump_folder and options. Anything else may be an experiment.
        if moved := [start.folder for start in others if start.folder != here.starts[-1].folder]:
            raise OtherRun(f"the run there has resumed from step {fork} in {moved[0] or 'another folder'}")
        if any(start.changed for start in others):
            raise OtherRun(f"the run there has resumed from step {fork} with other options")
        return there

    def _require_nothing_abandoned(self, here: RunHistory, there: RunHistory, listing: Collection[str]) -> None:
        """Raise OtherRun if starts that the bucket does not know would abandon the steps of another folder."""
        for step in steps_of(there, listing):
            saver = there.start_of(step)
            successor = here.start_of(step)
            if saver.folder not in ("", successor.folder):
                raise OtherRun(
                    f"it has step {step} of {saver.folder}, and this folder has gone on from {successor.step}"
                )


def _has_moved_on(here: RunHistory, there: RunHistory, listing: Collection[str]) -> bool:
    """Return whether a start that the folder does not know has saved a step. Starts that saved none are ignored."""
    unknown = there.ids - here.ids
    return any(start in unknown for _, start in complete_steps(listing))


def require_no_run(url: str, option: str) -> None:
    """Raise ConfigError if a URL has a run, whose steps TorchTitan's own checkpointer could take for its own."""
    try:
        bucket = Bucket(url, option)
        has_run = bucket.read(HISTORY) is not None
    except (OSError, ConfigError):  # TorchTitan takes other URLs too, and reports its own errors
        return
    if has_run:
        raise bucket.refusal(
            "have no run of monarch-titan under torchrun", "use another URL, or start without torchrun."
        )
