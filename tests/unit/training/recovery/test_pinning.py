"""What a rank does with its host's memory before it trains. ``tests/gpu/nccl/test_returns.py`` has the real runs."""

from types import SimpleNamespace

import pytest
import torch

from monarch_titan.config.loader import load
from monarch_titan.rank import snapshot_writer as writing
from monarch_titan.training.recovery.pinning import pin_slots
from monarch_titan.training.recovery.snapshot_sizes import healing_bytes
from tests.support.stores import context_of
from tests.support.titan import optim

NUMEL = 2**16
MODEL = [torch.nn.Linear(2**8, 2**8, bias=False)]
RANKS = 2


def job(*options):
    return load("llama3_debug", f"monarch.procs_per_host={RANKS}", *options)


def pinned(config, rank=0):
    """Return the bytes per parameter that a returning rank pins, and its slots."""
    writer = writing.SnapshotWriter(context_of(rank=rank), config.monarch)
    pin_slots(writer, config, MODEL, torch.device("cpu"))
    return round(getattr(writer.slots._memory, "size", 0) / NUMEL), writer.slots


@pytest.mark.parametrize(
    ("free", "saves", "expected"), [(73, True, 36), (71, True, 16), (71, False, 0), (33, True, 16), (31, True, 0)]
)
def test_each_rank_pins_only_what_fits_for_all(new_store, free, saves, expected):
    new_store(free=RANKS * free * NUMEL)
    config = job(f"checkpoint.enable={saves}")
    for rank in range(RANKS):  # as a checkpoint of the attempt before has left it
        writing.open_slots(context_of(rank=rank), config.monarch).reserve(NUMEL, RANKS)
    assert [pinned(config, rank)[0] for rank in range(RANKS)] == [expected] * RANKS


def test_no_rank_pins_if_another_host_is_full(new_store, monkeypatch):
    new_store()
    monkeypatch.setattr(writing, "from_all_ranks", lambda reason: [reason, "they need more"])
    assert pinned(job())[0] == 0


@pytest.mark.parametrize(("free", "stays"), [(40, True), (80, False)])
def test_memory_of_a_checkpoint_stays_pinned_when_copies_are_turned_off(new_store, free, stays):
    new_store(free=RANKS * free * NUMEL)
    _, slots = pinned(job("checkpoint.enable=true"))
    slots.stop_keeping()
    assert (slots._memory is not None) == stays


def test_unknown_configuration_of_the_optimizer_leaves_the_rest_to_the_first_snapshot(new_store):
    new_store()
    optim(config := job()).optimizer = object()
    assert pinned(config)[0] == 0


@pytest.mark.parametrize(
    ("device", "option", "expected"),
    [
        ("meta", "float8_comm.between_replicas=true", 16),
        ("meta", "fault_tolerance.outer_optimizer.optimizer=torch.optim.AdamW", 20),
        ("meta", "fault_tolerance.semi_sync_method=none", 12),
        ("cpu", "float8_comm.between_replicas=true", 16 + 4 + 8 + 12),  # also gradients, Adam and the outer state
    ],
)
def test_bytes_of_healing(device, option, expected):
    model = [torch.nn.Linear(2**8, 2**8, bias=False, device=device)]
    size = healing_bytes(job(option, "float8_comm.min_numel=1"), model, SimpleNamespace(optimizers=[]))
    assert round(size / NUMEL) == expected


def test_state_from_elsewhere_is_not_taken_for_a_loan(new_store):
    new_store()
    assert pinned(job())[1].lend_again([torch.ones(NUMEL)]) is None
