"""Outer steps: the arithmetic, whose turn it is, and what healing and failure leave behind."""

import contextlib
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, create_autospec

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.tensor import DTensor, Shard, distribute_tensor, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore
from torchft.local_sgd import DiLoCo

from monarch_titan.control.fingerprint import difference
from monarch_titan.diloco import diloco
from monarch_titan.diloco.error_feedback import ErrorFeedback
from monarch_titan.diloco.float_buffers import FloatBuffers
from monarch_titan.diloco.fragments import Fragment, split
from monarch_titan.diloco.outer_optimizer import outer_optimizer, outer_sgd
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.options.sections import FaultTolerance, OuterOptimizer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.snapshots.serialization import Snapshot
from tests.support.outer_steps import (
    DESCRIPTION,
    TAIL,
    TINY_ALPHA,
    Differ,
    Peers,
    Replica,
    fill,
    load,
    model,
    pseudo_gradient,
    replicas,
)


def outer_step(replicas, values):
    """Give every replica its value and let all join; their outcomes."""
    for replica, value in zip(replicas, values, strict=True):
        replica.train(value)
    return replicas[0].manager.peers.together([replica.join for replica in replicas])


def skip_window(part):
    """Give a fragment the weight 0, as after healing."""
    part.steps = part.skipped = 1


def fragment(value=1.0, size=2, **outer):
    """A fragment of one parameter, and the parameter."""
    parameter = torch.nn.Parameter(torch.full((size,), value))
    make = partial(torch.optim.SGD, **outer) if outer else outer_optimizer(FaultTolerance())
    return Fragment(OuterState([("p", parameter)], make, torch.device("cpu"))), parameter


# Arithmetic


def test_diloco_moves_the_global_parameter_from_1_to_0_601():
    # d = 1 - (0.8 + 0.6) / 2 = 0.3, Nesterov: 1 - 0.7 (0.3 + 0.9 * 0.3)
    pair = replicas(2)
    outcomes = outer_step(pair, [0.8, 0.6])
    for replica, outcome in zip(pair, outcomes, strict=True):
        torch.testing.assert_close(replica.sync.fragments[0].state.globals[0], torch.tensor([[0.601]]))
        torch.testing.assert_close(replica.model[0].weight.data, torch.tensor([[0.601]]))
        assert (outcome.committed, outcome.contributed, outcome.participants, outcome.bytes) == (
            True,
            True,
            2,
            8 + TAIL,
        )
    assert pair[0].sync.digest() == pair[1].sync.digest()
    assert pair[0].sync.optimizer_digest() == pair[1].sync.optimizer_digest() != ""


def test_outer_optimizer_is_the_configured_one():
    # d = 0.3 twice, plain momentum: 1 - 0.5 * 0.3, then a velocity of 0.3 + 0.8 * 0.3
    pair = replicas(2, outer_optimizer=OuterOptimizer(lr=0.5, momentum=0.8, nesterov=False))
    outer_step(pair, [0.8, 0.6])
    torch.testing.assert_close(pair[0].values(), [[0.85]])
    outer_step(pair, [0.65, 0.45])
    torch.testing.assert_close(pair[1].values(), [[0.85 - 0.5 * 0.54]])


def test_replica_keeps_alpha_of_its_own_parameters():
    pair = replicas(2, fragment_update_alpha=0.25)
    outer_step(pair, [0.8, 0.6])
    for replica, own in zip(pair, [0.8, 0.6], strict=True):
        torch.testing.assert_close(replica.sync.fragments[0].state.globals[0].item(), 0.601)
        torch.testing.assert_close(replica.values(), [[0.75 * 0.601 + 0.25 * own]])
    assert pair[0].sync.digest() == pair[1].sync.digest()


def test_local_sgd_is_the_mean_of_the_parameters():
    three = replicas(3, method="local_sgd")
    for values in [(0.8, 0.6, 0.1), (2.0, -1.0, 0.5)]:
        outer_step(three, values)
        for replica in three:
            torch.testing.assert_close(replica.model[0].weight.item(), sum(values) / 3)


def run_inner_and_outer_steps(build, outer_steps, num_fragments, count=2, **options):
    """Train ``count`` replicas by ``build``'s synchronisation, 2 inner steps a window; their parameters."""
    models, peers = [], Peers(count)
    for rank, manager in enumerate(peers.managers):
        torch.manual_seed(0)
        models.append(net := torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3)))
        inner = torch.optim.SGD(net.parameters(), lr=0.1)
        data = torch.Generator().manual_seed(rank + 1)
        after_step = build(manager, net, inner, num_fragments, **options)

        def one_step(net=net, inner=inner, data=data, after_step=after_step):
            inner.zero_grad()
            net(torch.randn(8, 3, generator=data)).square().mean().backward()
            inner.step()
            after_step()

        manager.one_step = one_step
    for _ in range(2 * outer_steps):
        peers.together([manager.one_step for manager in peers.managers])
    return [[parameter.detach().clone() for parameter in net.parameters()] for net in models]


