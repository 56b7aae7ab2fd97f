"""Values on which the ranks of a replica must agree, although each sees only its part."""

import functools
import threading
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from monarch_titan.diloco.fragments import Fragment
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.quorum.outliers.meter import StepLoss, WeightDrift, WindowMeter
from monarch_titan.quorum.outliers.rule import WindowStats
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.titan import bases
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.data_shards import LockstepBatches
from monarch_titan.training.batches.validation import NotValidated, ValidationBatches
from tests.simulators.wires import Hub, together
from tests.support.outer_steps import pseudo_gradient

CPU = torch.device("cpu")


@pytest.fixture
def on_two_ranks(monkeypatch):
    """Return a function that calls another with each rank's number, as threads that can reduce tensors."""
    hub = Hub(2)
    thread = threading.local()
    reductions = {dist.ReduceOp.SUM: torch.sum, dist.ReduceOp.MAX: torch.amax, dist.ReduceOp.MIN: torch.amin}

    def all_reduce(tensor, op=dist.ReduceOp.SUM):
        rows = torch.stack([tensor, tensor])
        thread.wire.all_gather(rows).wait()
        tensor.copy_(reductions[op](rows, 0))

    objects = {}

    def all_gather_object(values, value):
        objects[thread.wire.rank] = value
        all_reduce(torch.zeros(1))
        values[:] = objects[0], objects[1]
        all_reduce(torch.zeros(1))

    def as_rank(function, rank):
        thread.wire = hub.wire(rank)
        return function(rank)

    monkeypatch.setattr(dist, "all_reduce", all_reduce)
    monkeypatch.setattr(dist, "all_gather_object", all_gather_object)
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "get_world_size", lambda: 2)
    monkeypatch.setattr(dist, "get_rank", lambda: thread.wire.rank)
    for module in ("quorum.outliers.meter", "diloco.fragments"):  # plain tensors stand for shards
        monkeypatch.setattr(f"monarch_titan.{module}.ranks_per_shard", lambda tensor: 1)
    return lambda function: together([functools.partial(as_rank, function, rank) for rank in (0, 1)])


def test_request_of_any_rank_is_that_of_the_replica(on_two_ranks):
    requests = GlobalRequest(ends=True, lr_factor=0.5), GlobalRequest(saves=True, lr_factor=0.5)
    merged = on_two_ranks(lambda rank: requests[rank].on_all_ranks(CPU))
    assert merged == [GlobalRequest(ends=True, saves=True, lr_factor=0.5)] * 2


def test_data_ends_with_that_of_the_first_rank_to_run_out(on_two_ranks):
    assert on_two_ranks(lambda rank: list(LockstepBatches(range(2 + rank), CPU))) == [[0, 1]] * 2


class TextAdapter(bases.Adapter):
    device = CPU
    options = SimpleNamespace(pp=1, tp=1, cp=1, validation_steps=-1, validation_data=None)

    def loss_ignores_padding(self, data):
        return True


def validated(path, rank):
    """Return the labels of each of a rank's batches in a validation, and the replica's count of tokens."""
    adapter = TextAdapter(SimpleNamespace(), is_plain=False)
    validations = ValidationBatches(adapter, tuple, has_tokens=True)
    loader = LocalTextDataLoader.Config(dataset_path=str(path))
    setattr(loader, "infinite" if hasattr(loader, "infinite") else "repeat", False)
    sizes = {"seq_len": 8, "local_batch_size": 2, "max_context_length": 8, "num_tokens_per_microbatch": 16}
    batches = validations.batches(loader, {"dp_world_size": 2, "dp_rank": rank, "tokenizer": ByteTokenizer(), **sizes})
    return [(each.labels if hasattr(each, "labels") else each[1]).flatten() for each in batches], validations.tokens


@pytest.mark.parametrize("lengths", [[3], [20], [2, 50], [15, 15], [40, 1, 9]], ids=str)
def test_validation_has_each_token_once_in_equally_many_whole_batches(on_two_ranks, tmp_path, lengths):
    texts = ["abc"[number] * length for number, length in enumerate(lengths)]
    (tmp_path / "texts.jsonl").write_text("".join(f'{{"text": "{text}"}}\n' for text in texts))
    (first, tokens), (second, _) = on_two_ranks(functools.partial(validated, tmp_path))
    expected = [token for text in texts for token in ByteTokenizer().encode(text, add_bos=False, add_eos=True)]
    labels = torch.stack(first + second)
    assert labels.shape == (2 * len(first), 16)
    assert sorted(labels[labels >= 0].tolist()) == sorted(expected)
    assert tokens == len(expected)


def test_validation_ends_on_all_ranks_if_one_cannot_read(on_two_ranks, tmp_path):
    (tmp_path / "rank_0.txt").write_text("text " * 20)

    def fails(rank):
        with pytest.raises(NotValidated, match="rank_1"):
            validated(tmp_path / f"rank_{rank}.txt", rank)
        return True

    assert on_two_ranks(fails) == [True, True]


def test_figures_and_the_norm_of_the_update_cover_all_shards(on_two_ranks):
    def measure(rank):
        weight = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([weight], lr=2, momentum=0.5)
        fragment = Fragment(OuterState([("weight", weight)], torch.optim.SGD, CPU))
        meter = WindowMeter([optimizer], CPU, sync_steps=1)
        weight.grad = torch.tensor([3.0 + rank])
        meter.note_step(StepLoss(torch.tensor(1.0 + rank), 100))
        optimizer.step()
        assert fragment.norm(pseudo_gradient(fragment)) == 10
        assert meter.stats(None).largest_weight == 8
        assert meter.stats(WeightDrift(fragment.distance, 3, has_gaps=True)).whole_steps == 0
        return meter.stats(WeightDrift(fragment.distance, 3))

    expected = WindowStats(
        loss=3, gradient_norm=5, optimizer_norm=5, largest_update=8, tokens=100, whole_steps=3, update_bound=12
    )
    assert on_two_ranks(measure) == [expected._replace(first_loss=3, median_gradient_norm=5)] * 2
