"""``demo --damage`` says what it does."""

from types import SimpleNamespace

import torch

from monarch_titan.training.demo_damage import Damage
from tests.support.made_events import STARTED, fold


def test_damage_is_announced_once():
    summary = fold(STARTED)
    context = SimpleNamespace(replica=1, attempt=0, rank=1, report=summary)
    damage = Damage(replica=1, rank=1, step=30)
    for step in (29, 30, 30):
        damage.trainer = SimpleNamespace(context=context, step=step, model_parts=[torch.nn.Linear(2, 2)])
        damage.on_step()
    (note,) = summary.notes
    assert note.text.startswith("fault injected: weight damage to replica 1 rank 1")
