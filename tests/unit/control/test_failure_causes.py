"""The kind of an exception. The errors come from the real libraries wherever that is possible."""

import errno
import functools
import http.server
import io
import json
import multiprocessing.connection
import os
import socket
import tarfile
import threading
import urllib.request

import pytest
import requests
import torch

from monarch_titan.control.failure_causes import FailureKind, kind_of

STALE = OSError(errno.ESTALE, "any text")


def raised_by(call, *arguments):
    with pytest.raises(Exception) as caught:
        call(*arguments)
    return caught.value


def wrapped(error, wrapper=RuntimeError):
    outer = wrapper("cannot read shard 17")
    outer.__cause__ = error
    return outer


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (STALE, FailureKind.OUTAGE),
        (wrapped(wrapped(STALE), ValueError), FailureKind.OUTAGE),
        (ExceptionGroup("two reads", [KeyError(1), STALE]), FailureKind.OUTAGE),
        (RuntimeError("Error while deserializing: Input/output error (os error 5)"), FailureKind.OUTAGE),
        (wrapped(KeyError("text")), FailureKind.MISTAKE),
        (ValueError("503 Server Error in line 3 of the ECC manual"), FailureKind.MISTAKE),
        (torch.OutOfMemoryError("any text"), FailureKind.NO_MEMORY),
        (RuntimeError("CUDA error: out of memory"), FailureKind.NO_MEMORY),
        (OSError("AWS Error SLOW_DOWN during GetObject: SlowDown"), FailureKind.OUTAGE),
        (BrokenPipeError(errno.EPIPE, "Broken pipe"), FailureKind.UNCLEAR),
        (wrapped(ValueError("no row has the words Server Error")), FailureKind.MISTAKE),
        (torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered"), FailureKind.GPU_FAULT),
        (torch.AcceleratorError("HIP error: unspecified launch failure"), FailureKind.GPU_ERROR),
        (torch.AcceleratorError("CUDA error: device-side assert triggered"), FailureKind.GPU_ERROR),
        (FileNotFoundError(errno.ENOENT, "No such file", "plots/1.png"), FailureKind.UNCLEAR),
        (OSError("image file is truncated"), FailureKind.UNCLEAR),
        (TimeoutError(), FailureKind.UNCLEAR),
    ],
    ids=repr,
)
def test_type_and_error_number_give_the_kind(error, kind):
    assert kind_of(error) is kind


def test_damaged_files_are_no_outage():
    assert kind_of(raised_by(tarfile.open, None, "r|", io.BytesIO(b"x" * 100))) is FailureKind.UNCLEAR
    assert kind_of(raised_by(json.loads, "{")) is FailureKind.UNCLEAR


def test_error_that_is_hidden_on_purpose_does_not_count():
    def fail(*, hides):
        try:
            raise STALE
        except OSError:
            if hides:
                raise RuntimeError from None
            raise RuntimeError  # noqa: B904 (as many libraries do)

    assert kind_of(raised_by(lambda: fail(hides=False))) is FailureKind.OUTAGE
    assert kind_of(raised_by(lambda: fail(hides=True))) is FailureKind.UNCLEAR


def test_mistake_that_was_only_being_handled_does_not_count():
    def miss_the_cache():
        try:
            return {}["kernel"]
        except KeyError:
            raise RuntimeError("any text")  # noqa: B904 (the fault of a call in that block)

    assert kind_of(raised_by(miss_the_cache)) is FailureKind.UNCLEAR


def test_cycle_of_causes_ends():
    error = RuntimeError()
    error.__cause__ = wrapped(error)
    assert kind_of(error) is FailureKind.UNCLEAR


@pytest.fixture
def server():
    class Answers(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(int(self.path[1:]))

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Answers) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{running.server_port}"
        running.shutdown()


def with_requests(url):
    with requests.Session() as session:
        session.trust_env = False
        session.get(url, timeout=10).raise_for_status()


def with_urllib(url):
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10)


@pytest.mark.parametrize("get", [with_requests, with_urllib])
def test_servers_own_errors_are_an_outage(server, get):
    kinds = [kind_of(raised_by(get, f"{server}/{status}")) for status in (503, 429, 404)]
    assert kinds == [FailureKind.OUTAGE, FailureKind.OUTAGE, FailureKind.UNCLEAR]


def test_refused_connection_is_an_outage_unless_a_worker_process_has_died():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = closed.getsockname()
        assert kind_of(raised_by(with_requests, f"http://127.0.0.1:{address[1]}")) is FailureKind.OUTAGE
        assert kind_of(wrapped(raised_by(multiprocessing.connection.Client, address))) is FailureKind.UNCLEAR


class Failing(torch.utils.data.IterableDataset):
    def __init__(self, read):
        self._read = read

    def __iter__(self):
        yield self._read()


def in_worker(read):
    loader = torch.utils.data.DataLoader(Failing(read), num_workers=1, timeout=60, multiprocessing_context="fork")
    return raised_by(next, iter(loader))


def test_outage_in_a_dataloaders_worker_keeps_its_kind(server):
    def read():
        raise wrapped(OSError(errno.EIO, os.strerror(errno.EIO)), ValueError)

    assert kind_of(in_worker(read)) is FailureKind.OUTAGE
    for get in (with_requests, with_urllib):
        assert kind_of(in_worker(functools.partial(get, f"{server}/429"))) is FailureKind.OUTAGE
    assert kind_of(in_worker(lambda: {}["text"])) is FailureKind.MISTAKE
