"""Gradients averaged over replicas at every step, and an optimizer that waits for the commit."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import ReduceOp

from monarch_titan.quorum import replica_comparison
from monarch_titan.quorum.replica_sync import StepTokens
from monarch_titan.rank import tensors
from monarch_titan.rank.data_position import COLUMNS, CommittedBatches
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.missed_steps import MemberWork
from monarch_titan.rank.tensors import digest
from monarch_titan.synchronous.gradients import GradientSync, StepSuperseded
from monarch_titan.training.batches.step_size import share
from tests.support.numbers import shards
from tests.support.outer_steps import DESCRIPTION, NO_CLOCK


class Manager:
    """What GradientSync uses of a manager; ``peers`` are the flat gradients of the other replicas."""

    def __init__(self, peers=(), refusals=0):
        self.peers, self.refusals = peers, refusals
        self.heals = []
        """Whether each quorum heals us; False when there are more."""
        self.healed, self.discarded, self.attempt = False, False, 0
        self.calls, self.buffers = [], []
        self.rank_and_size = 0, 1 + len(peers)

    def waiting(self):
        return contextlib.nullcontext()

    def announce_position(self, shard, batches, data):
        pass

    def failure_reason(self):
        return "refused"

    def start_quorum(self, stand_ins):
        self.calls.append("quorum")
        self.healed = bool(self.heals) and self.heals.pop(0)

    def allreduce(self, buffer, reduce_op):
        assert reduce_op == ReduceOp.SUM
        self.calls.append("allreduce")
        self.buffers.append(buffer.clone())
        # Changed by wait() only: reading the buffer before must not pass. Peers have drawn no batches.
        with_weights = [torch.cat([peer, torch.ones(1)]) for peer in self.peers]
        total = buffer + sum(torch.nn.functional.pad(peer, (0, len(buffer) - len(peer))) for peer in with_weights)
        return SimpleNamespace(wait=lambda: buffer.copy_(total))

    def confirm(self, is_right, reason):
        """These peers do not describe their values, so the sum cannot be checked."""

    def exchanged(self):
        return True

    def current_step(self):
        return 0

    def should_commit(self):
        self.calls.append("commit")
        committed = self.refusals == 0
        self.refusals -= not committed
        return committed

    def num_participants(self):
        return 1 + len(self.peers)


REPLICAS = 2
FULL = StepTokens(8, 8)
ROWS = (COLUMNS + replica_comparison.COLUMNS + len(MemberWork._fields)) * REPLICAS + 4 + 3
"""The counts and the fingerprints, a flag for each of 4 parameters, the contributors, "outdated" and the members."""
TAIL = 4 * 2 * ROWS + 2 * DESCRIPTION


def sync_of(manager, parts):
    """A GradientSync whose outcomes are in ``outcomes``, with its ``batches`` and what it has ``seen``."""
    outcomes, seen = [], CommittedBatches(REPLICAS, 0)
    batches = shards(seen)
    sync = GradientSync(manager, NO_CLOCK, parts, batches, seen)
    sync.average = lambda tokens=FULL: outcomes.extend(sync.after_backward(tokens, GlobalRequest))
    sync.end_step = lambda: outcomes.extend(sync.outer_steps(GlobalRequest))
    sync.outcomes, sync.batches, sync.seen = outcomes, batches, seen
    return sync


def healed(counts):
    """What is healed with the state of peers who have seen so many batches."""
    return {"counts": counts, "lineage": "the peers", "readers": [0, 1], "missed": [0, 0]}


def two_layers(dtype=torch.float32):
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 3, dtype=dtype), torch.nn.Linear(3, 1, dtype=dtype))


def set_gradients(model, value):
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, value)


NUMEL = 2 * 3 + 3 + 3 + 1


def test_gradients_become_the_mean_over_replicas():
    model = two_layers()
    set_gradients(model, 1.0)
    ramp = torch.arange(NUMEL, dtype=torch.float32)
    sync_of(Manager([ramp, -2 * ramp]), [model]).average()
    flat = torch.cat([parameter.grad.reshape(-1) for parameter in model.parameters()])
    torch.testing.assert_close(flat, (1 - ramp) / 3)


def test_gradients_of_more_tokens_weigh_more():
    model = two_layers()
    set_gradients(model, 1.0)
    sync = sync_of(Manager([torch.full((NUMEL,), 4.0)]), [model])  # the peer's weight is 1
    sync.average(StepTokens(torch.tensor(16), 8))
    flat = torch.cat([parameter.grad.reshape(-1) for parameter in model.parameters()])
    torch.testing.assert_close(flat, torch.full((NUMEL,), (2 * 1.0 + 4.0) / 3))


@pytest.mark.parametrize(("total", "members"), [(4, 4), (4, 3), (4, 1), (12, 5), (8, 8)])
def test_shares_make_up_the_batch(total, members):
    shares = [share(total, rank, members) for rank in range(members)]
    assert sum(shares) == total
    assert max(shares) - min(shares) <= 1


def test_nobody_is_left_without_a_micro_batch():
    assert [share(2, rank, 3) for rank in range(3)] == [1, 1, 1]


def test_model_parts_travel_in_one_buffer():
    parts = [two_layers(), two_layers()]
    for part, value in zip(parts, (1.0, 2.0), strict=True):
        set_gradients(part, value)
    manager = Manager([torch.zeros(2 * NUMEL)])
    sync_of(manager, parts).average()
    assert manager.calls == ["allreduce", "commit"]
    assert [part[0].weight.grad[0, 0].item() for part in parts] == [0.5, 1.0]


def test_a_parameter_without_gradient_stays_without():
    model = two_layers()
    set_gradients(model, 1.0)
    model[0].bias.grad = None
    sync_of(Manager([torch.zeros(NUMEL)]), [model]).average()
    assert model[0].bias.grad is None
    assert model[1].weight.grad.tolist() == [[0.5, 0.5, 0.5]]


def test_a_rank_without_gradients_takes_part():
    manager = Manager()
    sync = sync_of(manager, [two_layers().requires_grad_(False)])
    sync.join_quorum()
    sync.average()
    assert manager.calls == ["quorum", "allreduce", "commit"]
    sync.end_step()
    assert sync.outcomes[0].bytes == 4 + TAIL - DESCRIPTION


def test_bf16_gradients_are_averaged_in_float32():
    model = two_layers(torch.bfloat16)
    set_gradients(model, 1.0)
    manager = Manager([torch.full((NUMEL,), 1 + 2**-6)])
    sync_of(manager, [model]).average()
    assert manager.buffers[0].dtype == torch.float32
    assert model[0].weight.grad.dtype == torch.bfloat16
    assert model[0].weight.grad[0, 0].item() == 1 + 2**-7


def test_a_step_has_its_quorum_first_and_its_outcome_last():
    model = two_layers()
    manager = Manager([torch.full((NUMEL,), 3.0)])
    sync = sync_of(manager, [model])
    sync.join_quorum()
    set_gradients(model, 1.0)
    sync.average()
    assert manager.calls == ["quorum", "allreduce", "commit"]
    assert not sync.outcomes
    sync.end_step()
    (outcome,) = sync.outcomes
    assert (outcome.committed, outcome.contributed, outcome.participants) == (True, True, 2)
    assert outcome.bytes == 4 * (NUMEL + 1) + TAIL
    assert 0 <= outcome.seconds < 60


def test_wait_for_the_own_passes_is_no_wait_for_peers():
    """Merging the ranks' requests waits for the device. If a GPU hangs there, the step must count as hung."""
    model, manager = two_layers(), Manager()
    set_gradients(model, 1.0)
    manager.waiting = lambda: contextlib.nullcontext(manager.calls.append("waiting"))

    def request():
        manager.calls.append("request")
        return GlobalRequest()

    list(sync_of(manager, [model]).after_backward(FULL, request))
    assert manager.calls == ["request", "waiting", "allreduce", "commit"]


