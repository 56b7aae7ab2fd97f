"""The trainer and its adapter for TorchTitan 0.4.

TorchTitan's loop stays the loop. Model, optimizers and checkpointer belong to its engine, and the trainer offers them
under the names of 0.3. As in 0.3, ``step`` includes the step in progress, which the engine counts after the update.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import time
from collections.abc import Generator, Iterable, Iterator
from dataclasses import fields, replace
from datetime import timedelta
from typing import Any, cast

import torch
import torchtitan.trainer
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.checkpointer.base import DATALOADER, EMA, TRAIN_STATE
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.optim.utils import init_optim_state
from torchtitan.components.validator import Validator
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.observability.sdc_replayer import SDCReplayMismatch

from monarch_titan import upstream
from monarch_titan.errors import ConfigError
from monarch_titan.installation.stock import users_methods
from monarch_titan.options.overlay import derive
from monarch_titan.titan import moved_names
from monarch_titan.titan.base_adapter import (
    ADAPTER,
    BaseAdapter,
    adapt_float8_comm,
    adapter_of,
    forwarded,
    install_collectives,
    loss_divisor,
    sharded_loader,
)
from monarch_titan.titan.compat import read_whole_mxfp4_tensors
from monarch_titan.titan.contract import BuildShard
from monarch_titan.titan.hf.published_weights import use_published_weights
from monarch_titan.titan.hf.safetensors_folder import for_loading
from monarch_titan.titan.stepping.warm_up import run_pass
from monarch_titan.titan.text.tokenizer import tokenizer_config
from monarch_titan.titan.v4 import compat, cpu, loggers
from monarch_titan.titan.v4.checkpointer import Checkpointer
from monarch_titan.titan.v4.finite import FiniteClipper
from monarch_titan.titan.v4.float8.quantization import convert_model, enabled_converters
from monarch_titan.titan.v4.from_v3.migration import names_in_0_3
from monarch_titan.titan.v4.from_v3.positions import accept_positions_of_0_3
from monarch_titan.titan.v4.model_to_train import model_to_train
from monarch_titan.titan.v4.muon_config import use_muon
from monarch_titan.titan.v4.text_loader import LocalTextDataLoader
from monarch_titan.titan.v4.titan_options import titan_options

__all__ = ["Adapter", "Checkpointer", "Trainer", "canonical_fqn", "init_optim_state", "prepare"]

MOVED_METHODS = {
    "init_distributed": "__init__ of its engine_cls",
    "forward_backward_step": "forward_backward of its engine_cls",
    "pp_forward_backward_step": "forward_backward of its engine_cls",
    "post_dataloading_process": "the model's preprocess_inputs",
}
"""Methods of the trainer of 0.3 that nothing calls on 0.4, and their successors."""

FORWARDED_METHODS = {
    "batch_generator": "microbatch_generator",
    "state_dict": "state_dict of its engine_cls",
    "load_state_dict": "load_state_dict of its engine_cls",
}
"""Further such methods, which are still called in a subclass of MonarchTrainer."""

MOVED_SECTIONS = {
    "model_spec": "model",
    "optimizer": "optim.optimizer",
    "lr_scheduler": "optim.lr_scheduler",
    "checkpoint": "checkpointer",
    "activation_checkpoint": "activation_remat",
}
"""Fields of the configuration of 0.3 that nothing reads on 0.4, and their successors."""


class Trainer(torchtitan.trainer.Trainer):
    """TorchTitan's trainer with the names of 0.3. A subclass may have its own ``engine_cls``."""

    DataExhausted = DataloaderExhaustedError
    """Raised by ``train_step`` at the end of the data."""

    device = forwarded("engine.device")
    parallel_dims = forwarded("engine.parallelism_context")
    model_config = forwarded("engine.model_config")
    model_parts = forwarded("engine.model_parts")
    loss_fn = forwarded("engine.loss_fn")
    optimizers = forwarded("engine.optim.optimizers")
    lr_schedulers = forwarded("engine.optim.lr_schedulers")
    ntokens_seen = forwarded("engine.ntokens_seen")
    pp_schedule = forwarded("engine.pp_schedule")
    pp_has_first_stage = forwarded("engine.pp_has_first_stage")
    pp_has_last_stage = forwarded("engine.pp_has_last_stage")
    checkpointer = forwarded(f"{ADAPTER}.checkpointer")
    step = forwarded(f"{ADAPTER}.step")

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        _refuse_unused_overrides(cls)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and healing peers. A subclass may add to it."""
        return adapter_of(self).state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of ``state_dict``."""
        adapter_of(self).load_state_dict(state_dict)

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """Return the micro-batches of a dataloader."""
        return type(self).microbatch_generator(self, data_iterable)


