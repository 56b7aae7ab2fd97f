"""Builds a rank's loop from its built trainer: the one place that chooses data, synchronisation and recovery."""

from __future__ import annotations

import functools
import sys
from typing import Any

from monarch_titan import upstream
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
from monarch_titan.rank.missed_steps import MakeUpSteps
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.synchronous.gradients import GradientSync
from monarch_titan.titan import installed
from monarch_titan.titan.export import CheckpointExport
from monarch_titan.titan.model.model_parts import RankModel
from monarch_titan.titan.text.local_text import FINGERPRINTS
from monarch_titan.training.batches.finite_data import FiniteData
from monarch_titan.training.batches.replica_data import ReplicaData, SharedData
from monarch_titan.training.batches.step_size import StepSize
from monarch_titan.training.code_checks import OTHER_CHECKPOINTER, OWN_WRITER, WRAPPED
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.loop_reports import LoopReports
from monarch_titan.training.rank_adapter import RankAdapter
from monarch_titan.training.recovery.in_memory_checkpoint_contents import CopyContents
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.recovery.recovery import StateRecovery
from monarch_titan.training.recovery.rejoin import WindowRejoin
from monarch_titan.training.recovery.snapshot_sizes import healing_bytes
from monarch_titan.training.recovery.trainer_state import frozen_parameters
from monarch_titan.training.saving.background import CheckpointContents
from monarch_titan.training.saving.recorder import RunRecorder
from monarch_titan.training.saving.user_classes import unused_methods
from monarch_titan.training.user_state import UserState


def base_fields(rank: RankAdapter) -> dict[str, Any]:
    """Return the fields of ``BaseLoop``, which is the whole loop of a rank without a controller."""
    shared = {"code": rank.code, "clock": rank.clock, "requests": rank.requests, "callbacks": rank.callbacks}
    facts = {"has_peers": rank.has_peers, "is_infinite": rank.options.data.infinite}
    return shared | facts | {"adapter": rank, "one_pass": rank.one_pass}


def start_clock(rank: RankAdapter) -> None:
    """Fix the schedule of a rank whose trainer has loaded its state."""
    rank.follow_schedules()
    record = rank.config.torchtitan.start.record
    rank.clock.start(0 if record is None else record.schedule_start)


