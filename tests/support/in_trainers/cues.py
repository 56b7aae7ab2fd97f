"""A callback with which a test orders the steps of different replicas, however fast the machine is."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import torch

import monarch_titan as mt
from monarch_titan.quorum.all_reduce import QuorumAllReduce
from monarch_titan.training.trainer import rank_of

WAIT_SECONDS = 90


def cues(*entries):
    """Return the options of a run with these cues, each as (replica, attempt, moment, step, *actions).

    A cue is played once, at the first such moment at or after its step. Moments: ``begin``, ``step``, ``exchange``,
    ``heal``. Actions: ``die``, ``diverge``, ``corrupt``, ``say WORD``, ``hear WORD``, ``expect REPLICA`` (to return).
    """
    text = json.dumps(json.dumps(entries))
    return f"monarch.callbacks=['{__name__}.Cues']", f"monarch.callback_options.Cues.entries={text}"


def back_by(step, victim=1):
    """Return the options with which replica 0 waits at a step until the victim is back, or waits to heal."""
    return cues((0, 0, "step", step, f"expect {victim}"))


class Cues(mt.Callback):
    def __init__(self, entries):
        self._entries = json.loads(entries)

    def state_dict(self):
        return {"replica": self.trainer.context.replica}

    def load_state_dict(self, state):
        if state["replica"] != self.trainer.context.replica:
            self._play("heal")

    def on_begin(self):
        total = QuorumAllReduce.sum
        QuorumAllReduce.sum = lambda *arguments: self._play("exchange") or total(*arguments)
        self._play("begin")

    def on_step(self):
        self._play("step")

    def _play(self, moment):
        context = self.trainer.context
        for entry in list(self._entries):
            if entry[:3] == [context.replica, context.attempt, moment] and self.trainer.step >= entry[3]:
                self._entries.remove(entry)
                if "die" in entry and self.trainer.checkpointer is not None:  # or timing would decide what is saved
                    self.trainer.checkpointer.maybe_wait_for_saving()
                for action in entry[4:]:
                    self._do(*action.split())

    def _do(self, verb, word=""):
        said = Path(f"said_{word}")
        match verb:
            case "die":
                os.kill(os.getpid(), signal.SIGKILL)
            case "diverge":  # the weights stay finite, and the next loss does not
                with torch.no_grad():
                    for weight in self.trainer.model_parts[0].parameters():
                        weight.mul_(1e12)
            case "corrupt":
                rank_of(self.trainer).membership.sync.fragments[0].state.globals[0].view(-1)[0] += (
                    1e-4  # too little for the guard
                )
            case "say":
                said.touch()
            case "hear":
                self._wait_until(said.exists)
            case "expect":
                events = Path(self.trainer.context.dump_folder).with_name("events.jsonl")
                back = re.compile(rf'"replica_(behind|rejoined)", "replica": {word}\b')
                self._wait_until(lambda: back.search(events.read_text(encoding="utf-8")))

    def _wait_until(self, holds):
        deadline = time.monotonic() + WAIT_SECONDS
        with self.trainer.context.progress.waiting():
            while not holds():
                assert time.monotonic() < deadline, "a cue has not come"
                time.sleep(0.05)