class Adapter(BaseAdapter):
    """The contract of ``BaseAdapter`` on TorchTitan 0.4."""

    loop_step_increment = 0

    engine = forwarded("trainer.engine")
    device = forwarded("engine.device")
    lr_schedulers = forwarded("engine.optim.lr_schedulers")
    model_parts = forwarded("engine.model_parts")
    optimizers = forwarded("engine.optim.optimizers")
    parallel_dims = forwarded("engine.parallelism_context")
    pp_has_last_stage = forwarded("engine.pp_has_last_stage")

    _clock_started = False
    _has_data = False
    _finite_clipper: FiniteClipper | None = None
    _completed_before: int | None = None
    """During a step: the engine's count without that step."""

    @contextlib.contextmanager
    def building(self, config: Any) -> Generator[None]:
        self._unlogged_tokens = 0
        self._logged_at = time.perf_counter()
        self.enclose("engine_cls", self._build_engine)
        self._watch_old_methods()
        self._validates_all = False
        yield
        loggers.log_within_step(self.metrics_processor)
        for_loading(getattr(self.checkpointer, "sd_adapter", None))
        if self._validates_all:
            config.validator.steps = self.validator.config.steps = -1  # type: ignore[attr-defined]
            self.validator.dl_config.repeat = False  # type: ignore[attr-defined]

    def _build_engine(self, engine_cls: Any, config: Any, **runtime: Any) -> Any:
        """Build the engine, which forms the process group. The user's overrides are applied by now."""
        engine = self.engine = engine_cls(config, **runtime)
        engine.has_quantization |= bool(enabled_converters(config))  # no bfloat16 MFU with FP8 layers
        engine.optim_step = functools.partial(self._update_parameters, engine.optim_step)
        engine.forward_backward = functools.partial(self._note_loss_tokens, engine.forward_backward)
        compat.before_checkpointer(engine, self._after_optimizers)
        if self.replica_checkpointer is not None:
            self._become_replica()
            config.dataloader = sharded_loader(config.dataloader, config.monarch.data_shards, self._open_after_model)
        return engine

    def _open_after_model(self, build: BuildShard) -> Any:
        """Delay opening the data until the model exists.

        TorchTitan builds its dataloader before the model, so it gets ``build`` as a placeholder, which
        ``_after_optimizers`` replaces. A dataloader that a user's code builds later is opened at once.
        """
        return self._open_data(build) if self._has_data else build

    def _after_optimizers(self) -> dict[str, Any]:
        """Open the replica's data and choose the checkpointer. Return the trainer's states for checkpoints."""
        config = self.config
        engine = self.engine
        if config.debug.deterministic:  # TorchTitan has put torch's flex attention back, which cannot train on a CPU
            cpu.install_kernels()
        for model in self.model_parts:
            install_collectives(model, config, aliases=names_in_0_3)
        if not moved_names.read(config, "optim.enable_cuda_graph"):  # a captured update runs no Python
            self._finite_clipper = FiniteClipper(engine.optim.gradient_clipper, lambda: (engine.loss, self.step))
            engine.optim.gradient_clipper = self._finite_clipper  # type: ignore[assignment]
        if self.replica_checkpointer is not None:
            build = cast("BuildShard", self.dataloader)  # see _open_after_model
            self.dataloader = self._open_data(build)
            self._has_data = True
            config.checkpointer = config.checkpointer and self.replica_checkpointer(config.checkpointer)
            engine.output_dir = config.dump_folder  # a spare has become a replica
        elif type(config.checkpointer) is CheckpointManager.Config:
            config.checkpointer = derive(config.checkpointer, Checkpointer.Config)
        if config.checkpointer is not None:
            config.checkpointer.last_save_model_only |= config.checkpointer.last_save_in_hf
        if type(config.validator) is Validator.Config and config.validator.steps == -1:
            # Its constructor refuses -1 for several ranks, which could hang. MonarchTrainer ends them together.
            config.validator = replace(config.validator, steps=1)
            self._validates_all = True
        return {TRAIN_STATE: self.train_state(), DATALOADER: self.dataloader}

    # The trainer of 0.3 ----------------------------------------------------------------------------------------------

    @property
    def checkpointer(self) -> Any:
        """The engine's checkpointer, or None if checkpoints are off."""
        return getattr(self.engine, "checkpointer", None)

    @property
    def logger(self) -> Any:
        """The logger that gets the metrics."""
        return loggers.logger_of(self.metrics_processor)

    @logger.setter
    def logger(self, logger: Any) -> None:
        loggers.set_logger(self.metrics_processor, logger)

    @property
    def step(self) -> int:
        """The number of the step in progress or, between steps, of the last one."""
        return self.engine.num_completed_steps + self._uncounted

    @step.setter
    def step(self, step: int) -> None:
        if self.metrics_processor.step_last_log is not None:  # or skipped steps would count in TorchTitan's averages
            self.metrics_processor.step_last_log += step - self.step
        uncounted = self._uncounted
        self.engine.num_completed_steps = step - uncounted
        self._completed_before = step - 1 if uncounted else None

    @property
    def _uncounted(self) -> int:
        """1 from the start of a step until the engine, or a user's step, has counted it."""
        return int(self.engine.num_completed_steps == self._completed_before)

    def state_dict(self) -> dict[str, Any]:
        self._require_finite(wait=True)
        return self.engine.state_dict() | {"step": self.step}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.step = state_dict["step"]
        self.engine.load_state_dict(state_dict | {"step": self.engine.num_completed_steps})

    # Services for RankAdapter ----------------------------------------------------------------------------------------

    def train_state(self) -> Any:
        return self.registered_states().get(TRAIN_STATE, self if self.is_plain else self.trainer)

    def load_methods(self) -> list[tuple[Any, str]]:
        return [(self.engine, "load_checkpoint"), *super().load_methods()]

    def generator_names(self) -> tuple[str, ...]:
        return ("microbatch_generator",) if self.is_plain else ("batch_generator", "microbatch_generator")

    def users_methods(self) -> dict[str, str]:
        return users_methods(type(self.trainer).engine_cls) | super().users_methods()

    def unused_methods(self) -> dict[str, str]:
        if any(each is self.trainer for each in self.registered_states().values()):
            return {}
        if "state_dict" in self._uncalled:
            self.train_state().state_dict()  # the user's engine may pass this on
        successors = MOVED_METHODS | FORWARDED_METHODS
        return {name: successor for name, successor in successors.items() if name in self._uncalled}

    def _watch_old_methods(self) -> None:
        """Note whether anything calls the methods of a plain trainer that have names of 0.3."""

        def note_call(name: str, method: Any, *arguments: Any, **keywords: Any) -> Any:
            self._uncalled -= {name, f"load_{name}"}  # a state that is saved is loaded only after a failure
            return method(*arguments, **keywords)

        own = users_methods(type(self.trainer)) if self.is_plain else {}
        self._uncalled = {name for name in MOVED_METHODS | FORWARDED_METHODS if name in own}
        for name in sorted(self._uncalled):
            self.enclose(name, functools.partial(note_call, name))

    def start_trackers(self) -> None:
        self.config.metrics = self.tracked_metrics
        processor = self.tracked_metrics.build(
            parallelism_context=self.parallel_dims,
            device_memory_monitor=self.engine.device_memory_monitor,
            dump_folder=self.config.dump_folder,
            pp_schedule=self.config.parallelism.pipeline_parallel_schedule,
            config_dict=self.config.to_dict(),
        )
        self.logger = loggers.logger_of(processor)

    def logged_window(self, metrics: dict[str, Any]) -> tuple[int, float]:
        # The times in ``metrics`` omit an outer step or a checkpoint that follows a logged step.
        tokens = self._unlogged_tokens
        since = self._logged_at
        self._unlogged_tokens = 0
        self._logged_at = time.perf_counter()
        return tokens, self._logged_at - since

    def full_step_tokens(self) -> int:
        dims = self.parallel_dims
        tokens = self.config.training.num_tokens_per_microbatch_per_dp_rank
        return tokens * self.step_batches() * dims.dp_replicate * dims.dp_shard

    def step_batches(self) -> int:
        return self.gradient_accumulation_steps * self.trainer.num_pp_microbatches

    def is_replay_mismatch(self, error: BaseException) -> bool:
        return isinstance(error, SDCReplayMismatch)

    def count_loss_tokens(self, batch: Any) -> int:
        return int(batch.loss_token_counts.reshape(-1)[0])

    def without_labels(self, batch: Any) -> Any:
        blank = copy.copy(batch)
        # A project's own batch may be frozen.
        object.__setattr__(blank, "labels", torch.full_like(batch.labels, IGNORE_INDEX))
        object.__setattr__(blank, "loss_token_counts", torch.zeros_like(batch.loss_token_counts))
        return blank

    def padded(self, batch: Any, runtime: dict[str, Any]) -> Any:
        missing = runtime["num_tokens_per_microbatch"] - batch.labels.numel()
        if missing <= 0 or type(batch) is not TokenizedTrainingMicrobatch or batch.model_kwargs:
            return batch
        added = torch.arange(missing)
        tokens = batch.input[added % len(batch.input)]  # equal tokens would all go to the same experts
        return replace(
            batch,
            input=torch.cat([batch.input, tokens]),
            labels=torch.cat([batch.labels, batch.labels.new_full((missing,), IGNORE_INDEX)]),
            positions=torch.cat([batch.positions, (added % runtime["max_context_length"]).to(batch.positions)]),
            padding_mask=torch.cat([batch.padding_mask, batch.padding_mask.new_ones(missing)]),
        )

    def other_tensor_states(self) -> dict[str, Any]:
        """Return the moving averages of the weights, if they are configured."""
        return {} if (ema := self.engine.optim.ema) is None else {EMA: ema}

    def warm_up(self, batch: Any) -> None:
        if self.config.dist_moe_runtime is None and self.config.sdc_replayer is None:  # neither can be built twice
            compat.prepare_passes(self.engine)
            run_pass(self, functools.partial(torchtitan.trainer.Trainer.train_step, self.trainer), batch)

    def use_training_timeouts(self) -> None:
        set_pg_timeouts(timedelta(seconds=self.config.comm.train_timeout_seconds), self.parallel_dims)

    # The loop --------------------------------------------------------------------------------------------------------

    def check_last_step(self, *, is_last: bool) -> None:
        if not self._clock_started:  # loading and healing do not count as time of the first steps
            self._clock_started = True
            self._logged_at = time.perf_counter()
        self._require_finite(wait=is_last)

    def _require_finite(self, *, wait: bool) -> None:
        if self._finite_clipper is not None:
            self._finite_clipper.check(wait=wait)

    @contextlib.contextmanager
    def counting_step(self) -> Generator[None]:
        self._completed_before = self.engine.num_completed_steps
        try:
            yield
            # The engine counts a step in its optimizer update. There is none if the data has ended or the peers have
            # finished.
            self.engine.num_completed_steps = self.step
        finally:
            self._completed_before = None

    def _note_loss_tokens(self, forward_backward: Any, *given: Any, **arguments: Any) -> Any:
        counts = arguments.get("global_loss_token_counts")  # one for each objective, the main one first
        self.loss_tokens = None if counts is None else torch.as_tensor(counts).reshape(-1)[0]
        if counts is not None:
            arguments["global_loss_token_counts"] = loss_divisor(counts)
        if (routed := arguments.get("global_routing_token_counts")) is not None:  # 0 in a step of padding alone
            arguments["global_routing_token_counts"] = loss_divisor(routed)
        return forward_backward(*given, **arguments)

    def _update_parameters(self, optim_step: Any, *arguments: Any, **keywords: Any) -> torch.Tensor:
        self._rank_loss = getattr(self.engine, "loss", None)
        self._on_complete_gradients()
        with contextlib.nullcontext() if self._finite_clipper is None else compat.without_device_assertions():
            norm = optim_step(*arguments, **keywords)
        self._unlogged_tokens += self.full_step_tokens()
        # TorchTitan clears the loading times in train_step, and divides by their number when it logs. None is left if a
        # user's loop has drawn its batch before that call.
        if not self.metrics_processor.data_loading_times:
            self.metrics_processor.data_loading_times.append(0.0)
        return norm


