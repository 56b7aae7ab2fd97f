"""Hooks into Python and torch for a user's code, and what happens without them."""

import concurrent.futures.thread
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.utils.data import DistributedSampler

from monarch_titan import upstream
from tests.support.interpreter import python


def test_hook_makes_the_iterator_of_one_loader():
    class Loader:
        def __iter__(self):
            return iter("a")

    def upper(make: upstream.MakeIterator):
        return map(str.upper, make())

    loader = Loader()
    with upstream.iterating_with(loader, upper):
        assert [*loader, *Loader()] == ["A", "a"]
    assert list(loader) == ["a"]


def test_sampler_knows_only_its_replica_unless_it_gets_a_shard(one_rank):
    with upstream.sampling_shard(1, 2):
        assert list(DistributedSampler(range(4), shuffle=False)) == [1, 3]
        assert list(DistributedSampler(range(4), 4, 2, shuffle=False)) == [2]
    assert list(DistributedSampler(range(4), shuffle=False)) == [0, 1, 2, 3]


def test_variables_are_read_through_a_function_that_knows_the_reader():
    with upstream.variables_read_through(lambda name, value, reader, default: value or default or reader):
        assert os.getenv("NO_SUCH_VARIABLE", "1") == os.environ.get("NO_SUCH_VARIABLE", "1") == "1"
        assert os.getenv("NO_SUCH_VARIABLE") == os.environ["NO_SUCH_VARIABLE"] == __name__
    assert "NO_SUCH_VARIABLE" not in os.environ


def test_python_refuses_a_signal_handler_outside_the_main_thread():
    def install():
        signal.signal(signal.SIGURG, signal.SIG_DFL)

    skipped = []
    with ThreadPoolExecutor(1) as thread:
        with upstream.signal_handlers_skipped(skipped.append):
            thread.submit(install).result()
            thread.submit(install).result()
        with pytest.raises(ValueError, match="main thread"):
            thread.submit(install).result()
    assert skipped == [signal.SIGURG]


TIME_LIMIT = """
import signal, threading, time
from monarch_titan import upstream

def step():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.01)
    time.sleep(0.1)
    print("has outlasted it")

with upstream.signal_handlers_skipped(lambda _: None):
    (thread := threading.Thread(target=step)).start()
    thread.join()
"""


def test_timer_of_a_skipped_handler_does_not_end_the_process():
    assert "has outlasted it" in python(TIME_LIMIT)


def test_python_lists_the_threads_that_it_joins_at_the_exit(monkeypatch):
    monkeypatch.setattr(concurrent.futures.thread, "_threads_queues", listed := {})
    with ThreadPoolExecutor(1) as thread:
        thread.submit(int).result()
        assert listed
        upstream.forget_thread_pools()
    assert not listed
