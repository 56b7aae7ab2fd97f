"""Ways to extend TorchTitan. Each function adds one to a configuration, and notes its calls under its own name.

A note of the kind ``kept ...`` counts steps in a state that must survive a failure.
"""

import collections
import itertools
import os
import threading
from pathlib import Path

import torch
import torchtitan.trainer
from torch.utils.data import DataLoader, DistributedSampler

from tests.support import titan
from tests.support.parity import kit
from tests.support.parity.kit import extended, note
from tests.support.titan import CHECKPOINTER, GENERATOR, core, optim


def _generator(function):
    return type("OwnGenerator", (), {GENERATOR: function})


def _stock_generator(trainer, data):
    return getattr(torchtitan.trainer.Trainer, GENERATOR)(trainer, data)


def _with_core(config, mixin):
    return extended(config, titan.with_core(mixin, type(config)._owner))


# Trainers ------------------------------------------------------------------------------------------------------------


def extended_step(config):
    class Decaying:
        def train_step(self, data_iterator):
            result = super().train_step(data_iterator)
            note("extended_step", titan.finished_steps(self))
            with torch.no_grad():
                core(self).model_parts[0].norm.weight.mul_(self.config.decay)
            return result

    return extended(config, Decaying, decay=0.99)


def any_names(config):
    names = ["context", "manager", "callbacks", "place", "membership", "end_was_forced", "_joined", "_stepped"]
    if titan.MINOR > 3:
        names += ["step", "device", "optimizers", "checkpointer", "loss_fn"]

    class Named:
        def __init__(self, config):
            super().__init__(config)
            for name in names:
                setattr(self, name, name)

        def log(self, text):
            note("any_names", text)

        warm_up = must_save_now = _save_checkpoint = _inner_step = log

        def train_step(self, data_iterator):
            for method in (self.log, self.warm_up, self.must_save_now, self._save_checkpoint, self._inner_step):
                method([getattr(self, name) for name in names])
            return super().train_step(data_iterator)

    return extended(config, Named)


def state_loaded_in_place(config):
    class Stateful:
        seen = torch.zeros(1)

        def state_dict(self):
            return super().state_dict() | {"seen": self.seen}

    class Counting:
        def train_step(self, data_iterator):
            note("kept state_loaded_in_place", core(self).seen.add_(1).item())
            return super().train_step(data_iterator)

    return extended(_with_core(config, Stateful), Counting)


def registered_state(config):
    class Registering:
        def __init__(self, config):
            super().__init__(config)
            self.tally = core(self).checkpointer.states["tally"] = {"steps": torch.zeros(1)}

        def train_step(self, data_iterator):
            note("kept registered_state", self.tally["steps"].add_(1).item())
            return super().train_step(data_iterator)

    return extended(config, Registering)


def wrapped_generator(config):
    def generator(self, data):
        assert data is self.dataloader
        return _stock_generator(self, (note("wrapped_generator") or each for each in data))

    return extended(config, _generator(generator))


def own_step_with_metrics(config):
    class OwnStep:
        def forward_backward_step(self, data):
            return titan.backward(self, data), {"tokens": kit.LENGTH}

        def train_step(self, data_iterator):
            loss, metrics = self.forward_backward_step(next(data_iterator))
            note("own_step_with_metrics", metrics)
            titan.update(self, loss)

    return extended(config, OwnStep)


def own_passes(config):
    class OwnPasses:
        def train_step(self, data_iterator):
            note("own_passes")
            titan.update(self, titan.backward(self, next(data_iterator)))

    return extended(config, OwnPasses)


def own_build(config):
    config = extended(config, type("Built", (), {}))
    build = type(config).build

    def noting_build(self, **keywords):
        trainer = build(self, **keywords)
        note("own_build")
        return trainer

    type(config).build = noting_build
    return config


def own_end(config):
    class Ending:
        def should_continue_training(self):
            note("own_end")
            return titan.finished_steps(self) < 10

    return extended(config, Ending)


