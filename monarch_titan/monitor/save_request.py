"""The two ends of ``monarch-titan save``: the command asks until the controller has seen the checkpoint complete."""

from __future__ import annotations

import json
from pathlib import Path

from monarch_titan.checkpoints.folder.resume_choice import newest
from monarch_titan.checkpoints.folder.step_files import read_manifests
from monarch_titan.control import events
from monarch_titan.control.folder import requests
from monarch_titan.errors import RunFailed
from monarch_titan.monitor.saved_checkpoints import SavedCheckpoints
from monarch_titan.resume.read_only import find_run


class SaveProgress:
    """Follows a start's events. With a bucket, a checkpoint is safe only once it is uploaded."""

    def __init__(self, *, has_bucket: bool) -> None:
        self._has_bucket = has_bucket
        self._checkpoints = SavedCheckpoints()
        self._uploaded = 0
        self._write_failure: events.WriteFailed | None = None
        self._upload_error = ""

    def __call__(self, event: events.Event) -> None:
        self._checkpoints(event)
        match event:
            case events.WriteFailed(again=False) if event.step:
                self._write_failure = event
            case events.CheckpointUploaded():
                self._uploaded = event.step
                self._upload_error = ""
            case events.UploadFailed():
                self._upload_error = f"{event.url}: {event.error}"

    def answer(self, step: int) -> str:
        """Return as JSON the first safe checkpoint from a step on, or why there is none. It is empty while waiting."""
        saved = next((each.step for each in self._checkpoints.complete if each.step >= step and each.cost), 0)
        if saved and self._has_bucket and self._uploaded < saved:
            error = f"step {saved} is in dump_folder, but its upload has failed: {self._upload_error}"
            return json.dumps({"error": error} if self._upload_error else {})
        if saved:
            return json.dumps({"step": self._uploaded if self._has_bucket else saved})
        failure = self._write_failure
        if failure is not None and failure.step >= step:
            return json.dumps(
                {"error": f"replica {failure.replica} could not save step {failure.step}: {failure.error}"}
            )
        return json.dumps({})


def save_and_wait(folder: Path) -> int:
    """Make the run in a folder save, and return that step. Raises RequestRefused and RunFailed."""
    if (answer := requests.ask(folder, {"save": True})) == requests.NO_ANSWER:
        raise RunFailed(answer)
    first = int(answer)
    while True:
        try:
            answer = requests.ask(folder, {"saved_since": first})
        except requests.RequestRefused as refused:  # the run may have ended with that checkpoint
            if (last := newest(find_run(folder).all_checkpoints(), manifests_of=read_manifests).step) >= first:
                return last
            raise RunFailed(f"no checkpoint was saved: {refused}") from refused
        reply = {} if answer == requests.NO_ANSWER else json.loads(answer)
        if "error" in reply:
            raise RunFailed(reply["error"])
        if "step" in reply:
            return reply["step"]
