"""The contract of the simulator's lighthouse: each script gets the same answers from it and from TorchFT."""

import contextlib
import functools
import time
from concurrent.futures import wait
from datetime import timedelta
from types import SimpleNamespace

import pytest
from torchft._torchft import LighthouseServer, ManagerClient, ManagerServer

from monarch_titan.runtime import tasks
from tests.simulators.histories.lighthouse import Lighthouse, Manager
from tests.simulators.histories.network import Host, Network
from tests.simulators.histories.scheduler import Scheduler

TIMEOUT = timedelta(seconds=20)
HEARTBEAT_SECONDS = 1.0
GLANCE_SECONDS = 0.3
"""For this long, a quorum that is not due must not form."""

FIELDS = ("quorum_id", "replica_ids", "replica_rank", "max_step", "max_replica_rank", "max_world_size", "heal")
HEALING = ("recover_src_replica_rank", "recover_dst_replica_ranks")


def settings(min_replicas, join_seconds):
    timeouts = {"join_timeout_ms": int(1000 * join_seconds), "heartbeat_timeout_ms": int(1000 * HEARTBEAT_SECONDS)}
    return {"min_replicas": min_replicas, "quorum_tick_ms": 10, **timeouts}


@contextlib.contextmanager
def real(names, **options):
    with contextlib.ExitStack() as stack:
        lighthouse = LighthouseServer(bind="127.0.0.1:0", **settings(**options))
        stack.callback(lighthouse.shutdown)
        managers = {}
        for name in names:
            server = ManagerServer(
                replica_id=name,
                lighthouse_addr=f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}",
                hostname="127.0.0.1",
                bind="127.0.0.1:0",
                store_addr=name,
                world_size=1,
                heartbeat_interval=timedelta(milliseconds=20),
                connect_timeout=TIMEOUT,
                quorum_retries=0,
            )
            stack.callback(server.shutdown)
            client = ManagerClient(server.address(), connect_timeout=TIMEOUT)
            managers[name] = SimpleNamespace(_quorum=client._quorum, shutdown=server.shutdown)
        time.sleep(GLANCE_SECONDS)  # for their first heartbeats
        yield managers


@contextlib.contextmanager
def model(names, **options):
    with Scheduler(seed=0).installed() as scheduler:
        network = Network(scheduler, None, lambda _: None)
        scheduler.process.host = Host(network)
        Lighthouse(network, scheduler.process, **settings(**options))
        yield {name: Manager(network, replica_id=name) for name in names}


def ask(manager, step=0, commit_failures=0):
    fixed = {"group_rank": 0, "checkpoint_metadata": "", "shrink_only": False, "init_sync": False, "timeout": TIMEOUT}
    return tasks.start(functools.partial(manager._quorum, step=step, commit_failures=commit_failures, **fixed))


def answers(*requests):
    return [[getattr(each.result(), name) for name in (*FIELDS, *HEALING, "store_address")] for each in requests]


def is_waiting(request, seconds=GLANCE_SECONDS):
    return not wait([request], seconds).done


def ids_and_healing(servers):
    with servers("abcde", min_replicas=1, join_seconds=60) as managers:
        for steps, failures in (((2, 1, 2, -1, 0), 0), ((3,) * 5, 0), ((3,) * 5, 1)):
            yield answers(*(ask(managers[name], step, failures) for name, step in zip("abcde", steps, strict=True)))


def member_that_goes_silent(servers):
    with servers("abc", min_replicas=2, join_seconds=60) as managers:
        requests = ask(managers["a"]), ask(managers["b"])
        yield is_waiting(requests[0])
        managers["c"].shutdown()
        yield is_waiting(requests[0])
        yield answers(*requests)


def minimum(servers):
    with servers("ab", min_replicas=2, join_seconds=0.01) as managers:
        managers["b"].shutdown()
        yield is_waiting(ask(managers["a"]), HEARTBEAT_SECONDS + GLANCE_SECONDS)


def request_that_outlives_its_sender(servers):
    with servers("ab", min_replicas=2, join_seconds=60) as managers:
        yield is_waiting(ask(managers["b"]))
        managers["b"].shutdown()
        yield answers(ask(managers["a"]))


def slow_member_and_the_fast_quorum(servers):
    """The wait counts from the first request, needs a majority, and is not repeated for the same members."""
    with servers("abc", min_replicas=1, join_seconds=1) as managers:
        first = ask(managers["a"])
        yield is_waiting(first, 1 + GLANCE_SECONDS)
        second = ask(managers["b"])
        yield is_waiting(second, 0.8)
        yield answers(first, second)
        again = ask(managers["a"]), ask(managers["b"])
        yield is_waiting(again[0], 0.8)
        yield answers(*again)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        ids_and_healing,
        member_that_goes_silent,
        minimum,
        request_that_outlives_its_sender,
        slow_member_and_the_fast_quorum,
    ],
)
def test_model_answers_as_torchft_does(script):
    assert list(script(model)) == list(script(real))
