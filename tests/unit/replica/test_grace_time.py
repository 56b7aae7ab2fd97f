"""After SIGTERM, all replicas save, and hosts stay until that checkpoint is complete. Time is virtual."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.checkpoints.folder.step_files import RankManifest, step_folder
from monarch_titan.control.contracts import EndEarly, SaveNow
from monarch_titan.replica import grace_time
from monarch_titan.replica.grace_time import GraceTime
from monarch_titan.runtime.timeouts import SIGTERM_SPREAD_SECONDS
from tests.simulators.histories.clock import VirtualTime
from tests.support.controller import FakeHosts, settle, train

LONGEST = 600


class Hosts(FakeHosts):
    stays = False

    def stay_after_sigterm(self, *, stay):
        self.stays = stay


@pytest.fixture
def folders(tmp_path):
    return [tmp_path / f"replica_{replica}" for replica in range(3)]


def seal(folder, step, rank):
    """Finish one rank's part of a checkpoint of two replicas with two ranks each."""
    (part := step_folder(folder, step)).mkdir(parents=True, exist_ok=True)
    RankManifest(rank=rank, ranks=2, replicas=3, outer_step=1, state="", batches=0, members=2).write(part)


@pytest.fixture
def play(folders, monkeypatch):
    """Run a scenario with hosts that have just had SIGTERM at step 7."""

    async def inline(call):
        return call()

    async def run(scenario):
        grace, hosts = GraceTime(folders, LONGEST), Hosts("replica0")
        grace.keep(hosts)
        grace.note_step(7)
        hosts.signalled.set()
        await scenario(grace, hosts)

    monkeypatch.setattr(grace_time, "run_in_thread", inline)
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        yield lambda scenario: runner.run(run(scenario))


def test_hosts_leave_when_all_ranks_of_all_members_have_saved(play, folders):
    async def scenario(grace, hosts):
        grace.note_order(SaveNow())
        for step in (5, 8):
            for replica, rank in ((0, 0), (0, 1), (2, 0), (2, 1)):
                await asyncio.sleep(10)
                assert hosts.stays
                seal(folders[replica], step, rank)
        await asyncio.sleep(1)
        assert not hosts.stays

    play(scenario)


def test_periodic_checkpoint_of_the_last_reported_step_is_not_the_requested_one(play, folders):
    async def scenario(grace, hosts):
        for replica in range(2):
            for rank in range(2):
                seal(folders[replica], 7, rank)
        grace.note_order(SaveNow())
        await asyncio.sleep(10)
        assert hosts.stays

    play(scenario)


@pytest.mark.parametrize(("order", "seconds"), [(None, 0), (SaveNow(), LONGEST)], ids=["spare", "never saved"])
def test_hosts_leave_without_a_checkpoint(play, order, seconds):
    async def scenario(grace, hosts):
        if order is not None:
            grace.note_order(order)
        await asyncio.sleep(SIGTERM_SPREAD_SECONDS + seconds - 1)
        assert hosts.stays
        await asyncio.sleep(2)
        assert not hosts.stays

    play(scenario)


def test_hosts_stay_for_their_release_if_the_controller_gets_the_signal_a_little_later(play):
    async def scenario(grace, hosts):
        await asyncio.sleep(2)
        grace.note_order(EndEarly())
        await asyncio.sleep(2 * LONGEST)
        assert hosts.stays

    play(scenario)


def test_all_replicas_save_when_the_hosts_of_one_get_sigterm():
    async def scenario(run):
        assert not any(replica.saves for replica in run.replicas)
        run.hosts[1].signalled.set()
        await settle()
        assert all(replica.saves and not replica.ends for replica in run.replicas)

    assert train(scenario).reason is None
