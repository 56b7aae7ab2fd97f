"""The metrics of a run, served to Prometheus by its official client."""

from __future__ import annotations

import functools
import json
import math
import re
import socket
import threading
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING

from monarch_titan.control import events
from monarch_titan.errors import ConfigError
from monarch_titan.monitor.formats import first_line
from monarch_titan.monitor.replica_summary import ReplicaStatus, ReplicaSummary
from monarch_titan.monitor.step_statistics import READINGS, StepReading
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.options.given import require
from monarch_titan.runtime.timeouts import LAST_VALUES_SECONDS

if TYPE_CHECKING:
    from prometheus_client import Metric
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

OPTION = "monarch.telemetry.prometheus"

OUTER_STEP_SECONDS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250)
RECOVERY_SECONDS = (1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000, 2500)

MAX_REASON_LENGTH = 200

STATUSES = ("running", "ending", "succeeded", "failed", "interrupted")

_idle: dict[int, Callable[[], None]] = {}
"""Port -> function that stops this process's server for a run that has ended or never started."""

Values = Mapping[tuple[str, ...], float]
"""Label values -> sample value."""


class PrometheusServer:
    """An observer that serves a run's metrics at ``HOST:PORT``.

    ``:PORT`` listens on all interfaces. Raises ConfigError if the server cannot start.
    """

    def __init__(self, address: str) -> None:
        host, port = parse_address(address)
        try:
            from prometheus_client import CollectorRegistry, start_http_server
        except ImportError as error:
            raise ConfigError(f"{OPTION} needs its client: pip install prometheus-client", option=OPTION) from error
        if port in _idle:
            _idle.pop(port)()
        self._lock = threading.Lock()
        self._metrics = RunMetrics()
        self._port = port
        registry = CollectorRegistry()
        registry.register(self)
        try:
            self._server, _ = start_http_server(port, host, registry)
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
            value = f"{json.dumps(address)}: {error.strerror if isinstance(error, OSError) else error}"
            raise ConfigError.must(OPTION, "be a free address on this host", value) from error
        _idle[port] = self._stop

    def __call__(self, event: events.Event) -> None:
        with self._lock:
            self._metrics(event)
        if isinstance(event, events.RunStarted):
            _idle.pop(self._port, None)
        if isinstance(event, events.RunFinished):
            _idle[self._port] = self._stop
            timer = threading.Timer(LAST_VALUES_SECONDS, self._stop)
            timer.daemon = True
            timer.start()

    def collect(self) -> list[Metric]:
        """Return the current metrics. The client calls this for each scrape."""
        with self._lock:
            return list(self._metrics.families())

    def _stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def parse_address(address: str) -> tuple[str, int]:
    """Return the host and the port of the option's value. Raises ConfigError."""
    match = re.fullmatch(r"(?:\[([\da-fA-F:.]+(?:%\w+)?)\]|([^\s:\[\]/]*)):(\d{1,5})", address, re.ASCII)
    host, port = (match[1] or match[2], int(match[3])) if match else ("", 0)
    require(0 < port < 2**16, OPTION, 'be HOST:PORT, such as "127.0.0.1:9400"', address)
    return host or ("::" if socket.has_dualstack_ipv6() else "0.0.0.0"), port


class _Histogram:
    """A histogram of durations in seconds."""

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self._bounds = (*bounds, math.inf)
        self._counts = [0] * len(self._bounds)
        self.sum = 0.0

    def add(self, seconds: float) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self.sum += seconds

    @property
    def buckets(self) -> list[tuple[str, float]]:
        """Cumulative counts, as the client expects them."""
        from prometheus_client.utils import floatToGoString

        return list(zip(map(floatToGoString, self._bounds), accumulate(self._counts), strict=True))