def test_same_gradients_are_averaged_again_when_a_peer_was_lost():
    model = two_layers()
    manager = Manager([torch.full((NUMEL,), 3.0)], refusals=2)
    sync = sync_of(manager, [model])
    sync.join_quorum()
    set_gradients(model, 1.0)
    next(sync.batches)
    sync.average()
    sync.end_step()
    assert manager.calls == ["quorum", "allreduce", "commit"] * 3
    assert all(torch.equal(buffer, manager.buffers[0]) for buffer in manager.buffers)
    assert model[0].weight.grad[0, 0].item() == 2.0
    assert [outcome.committed for outcome in sync.outcomes] == [False, False, True]
    assert sync.seen.counts == [1, 0]


@pytest.mark.parametrize("counted", [True, False])
def test_one_whose_peers_have_committed_without_it_trains_their_next_step_in_the_same_quorum(counted):
    model = two_layers()
    manager = Manager([torch.zeros(NUMEL)], refusals=1)
    manager.heals = [False, True]
    sync = sync_of(manager, [model])
    sync.join_quorum()
    set_gradients(model, 1.0)
    assert next(sync.batches) == 0
    sync.seen.load_state_dict(healed([int(counted), 1]))  # as healing does
    with pytest.raises(StepSuperseded):
        sync.average()
    sync.join_quorum()
    assert manager.calls == ["quorum", "allreduce", "commit", "quorum"]
    assert next(sync.batches) == int(counted), "neither read twice nor left out"
    sync.average()
    sync.join_quorum()
    assert manager.calls[-3:] == ["allreduce", "commit", "quorum"]


