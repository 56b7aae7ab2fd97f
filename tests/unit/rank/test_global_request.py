"""What replicas agree on is the same for all of them, whoever wished it."""

import itertools
import math

import pytest

from monarch_titan.control.events import ReplicaFailed, Scaled, Step
from monarch_titan.errors import CallbackFailed
from monarch_titan.monitor.observers import callback_observer
from monarch_titan.options.sections import Monarch
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.training.callback import Callback
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.threads.run import CHECKPOINTS, WITHOUT_PEERS

NOBODY = (0.0, 0.0)


def test_every_wish_counts_once_and_the_first_learning_rate():
    wishes = [
        GlobalRequest(),
        GlobalRequest(saves=True),
        GlobalRequest(ends=True, lr_factor=0.25),
        GlobalRequest(lr_factor=0.5),
    ]
    for members in itertools.product([True, False], repeat=len(wishes)):
        there = [wish for wish, is_there in zip(wishes, members, strict=True) if is_there]
        codes = [wish.encode() if is_there else NOBODY for wish, is_there in zip(wishes, members, strict=True)]
        agreed = GlobalRequest.merge(codes)
        assert agreed.ends == any(wish.ends for wish in there)
        assert agreed.saves == any(wish.saves for wish in there)
        assert agreed.lr_factor == next((wish.lr_factor for wish in there if wish.lr_factor), 0.0)


class Watching(Callback):
    """Notes what the controller tells it."""

    told: list[str] = []  # noqa: RUF012 (for the test to read)

    def __init__(self, fails_at: float = math.inf):
        self.fails_at = fails_at

    def on_failure(self, failure):
        self.told.append(f"failure of {failure.replica}")

    def on_replicas(self, wanted):
        if wanted >= self.fails_at:
            raise ValueError("too many")
        self.told.append(f"{wanted} replicas")


def test_controller_tells_those_that_want_to_know():
    assert callback_observer(Monarch(callbacks=["monarch_titan.Callback"])) is None
    config = Monarch(callbacks=[f"{__name__}.Watching"], callback_options={"Watching": {"fails_at": 9}})
    react = callback_observer(config)
    each = {"from_replicas": 1, "reason": "test"}
    failed = ReplicaFailed(replica=2, attempt=0, rank=0, step=3, cause="", log="", action="respawn")
    for event in (Step(replica=0, step=1, loss=1, tokens=1, seconds=1), failed, Scaled(to_replicas=4, **each)):
        react(event)
    assert Watching.told == ["failure of 2", "4 replicas"]
    with pytest.raises(CallbackFailed, match=r"Watching.on_replicas raised ValueError: too many"):
        react(Scaled(to_replicas=9, **each))


def test_ranks_without_peers_end_together_when_one_has_had_enough(run, monkeypatch):
    """Each may go by a clock of its own, and would wait for the others for ever."""
    monkeypatch.setattr(MonarchTrainer, "should_continue_training", lambda _: True)
    monkeypatch.setattr("monarch_titan.training.loop.on_all_ranks", lambda *_: run.replicas[0].trainer.step < 3)
    run.train(*WITHOUT_PEERS, CHECKPOINTS)
    assert len(run.inputs) == 3
    assert run.checkpoint(3).exists()
