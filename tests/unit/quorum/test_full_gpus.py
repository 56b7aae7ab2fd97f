"""An outer state in host memory, and a sum in the gradients' own memory, give the same bits as a GPU with room."""

import pytest
import torch

from monarch_titan.control.events import CopyRestored, ReplicaFailed
from monarch_titan.errors import ConfigError
from monarch_titan.quorum.replica_comparison import HAS_CHANGED, StateDamaged
from monarch_titan.training.trainer import rank_of
from tests.simulators.histories import seams
from tests.support.runs.harness import load_checkpoint
from tests.support.threads.actions import kill, kill_for
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS, ThreadedRun

pytestmark = pytest.mark.slow

HOST = "fault_tolerance.outer_state=host"
WINDOWS = "fault_tolerance.sync_steps=4"
FLOAT8 = "float8_comm.between_replicas=true", "float8_comm.min_numel=1"
FRAGMENTS = "fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1"

VARIANTS = {
    "plain": (),
    "FP8": FLOAT8,
    "fragments": (*FRAGMENTS, "fault_tolerance.fragment_update_alpha=0.5", *FLOAT8),
    "local SGD": ("fault_tolerance.semi_sync_method=local_sgd",),
    "no copies": ("monarch.recovery.copy_interval=0",),
}


@pytest.fixture(autouse=True)
def _full_gpus():
    with seams.full_gpus():
        yield


def fragment_of(replica):
    return rank_of(replica.trainer).loop.sync.fragments[0]


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.not_in_ci
def test_place_changes_no_bit_through_kills_and_a_resume_in_the_other_place(run, variant):
    saved = []
    for name, places in (("a", ("gpu", "gpu")), ("b", ("host", "gpu")), ("c", ("gpu", "host"))):
        each = ThreadedRun(run.folder.with_name(name))
        options = (WINDOWS, COPIES, CHECKPOINTS, "checkpoint.interval=4", *VARIANTS[variant])
        for place, first in zip(places, (0, 16), strict=True):
            each.before(step=first + 7, replica=1, do=kill)
            each.before(step=first + 11, replica=0, do=kill_for(1))
            each.train(*options, f"training.steps={first + 16}", f"fault_tolerance.outer_state={place}")
            assert fragment_of(each.replicas[0]).state.is_on_host == (place == "host")
        saved.append(
            {key: value for key, value in load_checkpoint(each.checkpoint(32)).items() if torch.is_tensor(value)}
        )
    assert any(key.startswith("replica.sync.globals") for key in saved[0])
    for other in saved[1:]:
        torch.testing.assert_close(other, saved[0], rtol=0, atol=0)


@pytest.mark.parametrize("part", ["globals", "momentum"])
def test_state_that_changes_in_host_memory_reaches_no_model(run, part):
    def damage(replica):
        fragment = fragment_of(replica)
        (fragment.state.globals if part == "globals" else fragment.state.momentum())[0].view(-1)[0] += 1e-4

    run.before(step=7, replica=1, do=damage)
    run.train(HOST, WINDOWS, "training.steps=16", survives=StateDamaged)
    (failure,) = run.events(ReplicaFailed)
    assert failure.replica == 1 and (part == "globals" or HAS_CHANGED in failure.cause)
    assert len({rank_of(each.trainer).loop.sync.optimizer_digest() for each in run.replicas.values()}) == 1


def test_copies_that_share_a_damaged_state_are_not_restored(run):
    run.before(step=11, replica=0, do=lambda replica: fragment_of(replica).state.globals[0].view(-1)[0].add_(1e-4))
    run.train(
        ALONE, HOST, WINDOWS, COPIES, CHECKPOINTS, "checkpoint.interval=8", "training.steps=16", survives=StateDamaged
    )
    assert len(run.events(ReplicaFailed)) == 1 and not run.events(CopyRestored)
    run.assert_weights(Reference(1).windows(4, steps=4))


def test_damage_that_the_last_save_finds_spoils_the_copies(run):
    def damage(replica):
        sync = rank_of(replica.trainer).loop.sync
        sync.fragments[0].state.momentum()[0].view(-1)[0] += 1e-4
        with pytest.raises(StateDamaged) as caught:
            sync.before_last_save()
        verdicts.extend(map(sync.spoils_copies, (caught.value, StateDamaged(HAS_CHANGED))))
        replica.die()

    verdicts = []
    run.before(step=6, replica=1, do=damage)
    run.train(HOST, WINDOWS, "training.steps=8", "monarch.recovery.copy_interval=0")
    assert verdicts == [True, False], "the type decides, and not the text"


def test_mirrored_copy_never_gives_way(run):
    def mirror(replica):
        rank_of(replica.trainer).loop.writer.slots._is_mirrored = True

    def count(replica):
        slots = rank_of(replica.trainer).loop.writer.slots
        counts.append(len(slots._ask(slots.store, "labels", **slots._owner)["labels"]))

    counts = []
    run.after(step=8, replica=0, do=count)
    run.before(step=1, replica=0, do=mirror)
    run.train(ALONE, HOST, WINDOWS, COPIES, "training.steps=9")
    assert counts == [2]


def test_own_outer_optimizer_cannot_be_on_the_host(run):
    with pytest.raises(ConfigError, match='outer_state must be "auto" or "gpu" with'):
        run.train(HOST, "fault_tolerance.outer_optimizer.optimizer=torch.optim.AdamW")


def die_in_the_second_bucket(replica):
    manager = rank_of(replica.trainer).manager
    allreduce = manager.allreduce

    def first(tensor, **options):
        manager.allreduce = lambda *_, **__: lose_peer()
        return allreduce(tensor, **options)

    def lose_peer():
        replica.cluster.watcher.keep_away(replica, 4)
        replica.die()
        replica.cluster.scheduler.sleep()

    manager.allreduce = first


@pytest.mark.parametrize("copies", [COPIES, "monarch.recovery.copy_interval=0"])
def test_survivor_gets_the_gradients_back_that_a_lost_sum_has_overwritten(run, copies):
    run.after_backward(step=4, replica=1, do=die_in_the_second_bucket)
    run.train(SYNCHRONOUS, copies, "training.steps=5")
    assert rank_of(run.replicas[0].trainer).loop.sync._in_place is not None
    run.assert_weights(Reference().synchronous_steps(3).synchronous_steps(shards=[0]).synchronous_steps())
    assert len(run.inputs) == 2 * 5, "no pass is repeated"