def test_one_that_heals_before_a_step_goes_on_in_its_data_where_the_peers_have_seen_it():
    manager = Manager()
    manager.heals = [True]
    sync = sync_of(manager, [two_layers()])
    sync.seen.load_state_dict(healed([5, 5]))
    sync.join_quorum()
    assert next(sync.batches) == 5


def test_batch_of_a_shard_that_another_reads_counts_for_nothing():
    model = two_layers()
    sync = sync_of(Manager(), [model])
    sync.seen.load_state_dict(healed([5, 5]) | {"readers": [1, 1], "missed": [60, 0]})
    sync.join_quorum()
    set_gradients(model, 1.0)
    sync.average()
    assert all((parameter.grad == 0).all() for parameter in model.parameters()), "nor is it divided by nothing"
    sync.end_step()
    assert [outcome.contributed for outcome in sync.outcomes] == [False]
    assert sync.seen.owners.of(0) == [0]


def test_digest_tells_parameters_apart_by_any_bit():
    one, other = two_layers(), two_layers()
    syncs = [sync_of(Manager(), [model]) for model in (one, other)]
    assert syncs[0].digest() == syncs[1].digest()
    other[1].bias.detach().add_(1e-7)
    assert syncs[0].digest() != syncs[1].digest()
    assert syncs[0].optimizer_digest() == ""


@pytest.mark.parametrize("shape", [(), (0,), (2, 0), (3,), (4, 2)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64])
def test_digest_takes_any_tensor(shape, dtype):
    tensor = torch.ones(shape, dtype=dtype)
    assert digest([tensor]) == digest([tensor.clone()])
    if tensor.numel():
        assert digest([tensor]) != digest([tensor + 1])
    if tensor.ndim == 2:
        assert digest([tensor.T]) == digest([tensor.T.contiguous()])


def test_parameters_that_fsdp_has_left_gathered_are_averaged_too(monkeypatch):
    """As after a validation where a captured graph stands for the hooks that would divide them again."""
    shard, whole = torch.nn.Linear(2, 1, bias=False), torch.nn.Linear(2, 1, bias=False)
    shard.weight.grad = torch.ones(1, 2)
    monkeypatch.setattr(tensors, "sharded", lambda model: shard if model is whole else model)
    sync_of(Manager([torch.tensor([3.0, 5.0])]), [whole]).average()
    assert shard.weight.grad.tolist() == [[2.0, 3.0]]