def ours(manager, net, inner, num_fragments, **options):
    return Replica(manager, net, sync_steps=2 * num_fragments, num_fragments=num_fragments, **options).end_step


def torchfts(manager, net, inner, num_fragments, **options):
    parts = list(net) if num_fragments > 1 else [net]
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in parts]
    # Its hooks stay on the optimizer.
    DiLoCo(manager, parts, inner, outer, sync_every=2 * num_fragments, **options).__enter__()
    return lambda: None


@pytest.mark.parametrize("num_fragments", [1, 2])
@pytest.mark.parametrize(("delay", "alpha"), [(0, 0.0), (0, 0.25), (1, TINY_ALPHA), (1, 0.25)])
def test_same_parameters_as_torchft(num_fragments, delay, alpha):
    options = {"fragment_sync_delay": delay, "fragment_update_alpha": alpha}
    for mine, reference in zip(
        run_inner_and_outer_steps(ours, 7, num_fragments, **options),
        run_inner_and_outer_steps(torchfts, 7, num_fragments, **options),
        strict=True,
    ):
        torch.testing.assert_close(mine, reference, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize(("delay", "alpha"), [(0, 0.0), (0, 0.25), (1, 0.0), (1, 0.25)])
@pytest.mark.parametrize("num_fragments", [1, 2, 3])
@pytest.mark.parametrize("steps", [1, 5, 6, 7, 8])
def test_replicas_end_with_one_model_whatever_the_number_of_steps(steps, num_fragments, delay, alpha):
    options = {"fragment_sync_delay": delay, "fragment_update_alpha": alpha}
    pair = replicas(2, (1, 1, 1), sync_steps=2 * num_fragments, num_fragments=num_fragments, **options)
    for step in range(1, steps + 1):
        for replica in pair:
            replica.train(-0.1 * step * (1 + replica.rank))
            replica.at_end = step == steps
        pair[0].manager.peers.together([replica.end_step for replica in pair])
    assert pair[0].values() == pair[1].values()
    assert [g.tolist() for part in pair[0].sync.fragments for g in part.state.globals] == [
        [v] for v in pair[0].values()
    ]
    # One for each fragment after the last regular one, or but one where that came with the last step.
    assert pair[0].manager.step == steps // 2 + num_fragments - (steps % 2 == 0)
    pair[0].outer_steps()  # alone: there is nothing left that would need the other


def test_weight_0_neither_contributes_nor_dilutes():
    three = replicas(3)
    skip_window(three[2].sync.fragments[0])
    outcomes = outer_step(three, [0.8, 0.6, 1e6])
    assert [outcome.contributed for outcome in outcomes] == [True, True, False]
    without_it = replicas(2)
    outer_step(without_it, [0.8, 0.6])
    for replica in three:
        assert torch.equal(replica.model[0].weight, without_it[0].model[0].weight)
        assert torch.equal(
            replica.sync.fragments[0].state.momentum()[0], without_it[0].sync.fragments[0].state.momentum()[0]
        )
    # Its next window is its own again.
    assert [outcome.contributed for outcome in outer_step(three, [0.5, 0.5, 0.5])] == [True, True, True]


def test_globals_stay_where_nobody_contributes():
    part, parameter = fragment(**outer_sgd(FaultTolerance(semi_sync_method="local_sgd")))
    skip_window(part)
    parameter.detach().fill_(9.0)
    part.step(pseudo_gradient(part) / part.divisor(torch.tensor(part.weight), torch.tensor(part.share)))
    assert part.state.globals[0].tolist() == [1.0, 1.0]


def test_bf16_parameters_have_float32_globals():
    pair = replicas(2, dtype=torch.bfloat16)
    # Each outer step is far below the 2 ** -8 that bfloat16 can tell from 1.
    for _ in range(40):
        for replica in pair:
            part = replica.sync.fragments[0]
            buffer = torch.tensor([1e-4])
            part.step(buffer)
            part.restore()
    for replica in pair:
        globals_ = replica.sync.fragments[0].state.globals[0]
        assert globals_.dtype == torch.float32
        assert replica.model[0].weight.dtype == torch.bfloat16
        assert 0.97 < globals_.item() < 0.98
        assert replica.model[0].weight.item() == globals_.to(torch.bfloat16).item()


def test_bf16_pseudo_gradient_is_taken_in_float32():
    parameter = torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
    part = Fragment(OuterState([("p", parameter)], outer_optimizer(FaultTolerance()), torch.device("cpu")))
    part.state.globals[0].fill_(1.0001)
    torch.testing.assert_close(pseudo_gradient(part), torch.tensor([1e-4, 1e-4, 1e-4]), rtol=1e-3, atol=0)


def test_calls_are_those_of_torchfts_manager():
    manager = create_autospec(ReplicaManager, instance=True, healed=False, attempt=0)
    manager.current_step.return_value, manager.num_participants.return_value = 0, 1
    replica = Replica(manager, model())
    replica.train(0.0)
    assert replica.join().committed
    assert {"batches", "outer_0", "buffers", "window"} <= {part.name for part in manager.serve.call_args.args[0]}
    assert replica.values() == [[pytest.approx(1 - 0.7 * 1.9)]]


# Shards


@pytest.fixture(params=[0, 1])
def mesh(request):
    """Device mesh of the two ranks of a replica, of which this process is one. Their collectives do nothing."""
    dist.init_process_group("fake", store=FakeStore(), rank=request.param, world_size=2)
    yield init_device_mesh("cpu", (2,))
    dist.destroy_process_group()


def sharded(mesh, rows):
    """A model with one weight of so many rows, sharded by row as FSDP does."""
    net = torch.nn.Linear(2, rows, bias=False)
    weight = distribute_tensor(torch.ones(rows, 2), mesh, [Shard(0)], src_data_rank=None)
    net.weight = torch.nn.Parameter(weight)
    return net


@pytest.mark.parametrize(("rows", "local_rows"), [(4, (2, 2)), (3, (2, 1)), (1, (1, 0))])
def test_a_rank_keeps_and_moves_its_own_shard(mesh, rows, local_rows):
    here = local_rows[mesh.get_rank()]
    pair = [Replica(manager, sharded(mesh, rows)) for manager in Peers(2).managers]
    outcomes = outer_step(pair, [0.8, 0.6])
    assert [outcome.bytes for outcome in outcomes] == [4 * (2 * here + 1) + TAIL - (0 if here else DESCRIPTION)] * 2
    for replica in pair:
        weight = replica.model.weight
        assert isinstance(weight, DTensor) and weight.shape == (rows, 2)
        torch.testing.assert_close(weight.to_local().detach(), torch.full((here, 2), 0.601))
    assert pair[0].sync.digest() == pair[1].sync.digest()
    assert pair[0].sync.optimizer_digest() == pair[1].sync.optimizer_digest()


def test_fragments_are_cut_alike_in_all_ranks(mesh):
    net = torch.nn.ModuleList(sharded(mesh, rows) for rows in (1, 2, 1, 4))
    assert [len(part) for part in split(list(net.named_parameters()), 2)] == [3, 1]


# Failure


def test_attempts_that_do_not_commit_lose_nothing():
    pair, undisturbed = replicas(2), replicas(2)
    for values in [(0.8, 0.6), (0.5, 0.7)]:
        outer_step(undisturbed, values)
        for replica in pair:
            replica.manager.refusals = 2
        outer_step(pair, values)
    for replica, other in zip(pair, undisturbed, strict=True):
        assert [outcome.committed for outcome in replica.outcomes] == [False, False, True] * 2
        assert replica.sync.digest() == other.sync.digest()
        assert replica.sync.optimizer_digest() == other.sync.optimizer_digest()
        assert torch.equal(replica.model[0].weight, other.model[0].weight)
        assert replica.manager.step == 2


def test_window_ends_only_when_its_outer_step_has_committed():
    (replica,) = replicas(1, sync_steps=3)
    replica.manager.refusals = 1
    for _ in range(6):
        replica.end_step()
    assert [outcome.committed for outcome in replica.outcomes] == [False, True, True]


# Data


def test_everybody_knows_what_the_global_parameters_have_seen_of_everybodys_data():
    three = replicas(3)
    for replica, batches in zip(three, (4, 0, 3_000_000), strict=True):
        replica.batches.own.drawn = batches
    outer_step(three, [0.8, 0.6, 0.7])
    assert all(replica.seen.counts == [4, 0, 3_000_000] for replica in three)


def test_an_attempt_that_does_not_commit_has_seen_nothing():
    (replica,) = replicas(1)
    next(replica.batches)
    replica.manager.refusals = 1
    replica.join()
    assert [outcome.committed for outcome in replica.outcomes] == [False, True]
    assert replica.seen_then == [0, 1], "seen when each attempt had ended"


def test_healed_replica_goes_on_where_the_peers_state_has_seen_its_shard():
    healthy, healed = replicas(2)
    for _ in range(5):
        next(healed.batches)
    healthy.seen.counts = [7, 3, 0]
    healed.manager.heal_from = healthy.manager
    outer_step([healthy, healed], [0.8, 0.6])
    assert (healed.batches.own.drawn, next(healed.batches)) == (3, 3)


# Delay


def train_to(replicas, steps):
    """Give every replica a value before each of so many inner steps, drawing a batch for it."""

    def one(replica, value):
        next(replica.batches)
        replica.train(value)
        replica.end_step()

    for values in steps:
        calls = [lambda r=replica, v=value: one(r, v) for replica, value in zip(replicas, values, strict=True)]
        replicas[0].manager.peers.together(calls)


def test_what_was_learned_before_the_delay_is_given_and_of_what_is_learned_in_it_alpha_is_left():
    pair = replicas(2, sync_steps=3, fragment_sync_delay=1, fragment_update_alpha=0.25)
    train_to(pair, [(9.0, 9.0), (0.8, 0.6)])
    assert [replica.outcomes for replica in pair] == [[], []]
    train_to(pair, [(5.0, 3.0)])
    for replica, own in zip(pair, (5.0, 3.0), strict=True):
        (outcome,) = replica.outcomes
        assert (outcome.committed, outcome.position.drawn) == (True, 2)
        assert replica.seen.counts == [2, 2, 0], "the batches of the delay belong to the next window"
        torch.testing.assert_close(replica.sync.fragments[0].state.globals[0].item(), 0.601)
        torch.testing.assert_close(replica.values(), [[0.75 * 0.601 + 0.25 * own]])
    assert joins(pair[0], 1) == [False]


def test_exchange_that_fails_while_it_trains_is_made_up_for_with_what_is_learned_by_then():
    pair = replicas(2, sync_steps=2, fragment_sync_delay=1, fragment_update_alpha=TINY_ALPHA)
    for replica in pair:
        replica.manager.refusals = 1
    train_to(pair, [(9.0, 9.0), (0.8, 0.6)])
    for replica in pair:
        assert [(outcome.committed, outcome.position.drawn) for outcome in replica.outcomes] == [(False, 1), (True, 2)]
        torch.testing.assert_close(replica.values(), [[0.601]])


def test_error_of_the_exchange_is_raised_where_the_outer_step_is_taken():
    (replica,) = replicas(1, sync_steps=2, fragment_sync_delay=1, fragment_update_alpha=TINY_ALPHA)
    replica.manager.allreduce = lambda *_, **__: 1 / 0
    replica.end_step()
    with pytest.raises(ZeroDivisionError):
        replica.end_step()


def test_healed_replica_trains_while_its_peers_do():
    healthy, healed = replicas(2, sync_steps=4, fragment_sync_delay=2, fragment_update_alpha=TINY_ALPHA)
    for _ in range(1):
        next(healthy.batches)
        healthy.end_step()
    healthy.train(0.8)
    healed.manager.heal_from = healthy.manager
    healthy.manager.peers.together([healthy.end_step, healed.join])
    assert (healthy.outcomes, healed.outcomes) == ([], [])
    train_to([healthy, healed], [(0.5, 0.5), (0.5, 0.5)])
    assert [outcome.contributed for outcome in healthy.outcomes + healed.outcomes] == [True, False]
    assert healthy.sync.digest() == healed.sync.digest()
    assert healthy.values() == healed.values()


# Fragments

SIZES = (5, 1, 7, 3, 3, 9, 2, 2, 4, 4)


@pytest.mark.parametrize("num_fragments", range(1, len(SIZES) + 1))
def test_every_parameter_is_in_exactly_one_fragment_and_sizes_are_close(num_fragments):
    parameters = list(model(SIZES).named_parameters())
    fragments = split(parameters, num_fragments)
    assert len(fragments) == num_fragments
    assert [name for part in fragments for name, _ in part] == [name for name, _ in parameters]
    for part in fragments:
        size = sum(parameter.numel() for _, parameter in part)
        # A run may miss half a parameter, or have half of one too many, at either end.
        assert abs(size - sum(SIZES) / num_fragments) <= max(SIZES)


def test_fragments_of_equal_layers_are_equal():
    fragments = split(list(model((4,) * 6).named_parameters()), 3)
    assert [len(part) for part in fragments] == [2, 2, 2]


def test_tied_parameters_are_synchronised_once():
    tied = model((2, 2))
    tied[1].weight = tied[0].weight
    replica = Replica(Peers(1).managers[0], tied)
    assert [part.state.numel for part in replica.sync.fragments] == [2]


def joins(replica, steps):
    """Whether each of so many inner steps was followed by an outer one."""
    joined = []
    for _ in range(steps):
        before = len(replica.outcomes)
        replica.end_step()
        joined.append(len(replica.outcomes) > before)
    return joined


def test_end_step_joins_every_sync_steps_over_fragments():
    (replica,) = replicas(1, sizes=(2, 2), sync_steps=6, num_fragments=2)
    assert joins(replica, 9) == [False, False, True] * 3


def test_joining_early_starts_a_new_window():
    (replica,) = replicas(1, sync_steps=3)
    replica.end_step()
    replica.join()
    assert joins(replica, 3) == [False, False, True]


def test_turns_follow_the_outer_step():
    pair = replicas(2, sizes=(1, 1, 1), num_fragments=3, sync_steps=3, method="local_sgd")
    outer_step(pair, [2.0, 4.0])
    assert pair[0].values() == [[3.0], [2.0], [2.0]]
    for replica in pair:
        replica.manager.step = 2
    outer_step(pair, [2.0, 4.0])
    assert pair[0].values() == [[2.0], [2.0], [3.0]]
    # A fragment that did not commit has its turn again.
    for replica in pair:
        replica.manager.step, replica.manager.refusals = 1, 1
    outer_step(pair, [7.0, 8.0])
    assert pair[1].values() == [[8.0], [7.5], [8.0]]


def test_more_fragments_than_parameters_leaves_empty_ones_that_still_take_their_turn():
    pair = replicas(2, sizes=(8,), num_fragments=3, sync_steps=3, method="local_sgd")
    assert [part.state.numel for part in pair[0].sync.fragments] == [0, 8, 0]
    outcomes = [outer_step(pair, [2.0, 4.0])[0] for _ in range(3)]
    assert [(outcome.committed, outcome.bytes) for outcome in outcomes] == [
        (True, size + TAIL) for size in (4 - DESCRIPTION, 36, 4 - DESCRIPTION)
    ]
    assert pair[0].manager.step == 3


def test_an_empty_fragment_has_its_buffer_where_the_parameters_are():
    # NCCL reduces nothing that lies in the CPU's memory.
    elsewhere = torch.nn.Linear(8, 1, bias=False, device="meta")
    replica = Replica(Peers(1).managers[0], elsewhere, num_fragments=3)
    terms = [replica.sync._terms(part) for part in replica.sync.fragments]
    assert {each["weight"].device.type for each in terms} == {"meta"}


# Healing


@pytest.mark.parametrize("all_steps", [False, True])
def test_ranks_that_healed_from_peers_at_different_steps_continue_at_the_furthest(monkeypatch, all_steps):
    """Otherwise one rank would take another inner step during a delayed exchange, and wait for the other for ever."""
    healthy, healed = replicas(2, sync_steps=4, fragment_sync_delay=1, fragment_update_alpha=TINY_ALPHA)
    healthy.sync.count_steps(1, trained=True)
    healed.sync._clock = healed.sync._window._clock = clock = SimpleNamespace(
        step=1, last_step=8, passes_all_steps=all_steps
    )
    healed.manager.discard_state = heal_again = Mock()
    clock.skip = lambda steps, on_all_ranks: setattr(clock, "step", clock.step + steps)
    healed.manager.heal_from, healed.manager.publish_step = healthy.manager, lambda _: None
    monkeypatch.setattr(diloco, "from_all_ranks", lambda step: [step, 3])
    healthy.manager.peers.together([healthy.sync.join_quorum, healed.sync.join_quorum])
    assert (clock.step, healed.sync._window.steps_to_quorum) == (3, 0)
    assert heal_again.called == all_steps


def test_healed_replica_starts_all_fragments_from_their_global_values():
    pair = replicas(2, sizes=(1, 1), num_fragments=2, sync_steps=2, method="local_sgd")
    healthy, healed = pair
    train_to(pair, [(0.0, 0.0)])  # the turn of fragment 0
    healed.manager.heal_from = healthy.manager
    train_to(pair, [(2.0, 100.0)])
    assert not healed.outcomes[-1].contributed
    assert (healthy.values(), healed.values()) == ([[2.0], [2.0]], [[0.0], [2.0]])
    train_to(pair, [(4.0, 10.0)])
    assert healed.outcomes[-1].weight == 0.5
    assert healed.values()[0] == healthy.values()[0] == [(4.0 + 0.5 * 10.0) / 1.5]


def test_turn_is_taken_after_healing_has_moved_the_outer_step():
    pair = replicas(2, sizes=(1, 1), num_fragments=2, sync_steps=2, method="local_sgd")
    pair[0].manager.step = 1
    pair[1].manager.heal_from = pair[0].manager
    for part in pair[0].sync.fragments:
        part.steps = 1
    outer_step(pair, [2.0, 50.0])
    assert pair[1].values()[1] == [2.0]


@pytest.mark.parametrize("outer_steps", [0, 1, 3])
def test_state_round_trip_is_exact(outer_steps):
    pair = replicas(2, sizes=(3, 2))
    for _ in range(outer_steps):
        outer_step(pair, [0.8, 0.6])
    giver, fresh = pair[0].sync.fragments[0], replicas(1, sizes=(3, 2))[0].sync.fragments[0]
    state = giver.state_dict()
    version = fresh.state.version
    fresh.load_state_dict(state)
    assert fresh.state.version != version, "or a snapshot would keep the tensors from before"
    torch.testing.assert_close(fresh.state_dict(), state | {"version": fresh.state.version}, rtol=0, atol=0)
    assert (fresh.state.momentum()[0] is None) == (outer_steps == 0)


def test_momentum_none_clears_what_the_healed_replica_had():
    untrained, _ = fragment()
    trained, _ = fragment()
    trained.step(torch.tensor([0.1, 0.1]))
    assert trained.state.momentum()[0] is not None
    trained.load_state_dict(untrained.state_dict())
    assert trained.state.momentum() == [None]


def test_loaded_state_shares_no_memory_with_its_source():
    giver, _ = fragment()
    giver.step(torch.tensor([0.1, 0.1]))
    taker, _ = fragment()
    state = giver.state_dict()
    taker.load_state_dict(state)
    before = [tensor.clone() for tensor in (*state["globals"], state["known"][0]["momentum_buffer"])]
    taker.step(torch.tensor([9.0, 9.0]))
    assert all(map(torch.equal, before, (*state["globals"], state["known"][0]["momentum_buffer"])))


def test_momentum_is_loaded_to_the_device_of_the_parameters():
    # TorchFT's transport delivers in the CPU's memory.
    giver, _ = fragment()
    giver.step(torch.tensor([0.1, 0.1]))
    taker = Fragment(
        OuterState([("p", torch.empty(2, device="meta"))], outer_optimizer(FaultTolerance()), torch.device("meta"))
    )
    taker.load_state_dict(giver.state_dict())
    assert taker.state.momentum()[0].device.type == "meta"


def test_optimizer_of_one_s_own_heals_and_is_saved():
    own = OuterOptimizer(lr=0.1, optimizer="torch.optim.AdamW", options={"weight_decay": 0.5})
    make = outer_optimizer(FaultTolerance(outer_optimizer=own))
    trained, healed, loaded = (
        Fragment(OuterState([("p", torch.ones(2))], make, torch.device("cpu"))) for _ in range(3)
    )
    for _ in range(3):
        trained.step(torch.tensor([0.1, -0.2]))
    healed.load_state_dict(trained.state_dict())
    saved = trained.state.tensors()
    loaded.state.expect_state(saved)
    assert saved.keys() == loaded.state.tensors().keys() > {"globals.p", "outer_exp_avg.p", "outer_step.p"}
    for name, tensor in loaded.state.tensors().items():
        tensor.copy_(saved[name])
    for part in (trained, healed, loaded):
        part.step(torch.tensor([0.3, 0.3]))
    for part in (healed, loaded):
        pairs = zip(
            [*part.state.globals, *part.state.optimizer_tensors()],
            [*trained.state.globals, *trained.state.optimizer_tensors()],
            strict=True,
        )
        assert all(torch.equal(ours, theirs) for ours, theirs in pairs)


@pytest.mark.parametrize("method", ["diloco", "local_sgd"])
@pytest.mark.parametrize("outer_steps", [1, 2, 5])
def test_checkpoint_brings_back_globals_momentum_and_window(tmp_path, outer_steps, method):
    fragments = 3 if method == "diloco" else 1
    config = {"sizes": (3, 2, 2), "method": method, "num_fragments": fragments, "sync_steps": 6}
    replica, peer = replicas(2, **config)
    for step in range(outer_steps):
        outer_step([replica, peer], [0.1 * step, 0.2 * step + 0.3])
    replica.end_step()  # in the middle of a window
    replica.sync.fragments[-1].skipped = 1
    dcp.save({"sync": replica.sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    (resumed,) = replicas(1, **config)
    load(resumed, tmp_path)
    assert resumed.sync.digest() == replica.sync.digest()
    assert resumed.sync.optimizer_digest() == replica.sync.optimizer_digest()
    assert [f.skipped for f in resumed.sync.fragments] == [0] * (fragments - 1) + [1]
    ends = [resumed.sync.stored.state_dict()["steps"], replica.sync.stored.state_dict()["steps"]]
    assert ends == [1, 1]


SGD, PLAIN = OuterOptimizer(), OuterOptimizer(momentum=0.0, nesterov=False)
ADAM = OuterOptimizer(lr=0.1, optimizer="torch.optim.AdamW")


@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        ({}, {"num_fragments": 1}, True),
        ({"num_fragments": 1}, {}, True),
        ({"outer_optimizer": PLAIN}, {}, False),
        ({}, {"outer_optimizer": PLAIN}, False),
        ({}, {"outer_optimizer": ADAM}, False),
        ({"outer_optimizer": ADAM}, {}, False),
        ({"method": "local_sgd", "num_fragments": 1}, {}, False),
        ({}, {"method": "local_sgd", "num_fragments": 1}, False),
    ],
)
def test_other_options_of_outer_steps_are_applied_to_a_checkpoint(tmp_path, before, after, kept):
    """The momentum stays, where both have one."""
    common = {"sizes": (3, 2, 2), "num_fragments": 3, "sync_steps": 6}
    replica, peer = replicas(2, **common | before)
    for step in range(3):
        outer_step([replica, peer], [0.1 * step, 0.2 * step + 0.3])
    dcp.save({"sync": replica.sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    resumed, other = replicas(2, **common | after)
    for each in (resumed, other):
        load(each, tmp_path)
    assert resumed.sync.digest() == replica.sync.digest()
    momentum = [tensor for part in resumed.sync.fragments for tensor in part.state.optimizer_tensors()]
    assert resumed.sync.optimizer_digest() == replica.sync.optimizer_digest() if kept else not momentum
    fill(resumed.model, 0.5)
    fill(other.model, 0.5)
    outer_step([resumed, other], [0.4, 0.2])
    assert resumed.sync.digest() == other.sync.digest() != replica.sync.digest()


@pytest.mark.parametrize("option", [{"lr": 0.1}, {"momentum": 0.5}, {"nesterov": False}])
def test_new_options_of_the_outer_optimizer_are_applied(tmp_path, option):
    replica, peer = replicas(2)
    outer_step([replica, peer], [0.1, 0.3])
    dcp.save({"sync": replica.sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    (resumed,) = replicas(1, outer_optimizer=OuterOptimizer(**option))
    load(resumed, tmp_path)
    ((name, value),) = option.items()
    assert resumed.sync.fragments[0].state.optimizer.param_groups[0][name] == value


# Float buffers


class Router(torch.nn.Module):
    """A weight, and buffers of the kinds that models have."""

    def __init__(self, bias):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.register_buffer("bias", torch.full((2, 3), bias))
        self.register_buffer("tokens", torch.full((3,), bias), persistent=False)
        self.register_buffer("calls", torch.full((1,), int(10 * bias)))


def with_buffers(*biases):
    return [Replica(manager, Router(bias)) for manager, bias in zip(Peers(len(biases)).managers, biases, strict=True)]


def test_buffers_of_a_checkpoint_become_their_mean():
    three = with_buffers(0.5, 1.0, 4.5)
    outer_step(three, [1.0, 0.5, 0.0])
    for replica, alone in zip(three, [0.5, 1.0, 4.5], strict=True):
        assert torch.equal(replica.model.bias, torch.full((2, 3), 2.0))
        assert torch.equal(replica.model.tokens, torch.full((3,), alone)), "whatever no checkpoint holds is left alone"
        assert replica.model.calls.item() == int(10 * alone)
    assert len({replica.sync.digest() for replica in three}) == 1


def test_replica_that_has_healed_takes_the_mean_and_gives_nothing():
    three = with_buffers(0.5, 1.5, 7.0)
    for fragment in three[2].sync.fragments:
        skip_window(fragment)
    outer_step(three, [1.0, 0.5, 0.0])
    assert [replica.model.bias.unique().tolist() for replica in three] == [[1.0]] * 3


def train_share(replica, trained, of):
    replica.sync.count_steps(of - trained, trained=False)
    replica.sync.count_steps(trained, trained=True)


@pytest.mark.parametrize("trained", [(8, 2), (4, 1), (8, 0), (0, 1)])
def test_parameters_are_averaged_by_the_share_of_the_window_trained(trained):
    pair = replicas(2, method="local_sgd", sync_steps=8)
    for replica, steps in zip(pair, trained, strict=True):
        train_share(replica, steps, of=8)
    outcomes = outer_step(pair, [2.0, 7.0])
    assert [(each.weight, each.contributed) for each in outcomes] == [(steps / 8, steps > 0) for steps in trained]
    mean = (2.0 * trained[0] + 7.0 * trained[1]) / sum(trained)
    assert pair[0].values() == pair[1].values() == [[pytest.approx(mean)]]
    assert [each.weight for each in outer_step(pair, [1.0, 1.0])] == [1, 1]


def test_buffers_are_averaged_with_the_same_weights():
    pair = with_buffers(1.0, 6.0)
    train_share(pair[0], 4, of=4)
    train_share(pair[1], 1, of=4)
    outer_step(pair, [1.0, 1.0])
    assert [replica.model.bias.unique().tolist() for replica in pair] == [[2.0]] * 2


def test_dropped_window_leaves_none_of_its_masked_tokens_to_the_next():
    part, _ = fragment()
    part.count_tokens(1, 4)
    part.restore()
    part.steps = 1
    part.count_tokens(3, 4)
    assert part.weight == 0.75


@pytest.mark.parametrize("alpha", [0.0, 0.5])
def test_model_is_common_only_after_an_outer_step_that_keeps_nothing_local(alpha):
    (replica,) = replicas(1, sync_steps=2, fragment_update_alpha=alpha)
    replica.end_step()
    assert not replica.sync.peers_have_same_model(last=True)
    replica.end_step()
    assert replica.sync.peers_have_same_model(last=True)
    assert replica.sync.peers_have_same_model(last=False) == (alpha == 0)


def test_model_is_not_common_while_any_fragment_has_local_steps():
    (replica,) = replicas(1, sizes=(1, 1), sync_steps=2, num_fragments=2)
    replica.end_step()
    assert not replica.sync.peers_have_same_model(last=False)


def test_small_total_weight_does_not_amplify_the_residuals():
    (replica,) = replicas(1, method="local_sgd")
    (part,) = replica.sync.fragments
    part.state.feedback = ErrorFeedback(1, torch.device("cpu"), None)
    part.step(torch.tensor([0.01]) / part.divisor(torch.tensor(0.002), torch.tensor(0.002)))
    assert part.state.globals[0].item() == pytest.approx(0.96)


def test_each_fragment_restarts_from_its_own_last_outer_step(tmp_path):
    config = {"sizes": (2, 2), "num_fragments": 2, "sync_steps": 8}
    (peer,), (back,), (resumed,), (restored,) = (replicas(1, **config) for _ in range(4))
    for _ in range(5):
        peer.train(0.5)
        peer.end_step()
    for key, (load_part, _) in back.manager.registered.items():
        load_part(peer.manager.registered[key][1]())
    back.sync.restart_from_globals()
    assert back.values() == [[pytest.approx(1 - 0.7 * 1.9 * 0.5)], [1.0]]
    back.end_step()
    dcp.save({"sync": back.sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    load(resumed, tmp_path)
    restored.restore_copy(back)
    for replica in (back, resumed, restored):
        assert [part.weight for part in replica.sync.fragments] == [1 / 2, 1 / 6]
        assert replica.sync._window.steps_to_quorum == 2


def test_buffers_stay_where_nobody_contributes():
    pair = with_buffers(2.0, 2.0)
    for replica in pair:
        skip_window(replica.sync.fragments[0])
    outer_step(pair, [1.0, 1.0])
    assert [replica.model.bias.unique().tolist() for replica in pair] == [[2.0]] * 2


@pytest.mark.parametrize("options", [{}, {"fragment_update_alpha": 0.5}, {"num_fragments": 2}])
def test_healer_does_not_get_the_local_parameters(options):
    (replica,) = replicas(1, sizes=(3,), sync_steps=4, **options)
    fill(replica.model, 5.0)
    state = {"model": [each.detach() for each in replica.model.parameters()]}
    state["outer"] = [part.state_dict() for part in replica.sync.fragments]
    tensors = Snapshot(state, replica.sync._stand_ins()).tensors
    assert sorted(tensor.max().item() for tensor in tensors) == [1.0]


def test_state_is_compared_as_of_the_last_outer_step():
    pair = with_buffers(1.0, 3.0)
    outer_step(pair, [1.0, 1.0])
    before = pair[0].sync.digest()
    pair[0].model.bias.fill_(9.0)
    assert pair[0].sync.digest() == before, "inner steps are a replica's own"
    outer_step(pair, [1.0, 1.0])
    assert pair[0].sync.digest() == pair[1].sync.digest() != before


def test_committed_buffers_share_no_memory_with_the_model_or_a_loaded_state():
    router = Router(1.0)
    buffers = FloatBuffers([router])
    router.bias.fill_(9.0)
    buffers.restore()
    assert router.bias.unique() == 1.0
    slot = torch.full((2, 3), 2.0)
    buffers.load_state_dict([slot])
    slot.fill_(9.0)
    buffers.restore()
    assert router.bias.unique() == 2.0


def test_frozen_bias_is_not_rounded_by_the_mean_but_follows_other_values():
    router = Router(0.0)
    router.freeze_expert_bias = True
    first = router.bias.copy_(torch.linspace(6.82, 7.06, 6).view(2, 3)).flatten().clone()
    buffers = FloatBuffers([router])
    for weight in torch.linspace(0.1, 0.9, 9):
        buffers.read(first * weight + first * 0.3, weight + 0.3)
        assert torch.equal(router.bias.flatten(), first)
    buffers.read(first + 1e-3, torch.tensor(1.0))
    assert torch.equal(router.bias.flatten(), first + 1e-3)


def test_healed_replica_compares_equal():
    pair = with_buffers(1.0, 3.0)
    outer_step(pair, [1.0, 1.0])
    late = Replica(pair[0].manager.peers.managers[1], Router(0.0))
    late.sync._buffers.load_state_dict(pair[0].sync._buffers.state_dict())
    late.sync.fragments[0].load_state_dict(pair[0].sync.fragments[0].state_dict())
    assert late.sync.digest() == pair[0].sync.digest()


# What is not finite


@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf")])
def test_replica_that_is_not_finite_fails_before_it_meets_its_peers(value):
    replica = Replica(create_autospec(ReplicaManager, instance=True), model((2, 2)))
    replica.manager.waiting = contextlib.nullcontext
    with torch.no_grad():
        replica.model[1].weight[0, 1] = value
    with pytest.raises(FloatingPointError, match=r"1\.weight is not finite after this window"):
        replica.join()
    replica.manager.start_quorum.assert_not_called()


def test_copy_has_the_buffers_of_the_last_outer_step():
    (trained,), (restored,) = with_buffers(1.0), with_buffers(5.0)
    outer_step([trained], [1.0])
    restored.restore_copy(trained)
    assert restored.sync.digest() == trained.sync.digest()


@pytest.mark.parametrize(
    ("spoil", "what", "changed"),
    [
        (lambda replica: replica.sync.fragments[0].state.globals[0].add_(1e-6), "global parameters", True),
        (lambda replica: replica.sync.fragments[0].state.momentum()[0].add_(1e-6), "global parameters", True),
        (
            lambda replica: replica.sync.fragments[0].state.optimizer.param_groups[0].update(lr=1),
            "outer settings",
            False,
        ),
        (lambda replica: setattr(replica, "progress", (2, 0)), "step", False),
    ],
)
def test_members_that_differ_notice_it_before_they_commit(spoil, what, changed):
    pair = replicas(2)
    outer_step(pair, [0.5, 0.0])
    spoil(pair[1])
    with pytest.raises(Differ) as raised:
        outer_step(pair, [0.5, 0.0])
    (members,) = raised.value.args
    assert difference(members) == what and [each.changed for each in members.values()] == [False, changed]
    assert [replica.manager.step for replica in pair] == [1, 1]


def test_member_whose_state_has_changed_before_the_first_outer_step_is_known():
    pair = replicas(2)
    pair[1].sync.fragments[0].state.globals[0].add_(1e-6)
    with pytest.raises(Differ) as raised:
        outer_step(pair, [0.5, 0.0])
    assert [each.changed for each in raised.value.args[0].values()] == [False, True]