def _refuse_unused_overrides(trainer: type[Trainer]) -> None:
    """Raise ConfigError if a subclass has a method or a config section of 0.3, which 0.4 would silently ignore."""
    bases = trainer.__mro__
    # A trainer that was written for TorchTitan alone may use these names for its own purposes.
    if bases[bases.index(Trainer) + 1] is not torchtitan.trainer.Trainer:
        return
    for base in bases:
        for name, successor in MOVED_METHODS.items():
            if name in vars(base):
                raise ConfigError(
                    f"{moved_names.release().name} never calls {base.__name__}.{name}: override {successor} instead."
                )
    for each in fields(trainer.Config):
        if successor := MOVED_SECTIONS.get(each.name):
            raise ConfigError(
                f"{moved_names.release().name} never reads {trainer.__name__}.Config.{each.name}: "
                f"set {successor} instead."
            )


def _dispatch_override() -> str:
    from monarch_titan.titan.v4.float8_dispatch import OVERRIDE  # the import registers it with TorchTitan

    return OVERRIDE


def prepare(config: Any) -> None:
    """Adapt a configuration in place to this device, to FP8 communication and to low-precision layers."""
    options = titan_options(config)
    use_published_weights(options)
    config.tokenizer = tokenizer_config(config)
    read_whole_mxfp4_tensors()
    upstream.install_stream_migration()
    accept_positions_of_0_3()
    cpu.adapt_to_device(config)
    adapt_float8_comm(options, _dispatch_override)
    convert_model(config)
    config.model = model_to_train(config)
    use_muon(config)
    if isinstance(config.dataloader, LocalTextDataLoader.Config):
        config.dataloader.num_mtp_layers = len(getattr(config.model, "mtp_layers", None) or ())
