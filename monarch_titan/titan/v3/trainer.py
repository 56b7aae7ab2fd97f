"""The trainer, its adapter and the checkpointer for TorchTitan 0.3.

No code of TorchTitan's trainer is copied. Its components are replaced while it builds itself, and its loop stays the
loop.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Generator
from datetime import timedelta
from typing import Any

import torch
import torchtitan.trainer
from torchtitan.components.checkpointer import DATALOADER, CheckpointManager
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.optimizer.utils import init_optim_state
from torchtitan.distributed import ParallelDims
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.hf_datasets.text_datasets import ChatDataLoader
from torchtitan.models.common.moe import TokenChoiceTopKRouter

from monarch_titan import upstream
from monarch_titan.runtime.assignments import replaced
from monarch_titan.titan.base_adapter import (
    BaseAdapter,
    adapt_float8_comm,
    adapter_of,
    forwarded,
    install_collectives,
    loss_divisor,
    sharded_loader,
)
from monarch_titan.titan.compat import read_whole_mxfp4_tensors
from monarch_titan.titan.contract import blocks_of
from monarch_titan.titan.hf.hugging_face import find_experts
from monarch_titan.titan.hf.published_weights import use_published_weights
from monarch_titan.titan.hf.safetensors_folder import for_loading
from monarch_titan.titan.model.lora import freeze_routing_biases
from monarch_titan.titan.stepping.optimizers import hold_schedules
from monarch_titan.titan.stepping.warm_up import run_pass
from monarch_titan.titan.text.tokenizer import tokenizer_config
from monarch_titan.titan.v3 import compat, cpu, padding
from monarch_titan.titan.v3.flag_parser import keep_records_in_parser
from monarch_titan.titan.v3.model_to_train import model_to_train
from monarch_titan.titan.v3.muon_config import use_muon
from monarch_titan.titan.v3.quantization import convert_model
from monarch_titan.titan.v3.text_loader import LocalTextDataLoader
from monarch_titan.titan.v3.titan_options import titan_options

__all__ = ["Adapter", "Checkpointer", "Trainer", "canonical_fqn", "init_optim_state", "prepare"]

PASS_METHODS = {"post_dataloading_process", "pp_forward_backward_step", "_forward_backward_body"}
"""A user's version of these may change the tokens, or give the model's arguments to another model."""

logger = logging.getLogger(__name__)


class Checkpointer(CheckpointManager):
    """TorchTitan's checkpointer, with the operations that differ between its versions."""

    @property
    def loads_data_position(self) -> bool:
        return DATALOADER not in self.exclude_from_loading

    def load_older_position(self, reader: Any) -> bool:
        """Load the dataloader's position if an older TorchTitan has saved it in another form. None has."""
        return False

    def keeps(self, step: int) -> bool:
        """Return whether a step is exempt from ``keep_latest_k``. TorchTitan 0.3 has no option for that."""
        return False


class Trainer(torchtitan.trainer.Trainer):
    """TorchTitan's trainer, which tells its adapter of each backward pass."""

    DataExhausted = DataloaderExhaustedError
    """Raised by ``train_step`` at the end of the data."""

    def forward_backward_step(self, *arguments: Any, **keywords: Any) -> Any:
        tokens = adapter_of(self).loss_tokens = keywords.get("global_valid_tokens")
        if tokens is not None:
            keywords["global_valid_tokens"] = loss_divisor(tokens)
        with replaced(self, **adapter_of(self).padding_methods):
            result = super().forward_backward_step(*arguments, **keywords)
        adapter_of(self).note_pass(result)
        return result