def build_loop(rank: RankAdapter, context: ReplicaContext, further_parts: list[StatePart]) -> TrainLoop:
    """Build the loop of a rank under a controller, and load the loop's state from the checkpoint."""
    _check_components(rank)
    start_clock(rank)
    monarch = rank.config.monarch
    clock = rank.clock
    manager = rank.manager
    checkpoints = rank.replica_checkpoints
    has_user_code = _has_user_code(rank)
    user_state = UserState(rank, rank.code, rank.callbacks, checkpoints)
    make_up = MakeUpSteps(
        clock,
        is_on=rank.has_peers and monarch.missed_steps == "make_up",
        may_repeat_numbers=rank.code.is_stock and not rank.callbacks.overrides("on_step"),
    )
    data = ReplicaData(rank.dataloader, rank.loaders) if manager is None else _shared_data(rank, context)
    start = rank.config.torchtitan.start.record or RunRecord()
    recorder = RunRecorder(start, rank.options, clock, make_up, rank.requests, data)
    owners = user_state, clock, make_up, rank.requests, rank.randomness, data
    parts = [*(part for owner in owners for part in owner.parts()), *further_parts]
    parts += [] if rank.validations is None else rank.validations.parts()
    rejoin = None
    if manager is None:
        sync = ReplicaSync()
        writer = SnapshotWriter(context, monarch)
        table = StateTable(parts)
    else:
        assert isinstance(data, SharedData)
        writer = manager.server.writer
        writer.add_to_healing(healing_bytes(rank.config, rank.model_parts, rank.optimizers))
        guard = None if monarch.recovery.outliers == "off" else _guard(rank, manager, data, user_state)
        sync = _peer_sync(rank, manager, data, guard)
        table = StateTable([*parts, *recorder.parts(), *sync.parts()])
        manager.serve(table.select(StateScope.QUORUM))
        if isinstance(sync, DiLoCo):
            wait_seconds = monarch.recovery.stall_timeout_seconds
            rejoin = WindowRejoin(manager, clock, sync, table, data.batches, data.consumed, wait_seconds)
    contents = CopyContents(table, sync, rank.model_parts)
    copies = InMemoryCheckpoints(
        context, monarch, clock, sync, writer, contents, rank.device, has_user_code=has_user_code
    )
    if checkpoints is not None:
        saved = CheckpointContents(
            sync=sync,
            data=data,
            copies=copies,
            model_parts=rank.model_parts,
            device=rank.device,
            monarch=monarch,
            options=rank.recorded_options,
            recorder=recorder,
        )
        export = functools.partial(CheckpointExport.at_end, rank.config, tokenizer=rank.tokenizer)
        checkpoints.join_loop(table, saved, export)
    if monarch.skip_data:
        from_step, skipped_steps = monarch.skip_data
        if from_step == context.sources.load_step:
            data.skip(skipped_steps * rank.step_batches())
    may_cut = bool(sync.window and monarch.recovery.max_window_factor and monarch.global_batch != "fixed")
    pace = WindowTimer(context, sync, may_cut=may_cut and not clock.passes_all_steps)
    _adapt_intervals(rank, pace)
    return TrainLoop(
        **base_fields(rank),
        context=context,
        checks=rank.checks,
        data=data,
        size=StepSize(rank, sync),
        sync=sync,
        manager=manager,
        pace=pace,
        make_up=make_up,
        recovery=StateRecovery(context, monarch, clock, table, sync, writer.slots, rejoin),
        copies=copies,
        writer=writer,
        checkpoints=checkpoints,
        save_vote=StepVote(upstream.replica_store(), context.rank) if rank.options.checkpoints else None,
        randomness=rank.randomness,
        user_state=user_state,
        reports=LoopReports(context, monarch, clock, data, sync, pace, rank.optimizers, recorder.tokens),
        has_user_code=has_user_code,
        step_batches=rank.step_batches(),
    )


def _check_components(rank: RankAdapter) -> None:
    """Refuse a checkpointer whose methods would not run, and a dataloader that a peer could not open. Then load."""
    if rank.options.checkpoints:
        if rank.replica_checkpoints is None:
            rank.checks.refuse("__init__", OTHER_CHECKPOINTER)
        for method in unused_methods(rank.replica_checkpoints):
            rank.checks.refuse(method, OWN_WRITER)
        rank.replica_checkpoints.load_if_skipped()
    # A user's trainer may build several dataloaders, or wrap ours in its own. We can open a peer's shard only with a
    # bare dataloader, whose batches may differ from the wrapper's. So a replica with a wrapper takes over no shard,
    # and a run with finite data could not end.
    if not rank.has_bare_dataloader and rank.shares_shards and not rank.options.data.infinite:
        rank.checks.refuse("self.dataloader", WRAPPED)


def _has_user_code(rank: RankAdapter) -> bool:
    """Return whether a user's trainer, callback, optimizer or validator may read or change the state after a step."""
    parts = [rank.optimizers, *rank.optimizers.optimizers, *([rank.validator] if rank.options.validates else [])]
    is_all_stock = rank.code.is_stock and all(is_stock(type(each)) for each in parts)
    return not is_all_stock or bool(rank.config.monarch.callbacks)


def _adapt_intervals(rank: RankAdapter, pace: WindowTimer) -> None:
    # A slow replica trains steps 1 to 8 of each 20, and skips the rest. With a ``metrics.log_freq`` of 10 it would
    # never log, and the run would show no loss for it.
    if pace.may_cut:
        should_log = rank.metrics_processor.should_log
        rank.metrics_processor.should_log = lambda step: should_log(step) or pace.is_slow
    # After a dropped or a repeated window, the clock is back at step 100, which has been validated. TorchTitan would do
    # that again.
    if rank.options.validates:
        is_due = rank.validator.should_validate
        rank.validator.should_validate = lambda step: not rank.clock.has_passed_step and is_due(step)


