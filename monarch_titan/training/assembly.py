"""Builds a rank's loop from its trainer's components: the one place that chooses data, synchronisation and recovery."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.diloco.diloco import DiLoCo
from monarch_titan.installation.stock import is_stock
from monarch_titan.quorum.kernel_warm_up import load_sum_kernels
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.outlier_guard import OutlierGuard
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.meter import WindowMeter
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.quorum.window_timer import WindowTimer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.data_position import CommittedBatches, patience
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.synchronous.gradients import GradientSync
from monarch_titan.titan import installed
from monarch_titan.titan.contract import Exporter, TrainerConfig
from monarch_titan.titan.model.model_parts import RankModel
from monarch_titan.titan.text.local_text import FINGERPRINTS
from monarch_titan.training.batches.data_shards import ShardLoaders
from monarch_titan.training.batches.finite_data import FiniteData
from monarch_titan.training.batches.one_pass import OnePass
from monarch_titan.training.batches.replica_data import ReplicaData, SharedData
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.recovery.in_memory_checkpoint_contents import CopyContents
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.recovery.recovery import StateRecovery
from monarch_titan.training.recovery.rejoin import WindowRejoin
from monarch_titan.training.recovery.snapshot_sizes import healing_bytes
from monarch_titan.training.recovery.trainer_state import frozen_parameters
from monarch_titan.training.saving.background import CheckpointContents
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints
from monarch_titan.training.saving.recorder import RunRecorder


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainerComponents:
    """The objects of a built trainer that its loop needs."""

    parts: list[StatePart]
    """The trainer's rows of the state table."""
    model_parts: list[torch.nn.Module]
    optimizers: Any
    dataloader: Any
    loaders: ShardLoaders
    one_pass: OnePass
    takes_over_shards: bool
    """False if the trainer has replaced its dataloader, so that ``loaders`` would give other batches."""
    step_batches: int
    """Batches that a rank draws in a step."""
    loading_times: list[float]
    """TorchTitan's seconds for each batch since it has last logged."""
    checkpoints: ReplicaCheckpoints | None
    """May be None if checkpoints are off."""
    recorded_options: dict[str, Any]
    exporter: Exporter
    device: torch.device
    has_user_code: bool
    may_edit_weights: bool
    has_further_state: Callable[[], bool]
    """Returns whether there is a moving average of the weights, or a state of a user's code."""
    runs_empty_steps: bool
    """Whether a user's ``train_step`` or ``on_step`` needs the passes of a step that has no data."""


def build_loop(
    config: TrainerConfig,
    context: ReplicaContext,
    manager: ReplicaManager | None,
    clock: StepClock,
    built: TrainerComponents,
) -> TrainLoop:
    """Build a rank's loop, and load the loop's state from the checkpoint. Without ``manager``, there are no peers."""
    monarch = config.monarch
    rejoin = None
    data = (
        ReplicaData(built.dataloader, built.loaders) if manager is None else _shared_data(config, context, clock, built)
    )
    recorder = RunRecorder(config.torchtitan.start.record or RunRecord(), installed.titan_options(config), clock, data)
    if manager is None:
        sync = ReplicaSync()
        writer = SnapshotWriter(context, monarch)
        table = StateTable([*built.parts, *data.parts()])
    else:
        assert isinstance(data, SharedData)
        writer = manager.server.writer
        writer.add_to_healing(healing_bytes(config, built.model_parts, built.optimizers))
        sync = _peer_sync(config, manager, clock, data, built)
        table = StateTable([*built.parts, *data.parts(), *recorder.parts(), *sync.parts()])
        manager.serve(table.select(StateScope.QUORUM))
        if isinstance(sync, DiLoCo):
            wait_seconds = monarch.recovery.stall_timeout_seconds
            rejoin = WindowRejoin(manager, clock, sync, table, data.batches, data.consumed, wait_seconds)
    contents = CopyContents(table, sync, built.model_parts)
    copies = InMemoryCheckpoints(
        context, monarch, clock, sync, writer, contents, built.device, has_user_code=built.has_user_code
    )
    if built.checkpoints is not None:
        saved = CheckpointContents(
            sync=sync,
            data=data,
            copies=copies,
            model_parts=built.model_parts,
            device=built.device,
            monarch=monarch,
            options=built.recorded_options,
            recorder=recorder,
        )
        built.checkpoints.join_loop(table, saved, built.exporter)
    if monarch.skip_data:
        from_step, skipped_steps = monarch.skip_data
        if from_step == context.sources.load_step:
            data.skip(skipped_steps * built.step_batches)
    may_cut = bool(sync.window and monarch.recovery.max_window_factor and monarch.global_batch != "fixed")
    may_cut = may_cut and not clock.passes_all_steps
    return TrainLoop(
        context=context,
        monarch=monarch,
        clock=clock,
        data=data,
        sync=sync,
        pace=WindowTimer(context, sync, may_cut=may_cut),
        recovery=StateRecovery(context, monarch, clock, table, sync, writer.slots, rejoin),
        copies=copies,
        writer=writer,
        optimizers=built.optimizers,
        device=built.device,
        has_user_code=built.has_user_code,
        count_tokens=recorder.tokens,
        step_batches=built.step_batches,
    )