# Loops ---------------------------------------------------------------------------------------------------------------


def wrapped_loop(config):
    class Wrapping:
        def train(self):
            note("wrapped_loop", titan.finished_steps(self))
            super().train()
            note("wrapped_loop", titan.finished_steps(self))

    return extended(config, Wrapping)


def while_loop(config):
    """It neither loads nor saves, and its step has another signature."""

    class Looping:
        def train_step(self, batches, name):
            super().train_step(batches)
            return name

        def train(self):
            batches = getattr(self, GENERATOR)(self.dataloader)
            while self.should_continue_training():
                titan.count_step(self)
                note(self.train_step(batches, "while_loop"))

    return extended(config, Looping)


def loop_over_the_dataloader(config):
    class Iterating:
        def train(self):
            core(self).checkpointer.load()
            for data in self.dataloader:
                titan.count_step(self)
                self.train_step(_stock_generator(self, [data]))
                note("loop_over_the_dataloader")
                if not self.should_continue_training():
                    break
            core(self).checkpointer.save(titan.finished_steps(self), last_step=True)

    return extended(config, Iterating)


def epochs(config):
    class Short:
        def __iter__(self):
            return itertools.islice(super().__iter__(), 5 - self.read % 5)

    class Epochs:
        def train(self):
            core(self).checkpointer.load()
            batches = getattr(self, GENERATOR)(self.dataloader)
            while self.should_continue_training():
                titan.count_step(self)
                try:
                    self.train_step(batches)
                except titan.DataloaderExhaustedError:
                    note("epochs")
                    batches = getattr(self, GENERATOR)(self.dataloader)
                    self.train_step(batches)

    config.dataloader = extended(config.dataloader, Short)
    return extended(config, Epochs)


# Components ----------------------------------------------------------------------------------------------------------


def own_loss(config):
    class Penalized:
        def __call__(self, logits, *arguments, **keywords):
            note("own_loss")
            loss, metrics = super().__call__(logits, *arguments, **keywords)
            return loss + logits.square().mean() / 10, metrics

    config.loss = extended(config.loss, Penalized)
    return config


def own_optimizer(config):
    class Signs(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self, closure=None):
            for group in self.param_groups:
                for weight in group["params"]:
                    direction = self.state[weight].setdefault("direction", torch.zeros_like(weight))
                    weight.sub_(group["lr"] * direction.lerp_(weight.grad, 0.1).sign())

    class Container:
        def __init__(self, config, **keywords):
            super().__init__(config, **keywords)
            self.optimizers = [Signs(each.param_groups, {}) for each in self.optimizers]
            self.updates = 0

        def step(self, closure=None):
            self.updates += 1
            note("kept own_optimizer", self.updates)
            super().step()

        def state_dict(self):
            return super().state_dict() | {"updates": self.updates}

        def load_state_dict(self, state):
            self.updates = state.pop("updates")
            super().load_state_dict(state)

    optim(config).optimizer = extended(optim(config).optimizer, Container)
    return config


def own_metrics(config):
    class Chatty:
        def log(self, step, *arguments, **keywords):
            note("own_metrics", step)
            self.logger.log({"sample": "a text"}, step)
            super().log(step, *arguments, **keywords)

        def log_async(self, step, *arguments, **keywords):  # its place on TorchTitan 0.5
            note("own_metrics", step)
            for logger in self.loggers:
                logger.log({"sample": "a text"}, step)
            super().log_async(step, *arguments, **keywords)

    config.metrics = extended(config.metrics, Chatty)
    return config


def own_checkpointer(config):
    class Listing:
        def __init__(self, config, **keywords):
            super().__init__(config, **keywords)
            self._saves = []

        def save(self, curr_step, last_step=False):
            if saved := super().save(curr_step, last_step):
                assert Path(self.folder, f"step-{curr_step}", ".metadata").exists()
                self._saves.append(curr_step)
                note("own_checkpointer", self._saves)
            return saved

    setattr(config, CHECKPOINTER, extended(getattr(config, CHECKPOINTER), Listing, label="mine"))
    return config


