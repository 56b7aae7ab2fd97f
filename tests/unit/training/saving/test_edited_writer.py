"""A fork's edit of a method that replicas never call is named. An edit beside it is not."""

import pytest

from monarch_titan.training.saving import user_classes
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints


def dcp_save(self, *arguments, **keywords):
    """Upload each checkpoint."""


@pytest.mark.parametrize("is_edited", [False, True])
def test_writer_of_an_edited_file_counts_only_if_it_is_edited_itself(monkeypatch, is_edited):
    of_edited_file = {name: f"CheckpointManager.{name}" for name in user_classes.WRITERS}
    monkeypatch.setattr(user_classes, "users_methods", lambda kind: of_edited_file)
    if is_edited:
        monkeypatch.setattr(ReplicaCheckpoints, "dcp_save", dcp_save)
    checkpointer = type("Unbuilt", (ReplicaCheckpoints,), {"__init__": lambda _: None, "__del__": lambda _: None})()
    assert user_classes.unused_methods(checkpointer) == ["CheckpointManager.dcp_save"] * is_edited
