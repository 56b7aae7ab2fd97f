"""A subclass of TorchTitan's own trainer that adds to its checkpointer, and whose embedding is frozen."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import torch
from torchtitan.trainer import Trainer

import monarch_titan as mt
from monarch_titan.rank.tensors import digest, local
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.titan import core, current_step

NOTES = Path("notes.jsonl")


class Teacher:
    """An average of one weight, with an optimizer that has no state before its first step."""

    def __init__(self, weight):
        self.weight, self.average = weight, torch.nn.Parameter(torch.zeros_like(weight))
        self.optimizer, self.steps = torch.optim.SGD([self.average], lr=0.1, momentum=0.5), 0

    def update(self):
        self.average.grad = self.average.detach() - self.weight.detach()
        self.optimizer.step()
        self.steps += 1

    def state_dict(self):
        torch.distributed.all_reduce(torch.zeros(1))  # as for a mean over ranks
        momentum = self.optimizer.state[self.average].get("momentum_buffer", torch.zeros_like(self.average))
        return {"average": self.average.detach(), "momentum": momentum, "steps": self.steps}

    def load_state_dict(self, state):
        self.optimizer.state[self.average]["momentum_buffer"], self.steps = state["momentum"], state["steps"]


class Lessons:
    """A trainer's teacher and a count. It notes their state after each step, and before the first after a recovery."""

    def __init__(self, trainer):
        self.trainer = trainer
        self.frozen = core(trainer).model_parts[0].tok_embeddings.weight
        self.teacher = core(trainer).checkpointer.states["ema"] = Teacher(core(trainer).model_parts[0].lm_head.weight)
        self.first, self.late = True, torch.zeros(())

    def prepare(self):
        """As weights that only the first start loads."""
        local(self.frozen).mul_(1.5)

    def note_recovery(self):
        if self.first and self.trainer.context.attempt:
            self._note("recovered")
        self.first = False

    def update(self):
        self.teacher.update()
        self.late += 1
        self._note("trained")

    def _note(self, kind):
        state = self.teacher.state_dict()
        assert self.late.item() == state["steps"]
        values = [
            self.trainer.context.rank,
            state["steps"],
            digest([state["average"], state["momentum"]]),
            digest([self.frozen]),
        ]
        with NOTES.open("a", encoding="utf-8") as file:
            file.write(json.dumps([kind, *values]) + "\n")


class Distilling(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.lessons = Lessons(self)

    def train_step(self, data):
        if current_step(self) == 1:
            self.lessons.prepare()
        self.lessons.note_recovery()
        super().train_step(data)
        self.lessons.update()


class Teaching(mt.Callback):
    """Does the same for the stock trainer, which may return within a window."""

    def on_begin(self):
        self.lessons = Lessons(self.trainer)
        core(self.trainer).checkpointer.states["late"] = self.lessons.late
        if not self.trainer.context.attempt:
            self.lessons.prepare()

    def on_step(self):
        self.lessons.note_recovery()
        self.lessons.update()


class Late(mt.Callback):
    """Registers one more object, after the state is loaded."""

    def on_begin(self):
        core(self.trainer).checkpointer.states["late"] = self.trainer.lessons.late


class Constructed(MonarchTrainer):
    """Has TorchTitan's constructor."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass

    def __init__(self, config):
        super().__init__(config)


def freezing(parallelize, model, **arguments):
    model.tok_embeddings.requires_grad_(False)
    return parallelize(model, **arguments)