def _shared_data(rank: RankAdapter, context: ReplicaContext) -> SharedData:
    section = rank.config.fault_tolerance
    finite = rank.shares_shards and not rank.options.data.infinite
    # Outer steps that a replica may miss before a peer takes over its shard.
    max_missed = patience(section.interval) if rank.has_bare_dataloader else sys.maxsize
    consumed = CommittedBatches(rank.config.monarch.data_shards, context.replica, max_missed, finite=finite)
    drawn = 0 if rank.replica_checkpoints is None else rank.replica_checkpoints.resume_data()
    if not finite:
        return SharedData(rank.dataloader, rank.loaders, context, consumed, drawn)
    needs_every_step = rank.code.has_inner_step or rank.callbacks.overrides("on_step")
    return FiniteData(
        rank.dataloader,
        rank.loaders,
        context,
        consumed,
        drawn,
        clock=rank.clock,
        one_pass=rank.one_pass,
        sources=rank.options.data.sources,
        loading_times=rank.metrics_processor.data_loading_times,
        runs_empty_steps=section.semi_sync_method == "none" or needs_every_step,
    )


def _peer_sync(rank: RankAdapter, manager: ReplicaManager, data: SharedData, guard: BaseGuard | None) -> ReplicaSync:
    config = rank.config
    layers = {type(module) for model in rank.model_parts for module in model.modules()}
    shared: dict[str, Any] = {
        "batches": data.batches,
        "consumed": data.consumed,
        "float8": config.float8_comm,
        "guard": guard,
        "frozen": frozen_parameters(rank.model_parts, rank.optimizers),
        "has_user_code": _has_user_code(rank) or not all(map(is_stock, layers)),
        "compares_exactly": config.monarch.compare_replicas == "outer_step",
        "writer": manager.server.writer,
    }
    if manager.queues_collectives:
        load_sum_kernels(config.float8_comm, rank.device)
    if config.fault_tolerance.semi_sync_method == "none":
        return GradientSync(manager, rank.clock, rank.model_parts, seed=rank.options.seed or 0, **shared)
    return DiLoCo(
        manager,
        rank.clock,
        rank.model_parts,
        config.fault_tolerance,
        may_edit_weights=bool(rank.code.methods or config.monarch.callbacks),
        saves_residuals=config.monarch.save_inner_optimizer == "each",
        saving_bytes=_saving_bytes(rank),
        cuda_graphs=rank.options.cuda_graphs,
        awaits_state=manager.must_heal,
        **shared,
    )


def _saving_bytes(rank: RankAdapter) -> int:
    if not rank.options.checkpoints or rank.config.monarch.ranks_per_replica == 1:
        return 0
    return installed.model_size().saving_bytes(
        RankModel(rank=0, coordinates={}, modules=rank.model_parts, schedule=None)
    )


def _guard(rank: RankAdapter, manager: ReplicaManager, data: SharedData, user_state: UserState) -> BaseGuard:
    config = rank.config
    section = config.fault_tolerance
    options = rank.options
    clock = rank.clock
    checkpoints = rank.replica_checkpoints
    dataset = options.data.name, options.data.path, options.data.sources, rank.recorded_options.get(FINGERPRINTS)
    phase = f" from step {clock.schedule_start}" if clock.schedule_start else ""  # a new warm-up raises the loss
    return OutlierGuard(
        manager,
        clock,
        data.consumed,
        WindowMeter(rank.optimizers.optimizers, rank.device, section.sync_steps),
        section,
        config.monarch.recovery,
        # A resumed run keeps its baseline only if this text is unchanged.
        setting=repr((dataset, options.seq_len, section.interval, config.torchtitan.optimizer)) + phase,
        has_user_code=_has_user_code(rank),
        has_further_state=lambda: bool(rank.other_tensor_states()) or user_state.has_own_objects,
        report_skipped=data.report_skipped,
        checkpoint_until=lambda step: None if checkpoints is None else checkpoints.last_saved_until(step),
    )
