"""The model and the trainers of ``make bench-overlap``. As a program, it is a replica of TorchTitan's TorchFT trainer.

Replica 0 appends the times of each step to the file ``NOTES``. Only its odd steps overlap the sum.
"""

from __future__ import annotations

import functools
import json
import os
import time
from collections.abc import Callable
from typing import Any

import torch
import torchft
from torch.distributed.fsdp import FSDPModule

from monarch_titan import Callback
from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.titan import installed
from monarch_titan.titan.base_adapter import adapter_of
from tests.bench.compare_peers import with_torchft
from tests.support.in_trainers.networked import NetworkedTrainer, trained_by
from tests.support.titan import model_of, shrink

LAYERS = 32
WIDTH = 192
WORDS = 5000
"""The embedding and the output layer have 7% of the parameters each, as in Llama 3 8B."""


def llama3() -> Any:
    config = llama3_debug_diloco()
    model = model_of(config)
    shrink(model, layers=LAYERS, dim=WIDTH)
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = WORDS
    config.loss.loss_fn.global_vocab_size = WORDS
    return config


def networked() -> NetworkedTrainer.Config:
    return trained_by(NetworkedTrainer.Config, llama3())


def lasting(forward: Callable[..., torch.Tensor], seconds: float) -> Callable[..., torch.Tensor]:
    """Make a layer's backward pass last this long, and its forward pass half. FSDP's work and the sum's come on top."""
    end = 0.0

    def begin(duration: float) -> None:
        nonlocal end
        end = time.monotonic() + duration

    def wait(*_: object) -> None:
        time.sleep(max(0.0, end - time.monotonic()))

    def run(inputs: torch.Tensor, *arguments: Any, **keywords: Any) -> torch.Tensor:
        begin(seconds / 2)
        inputs = inputs.view_as(inputs)
        inputs.register_hook(wait)
        output = forward(inputs, *arguments, **keywords)
        output.register_hook(lambda _: begin(seconds))
        wait()
        return output

    return run


class Stopwatch:
    """Times a trainer's steps from one forward pass to the next, so that all work between them counts."""

    def __init__(self, trainer: Any, replica: int) -> None:
        self._trainer = trainer
        self._file = os.devnull if replica else os.environ["NOTES"]
        self._began = 0.0
        self._forward_end = 0.0
        self._backward_end = 0.0
        self.sum_seconds = 0.0
        (model,) = trainer.model_parts
        for layer in model.layers.values():
            layer.forward = lasting(layer.forward, float(os.environ["LAYER_SECONDS"]))
        model.register_forward_pre_hook(self._begin_step)
        model.register_forward_hook(lambda *_: setattr(self, "_forward_end", time.monotonic()))
        embedding = model.tok_embeddings.weight
        embedding.register_post_accumulate_grad_hook(lambda _: setattr(self, "_backward_end", time.monotonic()))

    def _begin_step(self, *_: object) -> None:
        now = time.monotonic()
        if self._began:
            with open(self._file, "a", encoding="utf-8") as file:
                backward = self._backward_end - self._forward_end
                print(json.dumps([now - self._began, backward, self.sum_seconds]), file=file)
        self._began = now
        self.sum_seconds = 0.0

    @property
    def overlaps(self) -> bool:
        return self._trainer.step % 2 == 1


class Timing(Callback):
    """Times our trainer and its sums."""

    def on_begin(self) -> None:
        watch = Stopwatch(self.trainer, self.trainer.context.replica)
        sync = adapter_of(self.trainer).loop.sync
        sync._overlap._has_user_code = "USER_CODE" in os.environ  # the stopwatch is none that a job would have
        begin_passes = sync._overlap.begin_passes
        send = sync._overlap._send
        sum_buffer = sync._exchange.sum

        def timed_sum(*arguments: Any) -> Any:
            begin = time.monotonic()
            result = sum_buffer(*arguments)
            watch.sum_seconds += time.monotonic() - begin
            return result

        def send_and_wait(*arguments: Any) -> None:
            send(*arguments)
            if not watch.overlaps:  # or the checks of the step would still overlap the sum
                sync._overlap._buffer._bucket_sums[-1]()

        sync._overlap._send = send_and_wait
        sync._overlap.begin_passes = lambda weight, overlaps: begin_passes(weight, overlaps=overlaps and watch.overlaps)
        sync._exchange.sum = timed_sum


def train_with_torchft() -> None:
    """On a CPU, its hook blocks the backward pass. So odd steps wait for the sums after it, as a GPU's stream would."""
    installed.compat().start_logging()
    torchft.Manager = functools.partial(torchft.Manager, hostname=os.environ["MASTER_ADDR"], init_sync=False)
    config = with_torchft()
    config.fault_tolerance.semi_sync_method = None
    config.checkpoint.enable = False
    trainer = config.build()
    watch = Stopwatch(trainer, config.fault_tolerance.replica_id)
    manager = trainer.ft_manager.manager
    modules = [each for each in trainer.model_parts[0].modules() if isinstance(each, FSDPModule)]
    passes = trainer.forward_backward_step

    def passes_with_sums(**keywords: Any) -> torch.Tensor:
        sums = []
        if watch.overlaps:
            for module in modules:
                module.set_all_reduce_hook(lambda gradients: sums.append(manager.allreduce(gradients)))
        else:
            trainer.ft_manager.maybe_set_all_reduce_hook(trainer.model_parts)
        loss = passes(**keywords)
        for work in sums:
            work.wait()
        return loss

    trainer.forward_backward_step = passes_with_sums
    trainer.train()
    assert manager.batches_committed() == 2 * config.training.steps
    manager.shutdown(wait=False)


if __name__ == "__main__":
    train_with_torchft()