def _shared_data(
    config: TrainerConfig, context: ReplicaContext, clock: StepClock, built: TrainerComponents
) -> SharedData:
    section = config.fault_tolerance
    shards = config.monarch.data_shards
    dataset = installed.titan_options(config).data
    finite = shards > 1 and not dataset.infinite
    # Outer steps that a replica may miss before a peer takes over its shard.
    max_missed = patience(section.interval) if built.takes_over_shards or finite else sys.maxsize
    consumed = CommittedBatches(shards, context.replica, max_missed, finite=finite)
    drawn = 0 if built.checkpoints is None else built.checkpoints.resume_data()
    if not finite:
        return SharedData(built.dataloader, built.loaders, context, consumed, drawn)
    return FiniteData(
        built.dataloader,
        built.loaders,
        context,
        consumed,
        drawn,
        clock=clock,
        one_pass=built.one_pass,
        sources=dataset.sources,
        loading_times=built.loading_times,
        runs_empty_steps=section.semi_sync_method == "none" or built.runs_empty_steps,
    )


def _peer_sync(
    config: TrainerConfig, manager: ReplicaManager, clock: StepClock, data: SharedData, built: TrainerComponents
) -> ReplicaSync:
    guard = None if config.monarch.recovery.outliers == "off" else _guard(config, manager, clock, data, built)
    frozen = frozen_parameters(built.model_parts, built.optimizers)
    layers = {type(module) for model in built.model_parts for module in model.modules()}
    has_user_code = built.has_user_code or not all(map(is_stock, layers))
    compares_exactly = config.monarch.compare_replicas == "outer_step"
    seed = installed.titan_options(config).seed or 0
    if manager.queues_collectives:
        load_sum_kernels(config.float8_comm, built.device)
    if config.fault_tolerance.semi_sync_method == "none":
        return GradientSync(
            manager,
            clock,
            built.model_parts,
            data.batches,
            data.consumed,
            config.float8_comm,
            guard,
            frozen,
            has_user_code=has_user_code,
            compares_exactly=compares_exactly,
            seed=seed,
            writer=manager.server.writer,
        )
    return DiLoCo(
        manager,
        clock,
        built.model_parts,
        config.fault_tolerance,
        data.batches,
        data.consumed,
        config.float8_comm,
        frozen=frozen,
        has_user_code=has_user_code,
        may_edit_weights=built.may_edit_weights,
        compares_exactly=compares_exactly,
        saves_residuals=config.monarch.save_inner_optimizer == "each",
        guard=guard,
        writer=manager.server.writer,
        saving_bytes=_saving_bytes(config, built),
        cuda_graphs=installed.titan_options(config).cuda_graphs,
        awaits_state=manager.must_heal,
    )


def _saving_bytes(config: TrainerConfig, built: TrainerComponents) -> int:
    if not installed.titan_options(config).checkpoints or config.monarch.ranks_per_replica == 1:
        return 0
    return installed.model_size().saving_bytes(
        RankModel(rank=0, coordinates={}, modules=built.model_parts, schedule=None)
    )


def _guard(
    config: TrainerConfig, manager: ReplicaManager, clock: StepClock, data: SharedData, built: TrainerComponents
) -> BaseGuard:
    section = config.fault_tolerance
    options = installed.titan_options(config)
    optimizers = built.optimizers.optimizers
    dataset = options.data.name, options.data.path, options.data.sources, built.recorded_options.get(FINGERPRINTS)
    phase = f" from step {clock.schedule_start}" if clock.schedule_start else ""  # a new warm-up raises the loss
    return OutlierGuard(
        manager,
        clock,
        data.consumed,
        WindowMeter(optimizers, built.device, section.sync_steps),
        section,
        config.monarch.recovery,
        # A resumed run keeps its baseline only if this text is unchanged.
        setting=repr((dataset, options.seq_len, section.interval, config.torchtitan.optimizer)) + phase,
        has_user_code=built.has_user_code,
        has_further_state=built.has_further_state,
        report_skipped=data.report_skipped,
        checkpoint_until=lambda step: None if built.checkpoints is None else built.checkpoints.last_saved_until(step),
    )
