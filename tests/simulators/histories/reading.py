"""What the oracle reads from a simulated or real trainer whose model has the two parameters of a tally."""

import dataclasses
from dataclasses import dataclass

import numpy

from monarch_titan.rank.tensors import local
from monarch_titan.training.trainer import rank_of

WEIGHTS = 2048
PARAMETERS = ("first", "second")
"""The names of the parameters, or of their modules. With ``num_fragments = 2``, each is in a fragment of its own."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Reading:
    """A replica at one moment."""

    replica: int
    process: tuple
    """Tells its attempts apart, in all starts of the run."""
    step: int
    added_steps: int
    """By how many steps the run claims that its end has moved."""
    names: list[str]
    """The full names of ``PARAMETERS``."""
    own: numpy.ndarray
    """Its weights, with one row for each parameter."""
    global_: numpy.ndarray
    """The same as of its last outer step."""
    learning_rate: float
    has_inner_state: bool
    outer_step: int
    quorum: tuple
    """Tells an outer step from a repetition of it."""
    has_windows: bool
    has_local_steps: bool
    is_exchanging: bool
    has_edits: bool
    may_have_checkpoint_of_peer: bool
    is_interrupted: bool
    counted: list[int]
    """Shard -> the batches that the run claims to have in the global weights, or to have skipped."""
    skipped: int
    frozen: float | None
    """The global value of the parameter ``layer``, if the model has one and it is frozen."""

    @property
    def uncommitted(self):
        """Which passes are in its own weights, but not in all global ones."""
        found = ((self.own != 0) & (self.global_ == 0)).any(0)
        found[0] = False
        return found


def read(trainer):
    """Return the reading of one rank, with its shards of the weights."""
    rank = rank_of(trainer)
    context = rank.loop.context
    sync = rank.loop.sync
    optimizer = rank.optimizers.optimizers[0]
    parameters = _of_tally(rank.model_parts[0].named_parameters())
    own = global_ = _rows(parameters)
    named = dict(rank.model_parts[0].named_parameters())
    is_frozen = "layer" in named and not named["layer"].requires_grad
    if sync.window:
        named = dict(pair for each in sync.fragments for pair in zip(each.names, each.state.globals, strict=True))
        global_ = _rows(_of_tally(named.items()))
    return Reading(
        replica=context.replica,
        process=(context.start, context.replica, context.attempt),
        step=rank.step,
        added_steps=rank.clock.added_steps,
        names=list(parameters),
        own=own,
        global_=global_,
        learning_rate=float(optimizer.param_groups[0]["lr"]),
        has_inner_state=any(state["step"] > 0 for state in optimizer.state.values()),
        outer_step=sync.outer_step,
        quorum=(context.start, sync.savers()[0]),
        has_windows=bool(sync.window),
        has_local_steps=sync.has_local_steps,
        is_exchanging=sync.exchanging,
        has_edits=bool(sync.edits.names() or (sync.exchanging and sync._pending.edits.sent)),
        may_have_checkpoint_of_peer=bool(context.sources.load_step) and sync.has_peers,
        is_interrupted=rank.clock.interrupted,
        counted=rank.loop.data.committed_batches or [rank.step],
        skipped=rank.loop.data.skipped_batches,
        frozen=named["layer"].item() if is_frozen else None,
    )


def of_all_ranks(readings):
    """Return the reading of a replica, from those of its ranks in order."""
    own = numpy.hstack([each.own for each in readings])
    global_ = numpy.hstack([each.global_ for each in readings])
    return dataclasses.replace(readings[0], own=own, global_=global_)


def _of_tally(named_tensors):
    return {name: tensor for name, tensor in named_tensors if name.partition(".")[0] in PARAMETERS}


def _rows(tensors):
    return numpy.stack([local(each).detach().numpy() for each in tensors.values()])
