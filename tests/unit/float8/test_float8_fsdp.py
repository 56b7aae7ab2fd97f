"""FSDP2 in FP8 on four ranks of gloo, against the same without: see ``fsdp_ranks.py`` for the experiments."""

import os
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from monarch_titan.float8.counters import TrafficCounter, TrafficTotal
from monarch_titan.float8.format import BlockFormat
from monarch_titan.float8.fsdp import Float8ReduceScatter, MessageLayout
from tests.support import ROOT

pytestmark = pytest.mark.slow

RANKS = 4
NOTHING = TrafficTotal(messages=0, bytes=0, plain_bytes=0, seconds=0.0)


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """Rank -> experiment -> what it gave."""
    folder = tmp_path_factory.mktemp("fsdp")
    command = [sys.executable, "-m", "tests.support.programs.fsdp_ranks", str(folder)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    return [torch.load(folder / f"{rank}.pt", weights_only=False) for rank in range(RANKS)]


def error(found, expected):
    """Relative L2 error of all tensors together."""
    assert found.keys() == expected.keys()
    found, expected = (torch.cat([tensor.flatten() for tensor in side.values()]) for side in (found, expected))
    return ((found - expected).norm() / expected.norm()).item()


def equal(found, expected):
    return found.keys() == expected.keys() and all(torch.equal(found[name], expected[name]) for name in found)


def exact(tensors):
    return {name: tensor for name, tensor in tensors.items() if "norm" in name or "router" in name or "bias" in name}


def rest(tensors):
    return {name: tensor for name, tensor in tensors.items() if name not in exact(tensors) and "lm_head" not in name}


def test_model_is_sharded_again_after_a_validation_that_has_left_it_gathered(ranks):
    before, after, again = ranks[0]["validated"]
    assert after > 2 * before, "contract: when this fails, training.replica.sharded can go"
    assert again == before


CASES = ["", " bfloat16", " hybrid", " resharded", " two groups", " accumulated"]
CASES += [" columns"] if torch.__version__ >= "2.16" else []


@pytest.mark.parametrize("case", CASES)
def test_gradients_are_close_to_those_of_exact_communication(ranks, case):
    both, plain = ranks[0][f"both{case}"], ranks[0][f"plain{case}"]
    assert 0.01 < error(both["grads"], plain["grads"]) < 0.06
    assert both["loss"] == pytest.approx(plain["loss"], rel=0.01)


@pytest.mark.parametrize("case", CASES)
def test_all_ranks_compute_with_the_same_bits(ranks, case):
    both, plain = [rank[f"both{case}"] for rank in ranks], ranks[0][f"plain{case}"]
    for peer in both[1:]:
        assert equal(peer["grads"], both[0]["grads"]) or case == " two groups"  # whose outer ranks are not averaged
        assert equal(peer["seen"], both[0]["seen"])
    assert 0.01 < error(rest(both[0]["seen"]), rest(plain["seen"])) < 0.03


def test_norms_routers_and_biases_arrive_as_they_are(ranks):
    for case in ("both", "both hybrid", "both two groups", "both resharded"):
        assert equal(exact(ranks[1][case]["seen"]), exact(ranks[1]["plain"]["seen"]))
    reduced, plain = ranks[1]["reduced"]["grads"], ranks[1]["plain"]["grads"]
    assert error(exact(reduced), exact(plain)) < 1e-6
    assert 0.01 < error(rest(reduced), rest(plain)) < 0.03


def test_each_path_alone(ranks):
    gathered, reduced = ranks[2]["gathered"], ranks[2]["reduced"]
    assert reduced["loss"] == ranks[2]["plain"]["loss"] != gathered["loss"] == ranks[2]["both"]["loss"]
    assert reduced["totals"]["all_gather"] == gathered["totals"]["reduce_scatter"] == NOTHING


def test_a_small_group_is_left_alone(ranks):
    assert equal(ranks[0]["small"]["grads"], ranks[0]["plain"]["grads"])
    assert set(ranks[0]["small"]["totals"].values()) == {NOTHING}


def test_parameters_of_several_dtypes_are_left_alone(ranks):
    mixed, plain = ranks[3]["both mixed"], ranks[3]["plain mixed"]
    assert equal(mixed["grads"], plain["grads"])
    assert set(mixed["totals"].values()) == {NOTHING}


def test_what_is_gathered_ahead_is_the_same(ranks):
    for rank in ranks:
        assert equal(rank["prefetched"]["grads"], rank["both"]["grads"])
        assert rank["prefetched"]["totals"]["all_gather"].messages == 4


def test_a_gradient_that_is_not_reduced_is_not_sent(ranks):
    assert ranks[0]["both accumulated"]["totals"]["reduce_scatter"].messages == 2


def test_what_is_not_finite_on_one_rank_reaches_all(ranks):
    for rank in ranks:
        assert rank["poisoned parameter"]["seen"]["0.experts"].isnan().any()
        assert not rank["poisoned parameter"]["seen"]["0.experts"].isnan().all()  # only a block of it
        assert rank["poisoned input"]["grads"]["layers.0.experts"].isnan().any()
    finite = [torch.tensor(rank["poisoned input"]["loss"]).isfinite().item() for rank in ranks]
    assert finite == [True, False, True, True]


@pytest.mark.parametrize(("case", "limit"), [("wide", 0.26), ("wide bfloat16", 0.52)])
def test_bytes(ranks, case, limit):
    for path, passes in (("all_gather", 2), ("reduce_scatter", 1)):
        total = ranks[0][case]["totals"][path]
        assert total.bytes <= limit * total.plain_bytes
        parameters = 2 * sum(-(-rows // RANKS) * columns for rows, columns in SHAPES)
        itemsize = 4 if case == "wide" else 2
        assert total.plain_bytes == passes * (RANKS - 1) * parameters * itemsize
        assert total.seconds > 0


SHAPES = [(657, 640), (657, 1), (640, 657), (640, 1), (640, 1), (3, 640), (3, 640 * 640)]


# Rows ----------------------------------------------------------------------------------------------------------------


def swapped(ranks, case, mine, theirs):
    """What each rank has of all, put together from the parts that all ranks have for it."""
    sizes = ranks[0][case]["sizes"]
    parts = [torch.split(rank[case][theirs], sizes[number]) for number, rank in enumerate(ranks)]
    return [(rank[case][mine], torch.cat([part[number] for part in parts])) for number, rank in enumerate(ranks)]


@pytest.mark.parametrize("case", ["exchanged", "exchanged float32"])
def test_rows_arrive_in_float8(ranks, case):
    for received, sent in swapped(ranks, case, "received", "rows"):
        assert received.dtype == sent.dtype and received.shape == sent.shape
        if len(sent):
            assert 0.01 < ((received.float() - sent.float()).norm() / sent.float().norm()).item() < 0.03
    assert len(ranks[2][case]["received"]) == 0


@pytest.mark.parametrize("case", ["exchanged", "exchanged float32"])
def test_gradients_of_rows_come_back_as_they_are(ranks, case):
    sizes = ranks[0][case]["sizes"]
    for number, rank in enumerate(ranks):
        parts = [torch.split(peer[case]["grad"], [row[at] for row in sizes])[number] for at, peer in enumerate(ranks)]
        assert torch.equal(rank[case]["rows.grad"], torch.cat(parts))


def test_rows_that_are_not_finite_arrive_so(ranks):
    received, sent = swapped(ranks, "exchanged poison", "received", "rows")[1]
    assert [row.isfinite().all().item() for row in received] == [row.isfinite().all().item() for row in sent]
    assert any(not rank["exchanged poison"]["received"].isfinite().all() for rank in ranks)


# Messages ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("numel", [1, 127, 1000])
def test_message_without_exact_columns_is_segments(dtype, numel):
    rows = torch.randn(3, numel).to(dtype)
    message, out = MessageLayout(numel, dtype, BlockFormat()), torch.empty(3, numel, dtype=dtype)
    wire = message.pack(rows)
    assert wire.shape == (3, message.stride)
    assert torch.equal(wire, torch.ops.monarch_titan.quantize_pack(rows, 3))
    message.unpack(wire, out)
    assert ((out - rows).norm() / rows.norm()).item() < 0.05


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_exact_columns(dtype):
    rows, parts = torch.randn(5, 301).to(dtype), [(0, 3), (100, 1), (290, 11)]
    columns = [column for start, count in parts for column in range(start, start + count)]
    message, out = MessageLayout(301, dtype, BlockFormat(), parts), torch.empty(5, 301, dtype=dtype)
    wire = message.pack(rows)
    rows_then, rows[:] = rows.clone(), 0  # what was packed may be overwritten
    message.unpack(wire, out)
    assert torch.equal(out[:, columns], rows_then[:, columns])
    assert 0 < ((out - rows_then).norm() / rows_then.norm()).item() < 0.03
    total = torch.empty(301, dtype=dtype)
    message.reduce(wire, total)
    assert torch.equal(total[columns], rows_then[:, columns].float().sum(0).to(dtype))
    assert ((total - rows_then.float().sum(0)).norm() / total.norm()).item() < 0.03


def test_gradients_are_added_in_the_order_of_ranks():
    big, small = 2.0**20, 2.0**-10  # in another order the small ones would add up to something
    rows = torch.tensor([[big], [small], [-big], [small]]).repeat(1, 128)
    message, total = MessageLayout(128, torch.float32, BlockFormat()), torch.empty(128)
    message.reduce(message.pack(rows), total)
    assert torch.equal(total, torch.full((128,), small))


def test_other_reductions_than_sums_are_refused():
    reduce = Float8ReduceScatter(None, TrafficCounter())
    with pytest.raises(ValueError, match="only a synchronous reduction by sum"):
        reduce(torch.empty(1), torch.empty(4), None, dist.ReduceOp.AVG)