def distributed_sampler(config):
    class Sampled:
        def __iter__(self):
            self.rows = list(DistributedSampler(range(1000)))
            note("distributed_sampler")
            return super().__iter__()

    config.dataloader = extended(config.dataloader, Sampled)
    return config


def second_dataloader(config):
    class Evaluating:
        def __init__(self, config):
            super().__init__(config)
            note("second_dataloader", self.config.dataloader.build(dp_world_size=1, dp_rank=0).state_dict())

    return extended(config, Evaluating)


def workers_with_a_closure(config):
    class Workers:
        def __iter__(self):
            note("workers_with_a_closure")
            for data in DataLoader(self.rows[self.read :], num_workers=2, collate_fn=lambda rows: kit.batch(rows[0])):
                self.read += 1
                yield data

    config.dataloader = extended(config.dataloader, Workers)
    return config


def state_that_is_shared_with_the_loader(config):
    class Sharing:
        def __iter__(self):
            note("state_that_is_shared_with_the_loader")
            return super().__iter__()

        def state_dict(self):
            return vars(self).setdefault("state", {})

        def load_state_dict(self, state):
            self.state = state

        read = property(lambda self: self.state["read"], lambda self, read: self.state_dict().update(read=read))

    config.dataloader = extended(config.dataloader, Sharing)
    return config


# The process ---------------------------------------------------------------------------------------------------------


def patch_in_the_function(config):
    forward = torch.nn.RMSNorm.forward

    def halved(self, x):
        note("patch_in_the_function")
        return forward(self, x) / 2

    torch.nn.RMSNorm.forward = halved
    return config


def variables_and_a_lock(config):
    class Locking:
        def __iter__(self):
            with self.config.lock:
                note("variables_and_a_lock", self.config.sizes)
            return super().__iter__()

    sizes = " ".join(os.environ[name] for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "RANK"))
    config.dataloader = extended(config.dataloader, Locking, sizes=sizes, lock=object())
    config.dataloader.lock = threading.Lock()
    return config


# Those that are refused with several replicas ------------------------------------------------------------------------


def rank_from_torch_distributed(config):
    class ByWorld:
        def __iter__(self):
            note("rank_from_torch_distributed")
            self.rows = range(torch.distributed.get_rank(), 1000, torch.distributed.get_world_size())
            return super().__iter__()

    config.dataloader = extended(config.dataloader, ByWorld)
    return config


def prefetching_generator(config):
    def generator(self, data):
        note("prefetching_generator")
        ahead = collections.deque()
        for each in _stock_generator(self, data):
            ahead.append(each)
            if len(ahead) > 2:
                yield ahead.popleft()

    return extended(config, _generator(generator))


def loop_over_a_range(config):
    class Ranging:
        def train(self):
            batches = getattr(self, GENERATOR)(self.dataloader)
            for step in range(1, self.config.training.steps + 1):
                self.step = step
                self.train_step(batches)
                note("loop_over_a_range", step)

    return extended(config, Ranging)


# Those that are always refused ---------------------------------------------------------------------------------------


def own_checkpoint_writer(config):
    class Writing:
        def __init__(self, config, **keywords):
            super().__init__(config, **keywords)
            note("own_checkpoint_writer")

        def dcp_save(self, state, checkpoint_id, **_):
            torch.distributed.checkpoint.save(state, checkpoint_id=checkpoint_id)

    setattr(config, CHECKPOINTER, extended(getattr(config, CHECKPOINTER), Writing))
    return config


def loop_without_train_step(config):
    class Inline:
        def train(self):
            for data in itertools.islice(getattr(self, GENERATOR)(self.dataloader), self.config.training.steps):
                titan.count_step(self)
                titan.update(self, titan.backward(self, data))

    return extended(config, Inline)