class Adapter(BaseAdapter):
    """The contract of ``BaseAdapter`` on TorchTitan 0.3. Its methods appear in call order."""

    loop_step_increment = 1

    checkpointer = forwarded("trainer.checkpointer")
    device = forwarded("trainer.device")
    lr_schedulers = forwarded("trainer.lr_schedulers")
    model_parts = forwarded("trainer.model_parts")
    ntokens_seen = forwarded("trainer.ntokens_seen")
    optimizers = forwarded("trainer.optimizers")
    parallel_dims = forwarded("trainer.parallel_dims")
    pp_has_last_stage = forwarded("trainer.pp_has_last_stage")
    step = forwarded("trainer.step")

    _micro_batches = 0
    _loader_is_sharded = False

    @contextlib.contextmanager
    def building(self, config: Any) -> Generator[None]:
        self.enclose("init_distributed", self._init_distributed)
        upstream.install_loaded_positions()
        yield
        if (last := getattr(config.lr_scheduler, "total_steps", None)) and last < config.training.steps:
            hold_schedules(self.lr_schedulers.schedulers, last)
        if isinstance(self.checkpointer, CheckpointManager):
            find_experts(adapter := getattr(self.checkpointer, "sd_adapter", None))
            for_loading(adapter)
        if self.parallel_dims.pp_enabled:
            compat.take_microbatches(self.trainer.pp_schedule)
            compat.keep_expert_load(self.trainer.pp_schedule)

    def _init_distributed(self, method: Callable[..., ParallelDims], *arguments: Any) -> ParallelDims:
        dims = method(*arguments)
        if self.replica_checkpointer is not None:
            self._become_replica()
        spec = self.config.model_spec
        parallelize = spec.parallelize_fn
        spec.parallelize_fn = lambda *given, **named: self._after_parallelize(parallelize(*given, **named))
        return dims

    def _after_parallelize(self, model: torch.nn.Module) -> torch.nn.Module:
        config = self.config
        if config.torchtitan.lora.rank:
            freeze_routing_biases(model)
        install_collectives(model, config)
        upstream.keep_top_k(model, TokenChoiceTopKRouter)
        # TorchTitan calls no method between applying the user's overrides and building the dataloader.
        if self.replica_checkpointer is not None and not self._loader_is_sharded:
            self._loader_is_sharded = True  # a pipeline comes here once per stage
            config.dataloader = sharded_loader(config.dataloader, config.monarch.data_shards, self._open_data)
            config.checkpoint = self.replica_checkpointer(config.checkpoint)
            config.checkpoint.last_save_model_only |= config.checkpoint.last_save_in_hf
        return model

    def generator_names(self) -> tuple[str, ...]:
        return ("batch_generator",)

    def begin_passes(self) -> None:
        super().begin_passes()
        self._micro_batches = 0

    @functools.cached_property
    def padding_methods(self) -> dict[str, Any]:
        """Replacements for the trainer's methods that pass the padding mask to the routers during a forward pass.

        Empty unless the model has experts and the data may have padding. The first use adds hooks to the model.
        """
        config = self.config
        is_local = isinstance(config.dataloader, LocalTextDataLoader.Config)
        may_have_chats = is_local and getattr(self.tokenizer, "has_chat_template", False)
        ends_with_padding = is_local and not config.dataloader.infinite
        if not (may_have_chats or ends_with_padding or isinstance(config.dataloader, ChatDataLoader.Config)):
            return {}
        if not any(getattr(block, "moe", None) for block in blocks_of(config.model_spec.model)):
            return {}
        inner = {*PASS_METHODS, "forward_backward_step"} if self.is_plain else PASS_METHODS
        obstacles = [method for name, method in self.users_methods().items() if name in inner]
        if config.debug.spmd_typechecking:
            obstacles.append("debug.spmd_typechecking")
        if obstacles:
            logger.warning("with %s, padding counts in the experts' load", obstacles[0])
            return {}
        for model in self.model_parts:
            padding.accept_mask(model)
        process = functools.partial(padding.with_mask, self.trainer.post_dataloading_process, self.parallel_dims)
        return {"post_dataloading_process": process}

    def note_pass(self, loss: object) -> None:
        """Count a backward pass and add up its loss. With a user's methods, ``loss`` need not be a tensor."""
        if isinstance(loss, torch.Tensor):
            before = self._rank_loss
            # The first loss is cloned, because a CUDA graph reuses its tensor.
            self._rank_loss = loss.detach().clone() if before is None else before + loss.detach()
        self._micro_batches += 1
        if self._micro_batches >= self.gradient_accumulation_steps:
            self._on_complete_gradients()

    # Services for RankAdapter ----------------------------------------------------------------------------------------

    def start_trackers(self) -> None:
        config = self.config
        config.metrics = self.tracked_metrics
        self.metrics_processor.logger = config.metrics.build(
            parallel_dims=self.parallel_dims,
            dump_folder=config.dump_folder,
            pp_schedule=config.parallelism.pipeline_parallel_schedule,
            config_dict=config.to_dict(),
        ).logger

    def logged_window(self, metrics: dict[str, Any]) -> tuple[int, float]:
        seconds = metrics["time_metrics/end_to_end(s)"] * titan_options(self.config).log_interval
        return round(metrics["throughput(tps)"] * seconds * self.parallel_dims.world_size), seconds

    def full_step_tokens(self) -> int:
        training = self.config.training
        dims = self.parallel_dims
        sequences = self.gradient_accumulation_steps * training.local_batch_size * dims.dp_replicate * dims.dp_shard
        return sequences * training.seq_len

    def step_batches(self) -> int:
        return self.gradient_accumulation_steps * self.trainer.num_pipeline_parallel_microbatches

    def count_loss_tokens(self, batch: Any) -> int:
        return int((batch[1] != IGNORE_INDEX).sum())

    def without_labels(self, batch: Any) -> Any:
        return dict(batch[0]), torch.full_like(batch[1], IGNORE_INDEX)

    def padded(self, batch: Any, runtime: dict[str, Any]) -> Any:
        inputs, labels = batch
        size = runtime["local_batch_size"]
        if len(labels) >= size or any(getattr(each, "shape", None) != labels.shape for each in inputs.values()):
            return batch
        rows = torch.arange(size) % len(labels)  # equal tokens would all go to the same experts
        all_labels = labels[rows]
        all_labels[len(labels) :] = IGNORE_INDEX
        return {name: each[rows] for name, each in inputs.items()}, all_labels

    def is_divergence(self, error: BaseException) -> bool:
        """Also recognize TorchTitan's error for the loss, which has no class of its own."""
        return super().is_divergence(error) or str(error).startswith("Loss is not finite")

    def warm_up(self, batch: Any) -> None:
        if self.parallel_dims.pp_enabled:
            compat.take_microbatches(self.trainer.pp_schedule)
        with replaced(self.trainer, **compat.pass_attributes(self.trainer)):
            run_pass(self, functools.partial(Trainer.train_step, self.trainer), batch)

    def use_training_timeouts(self) -> None:
        timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
        set_pg_timeouts(timeout=timeout, parallel_dims=self.parallel_dims)


def _dispatch_override() -> str:
    from monarch_titan.titan.v3.float8_dispatch import OVERRIDE  # the import registers it with TorchTitan

    return OVERRIDE


def prepare(config: Any) -> None:
    """Adapt a configuration in place to this device, to FP8 communication and to low-precision layers."""
    options = titan_options(config)
    use_published_weights(options)
    config.tokenizer = tokenizer_config(config)
    read_whole_mxfp4_tensors()
    cpu.adapt_to_device(config)
    adapt_float8_comm(options, _dispatch_override)
    convert_model(config)
    config.model_spec.model = model_to_train(config)
    use_muon(config)


keep_records_in_parser()  # at import: TorchTitan parses its command line right after it has imported --module
