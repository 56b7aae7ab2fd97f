"""No damage to the sum, the outer optimizer or frozen weights reaches the global state or a checkpoint."""

import pytest
import torch

from monarch_titan.control.events import WRONG_SUM, CopyRestored, OuterStep, OutlierFound, ReplicaFailed, WriteFailed
from monarch_titan.float8 import ops
from monarch_titan.quorum.frozen_parameters import FrozenParameters
from monarch_titan.quorum.manager import TooManyFailedCommits
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.training.trainer import rank_of
from tests.support.in_trainers.own_callback import HOOKS
from tests.support.runs.harness import load_checkpoint
from tests.support.threads.actions import scale_weights
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS

pytestmark = pytest.mark.slow

DILOCO = "fault_tolerance.sync_steps=2"
FLOAT8 = "float8_comm.between_replicas=true", "float8_comm.min_numel=1"
STEPS = "training.steps=4"


def undisturbed(mode, replicas=1):
    return Reference(replicas).windows(2, steps=2) if mode == DILOCO else Reference(replicas).synchronous_steps(4)


def flip(tensor):
    tensor.view(-1).view(torch.int32)[:4] ^= 1 << 30  # four such flips cancel in a wrapping sum


def fragment_of(replica):
    rank_of(replica.trainer).loop.writer.wait()
    return rank_of(replica.trainer).loop.sync.fragments[0]


def after_next_sum(manager, damage):
    """Call ``damage`` with the result of a sum, once."""

    def damaged(tensor, **options):
        del manager.allreduce
        (work := manager.allreduce(tensor, **options)).wait()
        damage(tensor)
        return work

    manager.allreduce = damaged


def after_next_call(owner, name, damage):
    """Call ``damage`` with the arguments of a method, once."""
    method = getattr(owner, name)

    def damaged(*arguments, **keywords):
        setattr(owner, name, method)
        result = method(*arguments, **keywords)
        damage(*arguments)
        return result

    setattr(owner, name, damaged)


@pytest.mark.parametrize("mode", [DILOCO, SYNCHRONOUS])
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.last_case_in_ci
def test_last_sum_that_is_wrong_in_one_member_is_repeated_by_all(run, mode, replicas):
    run.before(step=4, replica=0, do=lambda replica: after_next_sum(rank_of(replica.trainer).manager, flip))
    run.train(mode, STEPS, f"monarch.num_replicas={replicas}")
    run.assert_weights(undisturbed(mode, replicas))
    assert [error.partition(";")[0] for error in run.events(OuterStep, "error", committed=False)] == [
        WRONG_SUM
    ] * replicas


def test_wrong_pseudo_gradient_is_computed_again(run):
    run.before(
        step=4, replica=0, do=lambda replica: after_next_call(fragment_of(replica), "write_pseudo_gradient", flip)
    )
    run.train(DILOCO, STEPS)
    run.assert_weights(undisturbed(DILOCO, 2))


@pytest.mark.parametrize("mode", [DILOCO, SYNCHRONOUS])
def test_float8_kernel_that_halves_each_sum_is_named(run, mode, monkeypatch):
    unpack = ops.unpack_out
    monkeypatch.setattr("monarch_titan.quorum.manager.FAILURE_REPORT_SECONDS", 0)
    monkeypatch.setattr("monarch_titan.quorum.sum_check.BLOCK", 4)  # most of this model gets no gradient
    monkeypatch.setattr(ops, "unpack_out", lambda wire, out, element: (unpack(wire, out, element), out.mul_(0.5)))
    with pytest.raises(
        TooManyFailedCommits, match=r"FP8 kernels may be wrong: set float8_comm\.between_replicas = false"
    ):
        run.train(mode, ALONE, *FLOAT8)


def test_damaged_error_feedback_is_cleared(run):
    run.before(step=4, replica=0, do=lambda replica: fragment_of(replica).state.residual[0].fill_(1e6))
    run.train(DILOCO, STEPS, ALONE, *FLOAT8)
    run.assert_weights(undisturbed(DILOCO), tolerance=0.02)


DAMAGES = {
    "global weight": lambda fragment: flip(fragment.state.globals[0]),
    "cleared global weights": lambda fragment: fragment.state.globals[0].zero_(),
    "momentum": lambda fragment: fragment.state.momentum()[0][0].fill_(1.0),
    "NaN": lambda fragment: fragment.state.globals[1][0].fill_(torch.nan),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.last_case_in_ci
def test_wrong_last_step_of_the_outer_optimizer_is_taken_again_from_a_copy(run, damage):
    def act(replica):
        fragment = fragment_of(replica)
        after_next_call(fragment.state.optimizer, "step", lambda: DAMAGES[damage](fragment))

    run.before(step=4, replica=0, do=act)
    run.train(DILOCO, STEPS, ALONE, COPIES, survives=StateDamaged)
    run.assert_weights(undisturbed(DILOCO))
    assert "the outer optimizer has computed" in run.events(ReplicaFailed)[0].cause


def damage_momentum(replica):
    flip(fragment_of(replica).state.momentum()[0])


def damage_frozen(replica):
    rank_of(replica.trainer).loop.writer.wait()
    replica.model.gain.mul_(64)


@pytest.mark.parametrize("step", [2, 4])
@pytest.mark.parametrize(
    ("mode", "damage"),
    [(DILOCO, damage_momentum), (DILOCO, damage_frozen), (SYNCHRONOUS, damage_frozen), (SYNCHRONOUS, scale_weights())],
)
@pytest.mark.last_case_in_ci
def test_state_that_changes_before_a_save_reaches_no_copy_and_no_checkpoint(run, mode, damage, step):
    run.after(step=step, replica=0, do=damage)
    run.train(mode, STEPS, ALONE, COPIES, CHECKPOINTS, "checkpoint.interval=2", survives=StateDamaged)
    run.assert_weights(expected := undisturbed(mode))
    assert len(run.events(ReplicaFailed)) == 1
    assert all(restored < step for restored in run.events(CopyRestored, "step"))
    assert run.events(WriteFailed, "step") == ([2] if step == 2 else [])
    torch.testing.assert_close(load_checkpoint(run.checkpoint(4))["gain"], expected.models[0].gain)


def test_weights_that_change_after_the_last_outer_step_are_saved_from_the_global_ones(run):
    run.after(step=4, replica=0, do=scale_weights())
    run.train(DILOCO, STEPS, ALONE, CHECKPOINTS)
    assert run.events(OutlierFound, "action") == ["restored"]
    torch.testing.assert_close(load_checkpoint(run.checkpoint(4))["head"], undisturbed(DILOCO).weights["head"])


@pytest.mark.parametrize(("mode", "step"), [(SYNCHRONOUS, 2), (DILOCO, 4)])
def test_users_code_may_change_frozen_weights_where_no_outer_step_follows(run, mode, step):
    run.after(step=step, replica=0, do=lambda replica: replica.model.gain.fill_(0.5))
    run.train(mode, STEPS, ALONE, CHECKPOINTS, HOOKS)
    assert load_checkpoint(run.checkpoint(4))["gain"] == 0.5


@pytest.mark.parametrize("factor", [0.0, -4.0, 0.5])
def test_without_users_code_any_change_of_a_frozen_matrix_is_damage(factor):
    small = torch.linspace(0.01, 0.08, 1024)
    frozen = FrozenParameters([small, torch.ones(1)], has_user_code=False)
    frozen.note_step()
    small *= factor
    assert not frozen.are_intact(user_may_change=True)
