"""The table of the state's parts, and the objects that a trainer registers with TorchTitan's checkpointer."""

import collections
import copy
import pickle

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.snapshots.serialization import Snapshot, as_bytes, load_parts
from monarch_titan.training.recovery.registered_states import RegisteredStates


def table_of(values, **uses):
    def part(name, use):
        return StatePart(
            name, use, lambda: values[name], lambda value: values.update({name: value}), is_data_position=name == "data"
        )

    return StateTable(part(name, use) for name, use in uses.items())


@pytest.mark.parametrize(
    ("use", "names"),
    [
        (StateScope.QUORUM, "all inner"),
        (StateScope.WINDOW, "all"),
        (StateScope.OWN_COPY, "all inner own"),
        (StateScope.CHECKPOINT, "all"),
    ],
)
def test_each_use_loads_its_own_selection(use, names):
    values = {"all": 0, "inner": 0, "own": 0}
    table = table_of(values, all=StateScope.ALL, inner=StateScope.QUORUM | StateScope.OWN_COPY, own=StateScope.OWN_COPY)
    assert list(table.save(use)) == names.split()
    table.load(use, dict.fromkeys(values, 1))
    assert [name for name, value in values.items() if value] == names.split()


@pytest.mark.parametrize("with_data_position", [False, True])
def test_template_has_only_what_the_checkpoint_has(with_data_position):
    values = {"old": {"kept": 1, "added": 2, "deep": {"a.b": 3}}, "new": 4, "data": [5]}
    table = table_of(values, old=StateScope.ALL, new=StateScope.ALL, data=StateScope.ALL)
    template = table.template(["old.kept", "old.deep.a.b", "old.gone", "data"], with_data_position=with_data_position)
    assert template == {"old": {"kept": 1, "deep": {"a.b": 3}}} | ({"data": [5]} if with_data_position else {})


def carry(source, target):
    """Load the registered objects of one dictionary into another, through memory that is then reused."""
    snapshot = Snapshot({"part": RegisteredStates(source).part("part").save()})
    memory = [as_bytes(tensor).clone() for tensor in snapshot.tensors]
    parts = load_parts(pickle.loads(snapshot.structure), memory.__getitem__)
    (registered := RegisteredStates(target)).part("part").load(parts["part"])
    for block in memory:
        block.fill_(255)
    return registered


class InPlace:
    """Relies on the checkpointer, which loads into its tensors."""

    def __init__(self, value):
        self.values = torch.full((3,), value)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        pass


def test_objects_that_a_checkpoint_takes_are_restored():
    def objects(value):
        plain = {
            "counts": collections.Counter("a" * value),
            "rows": [torch.full((2,), value)] * value,
            "raw": b"x" * value,
        }
        return {"in place": InPlace(float(value)), "plain": plain, "tensor": torch.full((), value), "number": value}

    source, target = objects(3), objects(1)
    tensor, counts = target["tensor"], target["plain"]["counts"]
    carry(source, target)
    assert target.pop("in place").values.tolist() == [3.0] * 3
    assert (target["tensor"] is tensor, target["plain"]["counts"] is counts, counts) == (True, True, {"a": 3})
    assert target["plain"].pop("raw") == source["plain"].pop("raw")
    torch.testing.assert_close(target, {name: source[name] for name in target}, rtol=0, atol=0)


@pytest.fixture
def mesh(one_rank):
    return init_device_mesh("cpu", (1,))


def test_second_optimizer_gets_its_sharded_state_before_its_first_step(mesh):
    weights = [torch.nn.Parameter(distribute_tensor(torch.ones(4, 2), mesh, [Shard(0)])) for _ in range(2)]
    trained, fresh = (torch.optim.Adam([weight]) for weight in weights)
    for weight in weights:
        weight.grad = copy.deepcopy(weight.detach())
    trained.step()
    carry({"optimizer": trained}, {"optimizer": fresh})
    weights[1].detach().copy_(weights[0].detach())
    for optimizer in (trained, fresh):
        optimizer.step()
    assert torch.equal(*(weight.to_local() for weight in weights)) and fresh.state[weights[1]]["step"] == 2


def test_object_that_is_registered_after_the_recovery_gets_its_value_then(caplog):
    registered = carry({"late": InPlace(3.0), "gone": 1}, states := {})
    states |= {"late": InPlace(0.0), "new": InPlace(1.0)}
    assert registered.adopt(last_chance=False) == ["new"] and not caplog.text
    assert [each.values[0] for each in states.values()] == [3.0, 1.0]
    assert registered.adopt(last_chance=True) == [] and "checkpointer.states has no gone any more" in caplog.text


def test_one_part_with_collectives_needs_all_ranks_for_its_uses():
    table = StateTable(
        [
            StatePart("plain", StateScope.ALL, dict, print),
            StatePart("user", StateScope.PEER, dict, print, needs_all_ranks=lambda: True),
        ]
    )
    assert table.needs_all_ranks(StateScope.WINDOW)
    assert not table.needs_all_ranks(StateScope.OWN_COPY)