class RunMetrics:
    """Folds events into metrics. ``run_started`` resets them, which Prometheus treats as a restart."""

    def __init__(self) -> None:
        self._run = RunSummary()
        self._clear()

    def _clear(self) -> None:
        self._needed = 0
        self._most_tokens = 0
        """A counter must not fall, although a return to a checkpoint takes tokens out of the weights."""
        self._ending = False
        self._last_commit: float | None = None
        self._last_upload: float | None = None
        self._bytes: Counter[int] = Counter()
        self._slow: Counter[int] = Counter()
        self._outer_steps = _Histogram(OUTER_STEP_SECONDS)
        self._recoveries = _Histogram(RECOVERY_SECONDS)

    def __call__(self, event: events.Event) -> None:
        wanted = self._run.planned_replicas
        self._run(event)
        match event:
            case events.RunStarted():
                self._clear()
                self._needed = event.min_replicas
            case events.Scaled() if self._needed == wanted // 2 + 1:  # events give only the first minimum
                self._needed = event.to_replicas // 2 + 1
            case events.Step() if self._run.method == "none":
                self._last_commit = event.time  # a single replica has no outer steps
            case events.OuterStep():
                self._bytes[event.replica] += event.bytes
                if event.committed:
                    self._last_commit = event.time
                    self._outer_steps.add(event.seconds)
            case events.ReplicaSlow():
                self._slow[event.replica] += 1
            case events.CheckpointUploaded():
                self._last_upload = event.time
            case events.UploadStarted() | events.UploadFailed() if self._last_upload is None and self._run.started:
                self._last_upload = self._run.started.time
            case events.RunEnding():
                self._ending = True
        self._most_tokens = max(self._most_tokens, self._run.trained.total)
        for failure in self._run.recovered:
            self._recoveries.add(failure.recovery_seconds or 0.0)

    @property
    def _status(self) -> str:
        return "ending" if self._ending and not self._run.finished else self._run.status

    def families(self) -> Iterator[Metric]:
        """Yield all metrics, or nothing before the run has started."""
        if self._run.started is not None:
            yield from self._run_metrics(self._run.started)
            yield from self._training_metrics()
            yield from self._replica_metrics()
            yield from self._host_metrics()

    def _run_metrics(self, started: events.RunStarted) -> Iterator[Metric]:
        run = self._run
        yield _gauge("start_timestamp_seconds", "Start time of the run", started.time)
        yield _gauge("run_status", "1 for the current status of the run", _one_hot(STATUSES, self._status), "status")
        yield _gauge("replicas_wanted", "Target number of replicas", run.planned_replicas)
        yield _gauge("replicas_needed", "monarch.min_replicas, or by default a majority of the replicas", self._needed)
        yield _gauge("replicas_in_quorum", "Replicas in the newest quorum", run.participants or 0)
        yield _gauge("spares_wanted", "Target number of hot spares", started.spares)
        ready = sum(state is ReplicaStatus.READY for state in run.spares.values())
        yield _gauge("spares_ready", "Hot spares ready to replace a replica", ready)
        deadlines: Values = {
            (place, event.suspect, first_line(event.cause)[:MAX_REASON_LENGTH]): event.time + event.seconds_left
            for place, event in run.repeats.items()
        }
        text = "Time at which the run gives up, for each step or batch that keeps failing"
        yield _gauge("give_up_timestamp_seconds", text, deadlines, "place", "suspect", "error")
        yield _counter("lighthouse_failures", "Failures of the quorum server", run.lighthouse_failures)

    def _training_metrics(self) -> Iterator[Metric]:
        from prometheus_client.core import HistogramMetricFamily

        run = self._run
        yield _gauge("step", "Furthest inner step of any replica", run.step)
        yield _gauge("target_steps", "Target number of inner steps per replica", run.steps)
        yield _gauge("loss", "Mean loss of the replicas that train, at their newest common step", run.loss)
        yield _gauge("tokens", "Tokens in the weights, over all starts", run.tokens if run.trained.has_tokens else None)
        yield _counter("committed_tokens", "Tokens that have reached the global parameters", self._most_tokens)
        yield _counter("skipped_batches", "Batches per rank that were skipped", run.outliers.skipped_batches)
        yield _gauge("last_commit_timestamp_seconds", "Time of the last committed outer step", self._last_commit)
        saved = run.checkpoints.newest
        age = None if saved is None else max(0.0, time.time() - saved.time)
        yield _gauge("checkpoint_step", "Step of the newest complete checkpoint", None if saved is None else saved.step)
        yield _gauge("checkpoint_age_seconds", "Age of the newest complete checkpoint", age)
        age = None if self._last_upload is None else max(0.0, time.time() - self._last_upload)
        yield _gauge("upload_age_seconds", "Time since a checkpoint last arrived in the bucket", age)
        for name, text, histogram in (
            ("outer_step_seconds", "Duration of committed outer steps, seen by each replica", self._outer_steps),
            ("recovery_seconds", "Time from a failure until the replica has recovered", self._recoveries),
        ):
            yield HistogramMetricFamily(f"monarch_titan_{name}", text, histogram.buckets, histogram.sum)

    def _replica_metrics(self) -> Iterator[Metric]:
        replicas = self._run.replicas
        outliers = self._run.outliers.windows

        def each(value: Callable[[ReplicaSummary], float | None]) -> Values:
            values = {(str(number),): value(replica) for number, replica in replicas.items()}
            return {labels: each for labels, each in values.items() if each is not None}

        names = [
            state.name.lower() for state in ReplicaStatus if state is not ReplicaStatus.READY
        ]  # only spares are READY
        states: Values = {
            (str(number), *state): value
            for number, replica in replicas.items()
            for state, value in _one_hot(names, replica.state.name.lower()).items()
        }
        yield _gauge("replica_state", "1 for the current state of a replica", states, "replica", "state")
        yield _gauge("replica_step", "Current inner step of a replica", each(lambda it: it.step), "replica")
        yield _gauge("replica_loss", "Newest loss of a replica", each(lambda it: it.loss), "replica")
        for reading in READINGS:
            yield _gauge(reading.gauge, reading.gauge_help, each(functools.partial(_newest, reading)), "replica")
        text = "Norm of a replica's update in its last outer step"
        yield _gauge("replica_update_norm", text, each(lambda it: it.update_norm), "replica")
        for name, text, values in (
            ("trained_tokens", "Tokens trained, including tokens lost to failures", each(lambda it: it.tokens)),
            ("outer_steps_committed", "Outer steps that a replica has committed", each(lambda it: it.outer_steps)),
            ("outer_steps_not_committed", "Outer steps that did not commit", each(lambda it: it.outer_failures)),
            ("sent_bytes", "Payload of a replica in outer steps", each(lambda it: self._bytes[it.replica])),
            ("replica_failures", "Failures of a replica", each(lambda it: len(it.failures))),
            ("replica_outliers", "Windows in which a replica was an outlier", each(lambda it: outliers[it.replica])),
            ("replica_steps_cut", "Steps that a slow replica has left out", each(lambda it: it.steps_cut)),
            ("replica_waiting_seconds", "Time that a replica waited for peers", each(lambda it: it.waiting_seconds)),
            ("replica_slow", "Times that a replica was found to be slow", each(lambda it: self._slow[it.replica])),
        ):
            yield _counter(name, text, values, "replica")

    def _host_metrics(self) -> Iterator[Metric]:
        run = self._run
        hours = run.all_hours(time.time())
        seconds: Values = {(cause.name.lower(),): value for cause, value in hours.seconds.items()}
        # No counter, because a return to a checkpoint turns useful time into lost work.
        yield _gauge("gpu_seconds", "Paid GPU time of this start, by its use", seconds, "cause")
        yield _gauge("useful_ratio", "Useful share of the paid GPU time of this start", hours.useful)
        yield _gauge("outage", "1 while no replica can train for lack of storage or hosts", int(run.outage is not None))
        counts: Values = {(state,): count for state, count in run.hosts.counts().items()}
        yield _gauge("hosts", "Hosts in each state", counts if run.hosts.is_complete else None, "state")
        hosts = [host for host in run.hosts.by_name.values() if host.state != "released"]
        states: Values = {(host.name, host.state, host.owner, host.reason[:MAX_REASON_LENGTH]): 1 for host in hosts}
        yield _gauge("host_state", "1 for the current state of a host", states, "host", "state", "owner", "reason")
        failures: Values = {(host.name,): host.failures for host in hosts if host.failures}
        yield _gauge("host_failures", "Failures of a host in this start, if it has any", failures, "host")


def _newest(reading: StepReading, replica: ReplicaSummary) -> float | None:
    value = getattr(replica.newest, reading.field, None)
    return None if value is None else value * reading.gauge_factor


def _one_hot(names: Iterable[str], present: str) -> Values:
    return {(name,): float(name == present) for name in names}


def _gauge(name: str, text: str, values: Values | float | None, *labels: str) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    return _add_samples(GaugeMetricFamily(f"monarch_titan_{name}", text, labels=labels), values)


def _counter(name: str, text: str, values: Values | float, *labels: str) -> Metric:
    from prometheus_client.core import CounterMetricFamily

    return _add_samples(CounterMetricFamily(f"monarch_titan_{name}", text, labels=labels), values)


def _add_samples(family: GaugeMetricFamily | CounterMetricFamily, values: Values | float | None) -> Metric:
    """Add a sample for each value, or no sample if ``values`` is None."""
    if values is not None:
        for labels, value in values.items() if isinstance(values, Mapping) else [((), values)]:
            family.add_metric(labels, value)
    return family
