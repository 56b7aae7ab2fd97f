"""What a run tells those who operate its machines: metrics over HTTP, spans, alerts and a dashboard."""

import dataclasses
import http.server
import json
import re
import shutil
import socket
import subprocess
import threading
import time
import urllib.request

import pytest
import yaml
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode
from prometheus_client.parser import text_string_to_metric_families

from monarch_titan.control.events import (
    CheckpointUploaded,
    HostsChanged,
    OuterStep,
    ReplicaFailed,
    Resumed,
    RunFinished,
    RunStarted,
    UploadFailed,
)
from monarch_titan.errors import ConfigError
from monarch_titan.launch.contracts import reserved_port
from monarch_titan.monitor.opentelemetry import SpanSender
from monarch_titan.monitor.prometheus import PrometheusServer
from tests.support import ROOT
from tests.support.faulty_run import START, run_with_a_fault, until, with_a_repeat

DOCS = ROOT / "docs"


def scraped(port, host="127.0.0.1"):
    """Name of each sample and values of its labels -> value."""
    with urllib.request.urlopen(f"http://{host}:{port}/metrics", timeout=10) as answer:
        families = text_string_to_metric_families(answer.read().decode())
    samples = [sample for family in families for sample in family.samples]
    return {
        (
            sample.name.removeprefix("monarch_titan_"),
            *(sample.labels[name] for name in sorted(sample.labels)),
        ): sample.value
        for sample in samples
    }


@pytest.fixture
def port():
    port, reserved = reserved_port("127.0.0.1")
    with reserved:
        yield port


@pytest.fixture
def after(port):
    """The metrics after some events."""

    def serve(events):
        observer = PrometheusServer(f"127.0.0.1:{port}")
        for event in events:
            observer(event)
        values = scraped(port)
        observer(RunFinished(status="succeeded", seconds=1.0))  # or the next could not have the port
        return values

    return serve


def with_changes(change):
    """The events of the run with what ``change`` makes of each."""
    for event in run_with_a_fault():
        yield from change(event)


def test_a_whole_run_can_be_scraped(after):
    values = after(run_with_a_fault())
    assert values["run_status", "succeeded"] == 1
    assert values["run_status", "running"] == 0
    assert values["start_timestamp_seconds",] == START
    assert (values["step",], values["target_steps",]) == (40, 40)
    assert values["loss",] == 5, "replica 1 was away at step 40"
    assert [values["replica_loss", str(replica)] for replica in range(3)] == [5, 6, 5]
    assert [values["trained_tokens_total", str(replica)] for replica in range(3)] == [40_000, 30_000, 40_000]
    assert values["committed_tokens_total",] == 100_000  # replica 1 had trained 10 steps for nothing
    assert [values["outer_steps_committed_total", str(replica)] for replica in range(3)] == [2, 2, 2]
    assert values["last_commit_timestamp_seconds",] == START + 22.9
    assert [values[f"replicas_{kind}",] for kind in ("wanted", "needed", "in_quorum")] == [3, 2, 3]
    assert [values["replica_failures_total", str(replica)] for replica in range(3)] == [0, 1, 0]
    assert values["recovery_seconds_count",] == 1
    assert values["recovery_seconds_sum",] == pytest.approx(5.9)
    assert (values["recovery_seconds_bucket", "5.0"], values["recovery_seconds_bucket", "10.0"]) == (0, 1)
    assert values["outer_step_seconds_count",] == values["outer_step_seconds_bucket", "+Inf"] == 6
    assert values["outer_step_seconds_sum",] == pytest.approx(6 * 0.12)
    assert values["sent_bytes_total", "2"] == 2 << 20


def test_a_recovery_counts_once(after):
    def change(event):
        yield event
        if isinstance(event, OuterStep) and event.outer_step == 2:
            yield dataclasses.replace(event, time=event.time + 10, outer_step=3, step=60)

    values = after(with_changes(change))
    assert values["outer_steps_committed_total", "1"] == 3
    assert values["recovery_seconds_count",] == 1


def test_a_run_of_one_replica_without_outer_steps_commits_at_each_step(after):
    values = after(until(lambda event: getattr(event, "step", 0) == 7, run_with_a_fault(1, method="none")))
    assert values["last_commit_timestamp_seconds",] == START + 2 + 7 / 2
    assert values["committed_tokens_total",] == 7000


def test_age_of_the_newest_upload_grows_while_uploads_fail(after):
    now = time.time()
    started = dataclasses.replace(next(iter(run_with_a_fault())), time=now - 5000)
    failed = UploadFailed(url="s3://runs/a", error="the token has expired")
    uploaded = CheckpointUploaded(step=1, url="s3://runs/a", bytes=1, seconds=1.0, time=now - 2000)
    assert ("upload_age_seconds",) not in after([started])
    assert after([started, failed])["upload_age_seconds",] == pytest.approx(5000, abs=100)
    assert after([started, uploaded, failed])["upload_age_seconds",] == pytest.approx(2000, abs=100)


def test_a_run_that_goes_on_begins_anew(after):
    first = until(lambda event: isinstance(event, ReplicaFailed), run_with_a_fault())
    again = until(lambda event: isinstance(event, RunStarted), run_with_a_fault())
    values = after([*first, *again])
    counters = {name: value for name, value in values.items() if name[0].endswith(("_total", "_count", "_sum"))}
    assert counters
    assert set(counters.values()) == {0}
    assert ("last_commit_timestamp_seconds",) not in values


@pytest.mark.parametrize(
    "address", ["9400", "127.0.0.1", "127.0.0.1:0", "127.0.0.1:65536", "::1:9400", "http://127.0.0.1:9400", "a b:9400"]
)
def test_what_is_no_address_is_refused(address):
    with pytest.raises(ConfigError) as error:
        PrometheusServer(address)
    rule = 'must be HOST:PORT, such as "127.0.0.1:9400"'
    assert str(error.value) == f'monarch.telemetry.prometheus {rule}, got "{address}".'


def test_a_port_in_use_is_refused(port):
    """By a run of this process, or by whoever else."""
    running = PrometheusServer(address := f"127.0.0.1:{port}")
    running(next(run_with_a_fault()))
    with pytest.raises(ConfigError) as error:
        PrometheusServer(address)
    running(RunFinished(status="succeeded", seconds=1.0))
    rule = "must be a free address on this host"
    assert str(error.value) == f'monarch.telemetry.prometheus {rule}, got "{address}": Address already in use.'


# Documents ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def metrics(port):
    """Families that a run has, by the name of their samples."""
    observer = PrometheusServer(f"127.0.0.1:{port}")
    for event in run_with_a_fault():
        observer(event)
    observer(Resumed(step=40, outer_step=2, replicas=[0], ignored=[]))
    observer(UploadFailed(url="s3://runs/a", error="no route"))
    observer(HostsChanged(hosts=["a"], state="down", reason="no answer", failures=1))
    observer(list(with_a_repeat())[-1])
    return {family.name + "_total" * (family.type == "counter"): family for family in observer.collect()}


def test_alerts_and_dashboard_name_metrics_that_exist(metrics):
    rules = [
        rule["expr"] for group in yaml.safe_load((DOCS / "alerts.yml").read_text())["groups"] for rule in group["rules"]
    ]
    dashboard = json.loads((DOCS / "grafana.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    variables = [str(variable["query"]) for variable in dashboard["templating"]["list"]]
    samples = {sample.name for family in metrics.values() for sample in family.samples}
    for texts in (rules, queries, variables):
        named = {name for text in texts for name in re.findall(r"monarch_titan_\w+", text)}
        assert named
        assert named <= samples


# Series by the minute, and what is to fire when.
ALERTS = """
rule_files: [RULES]
evaluation_interval: 1m
tests:
  - name: a run that commits, and then does not
    interval: 1m
    input_series:
      - {series: 'monarch_titan_start_timestamp_seconds{instance="i"}', values: '0x90'}
      - {series: 'monarch_titan_last_commit_timestamp_seconds{instance="i"}', values: '_x9 600x80'}
      - {series: 'monarch_titan_run_status{instance="i", status="running"}', values: '1x60 0x30'}
    alert_rule_test:
      - {eval_time: 39m, alertname: MonarchTitanNoCommit}
      - eval_time: 41m
        alertname: MonarchTitanNoCommit
        exp_alerts:
          - exp_labels: {instance: i, severity: critical}
            exp_annotations: {summary: i has committed no outer step for 31m 0s}
      - {eval_time: 65m, alertname: MonarchTitanNoCommit}
  - name: two of three replicas are away for long
    interval: 1m
    input_series:
      - {series: 'monarch_titan_replicas_needed{instance="i"}', values: '2x60'}
      - {series: 'monarch_titan_replica_state{instance="i", replica="0", state="training"}', values: '1x60'}
      - {series: 'monarch_titan_replica_state{instance="i", replica="1", state="training"}', values: '1x20 0x40'}
      - {series: 'monarch_titan_replica_state{instance="i", replica="1", state="respawning"}', values: '0x20 1x40'}
    alert_rule_test:
      - {eval_time: 30m, alertname: MonarchTitanReplicasBelowMinimum}
      - eval_time: 32m
        alertname: MonarchTitanReplicasBelowMinimum
        exp_alerts:
          - exp_labels: {instance: i, severity: critical}
            exp_annotations: {summary: 'i has 1 replicas that train, fewer than it needs'}
  - name: a replica fails three times, another is slow
    interval: 1m
    input_series:
      - {series: 'monarch_titan_replica_failures_total{instance="i", replica="1"}', values: '0x9 1x9 2x9 3x90'}
      - {series: 'monarch_titan_replica_slow_total{instance="i", replica="2"}', values: '0x9 1x90'}
    alert_rule_test:
      - {eval_time: 29m, alertname: MonarchTitanReplicaFailsAgain}
      - eval_time: 31m
        alertname: MonarchTitanReplicaFailsAgain
        exp_alerts:
          - exp_labels: {instance: i, replica: 1, severity: warning}
            exp_annotations: {summary: Replica 1 of i has failed three times in an hour}
      - eval_time: 11m
        alertname: MonarchTitanStraggler
        exp_alerts:
          - exp_labels: {instance: i, replica: 2, severity: warning}
            exp_annotations: {summary: Replica 2 of i is much slower than its peers}
      - {eval_time: 50m, alertname: MonarchTitanStraggler}
  - name: of two runs that save after 2 hours, one uploads in 10 minutes and one never
    interval: 1m
    input_series:
      - {series: 'monarch_titan_checkpoint_age_seconds{instance="good"}', values: '0+60x119 0+60x60'}
      - {series: 'monarch_titan_upload_age_seconds{instance="good"}', values: '0+60x129 0+60x50'}
      - {series: 'monarch_titan_checkpoint_age_seconds{instance="bad"}', values: '0+60x119 0+60x60'}
      - {series: 'monarch_titan_upload_age_seconds{instance="bad"}', values: '0+60x180'}
    alert_rule_test:
      - {eval_time: 125m, alertname: MonarchTitanUploadsBehind}
      - eval_time: 155m
        alertname: MonarchTitanUploadsBehind
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: bad has uploaded no checkpoint for 2h 35m 0s}
  - name: a host stays away for changing reasons, and an outage ends
    interval: 1m
    input_series:
      - {series: 'monarch_titan_host_state{instance="i", host="a", state="bad"}', values: '1x9 stale'}
      - {series: 'monarch_titan_host_state{instance="i", host="a", state="down"}', values: '_x10 1x20'}
      - {series: 'monarch_titan_host_state{instance="i", host="b", state="lent"}', values: '1x30'}
      - {series: 'monarch_titan_outage{instance="i"}', values: '1x9 0x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: MonarchTitanHostUnusable}
      - eval_time: 16m
        alertname: MonarchTitanHostUnusable
        exp_alerts:
          - exp_labels: {instance: i, host: a, severity: warning}
            exp_annotations: {summary: Host a of i is bad or down}
      - eval_time: 6m
        alertname: MonarchTitanOutage
        exp_alerts:
          - exp_labels: {instance: i, severity: critical}
            exp_annotations: {summary: i cannot train for lack of storage or hosts}
      - {eval_time: 11m, alertname: MonarchTitanOutage}
  - name: a step keeps failing, and is then trained
    interval: 1m
    input_series:
      - series: 'monarch_titan_give_up_timestamp_seconds{instance="i", place="step 7", suspect="code", error="no"}'
        values: '3600x9 stale'
    alert_rule_test:
      - eval_time: 2m
        alertname: MonarchTitanKeepsFailing
        exp_alerts:
          - exp_labels: {instance: i, place: step 7, suspect: code, error: 'no', severity: critical}
            exp_annotations:
              summary: 'At i, step 7 keeps failing, probably because of the code: no. The run gives up in 58m 0s'
      - {eval_time: 11m, alertname: MonarchTitanKeepsFailing}
  - name: runs that end, each in its way
    interval: 1m
    input_series:
      - {series: 'monarch_titan_target_steps{instance="killed"}', values: '1000x9 stale'}
      - {series: 'monarch_titan_step{instance="killed"}', values: '100x9 stale'}
      - {series: 'monarch_titan_target_steps{instance="done"}', values: '1000x9 stale'}
      - {series: 'monarch_titan_step{instance="done"}', values: '990x9 stale'}
      - {series: 'monarch_titan_target_steps{instance="stopped"}', values: '1000x9 stale'}
      - {series: 'monarch_titan_step{instance="stopped"}', values: '100x9 stale'}
      - {series: 'monarch_titan_run_status{instance="stopped", status="ending"}', values: '0x8 1 stale'}
      - {series: 'monarch_titan_target_steps{instance="failed"}', values: '1000x9 stale'}
      - {series: 'monarch_titan_step{instance="failed"}', values: '100x9 stale'}
      - {series: 'monarch_titan_run_status{instance="failed", status="failed"}', values: '0x8 1 stale'}
    alert_rule_test:
      - {eval_time: 9m, alertname: MonarchTitanRunGone}
      - eval_time: 12m
        alertname: MonarchTitanRunGone
        exp_alerts:
          - exp_labels: {instance: killed, severity: critical}
            exp_annotations: {summary: 'The run at killed was last seen at step 100, before its end'}
      - eval_time: 12m
        alertname: MonarchTitanRunFailed
        exp_alerts:
          - exp_labels: {instance: failed, status: failed, severity: critical}
            exp_annotations: {summary: The run at failed has failed}
"""


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed (Debian: prometheus)")
def test_alerts_fire_when_they_should(tmp_path):
    (tmp_path / "test.yml").write_text(ALERTS.replace("RULES", str(DOCS / "alerts.yml")))
    told = subprocess.run(
        ["promtool", "test", "rules", tmp_path / "test.yml"], check=False, capture_output=True, text=True, timeout=60
    )
    assert told.returncode == 0, told.stdout + told.stderr


# Spans -------------------------------------------------------------------------------------------------------------


def spans_of(events):
    exporter = InMemorySpanExporter()
    observer = SpanSender(exporter)
    for event in events:
        observer(event)
    return exporter.get_finished_spans()


def seconds(span):
    return (span.end_time - span.start_time) / 1e9


def test_each_span_is_a_trace_with_the_id_of_the_run():
    started, *later = run_with_a_fault()
    spans = spans_of([dataclasses.replace(started, run_id="abc"), *later])
    (run,) = (span for span in spans if span.name == "run")
    assert run.attributes["monarch_titan.status"] == "succeeded"
    assert seconds(run) == pytest.approx(24)
    assert len({span.context.trace_id for span in spans}) == len(spans)
    assert {span.attributes["monarch_titan.run_id"] for span in spans} == {"abc"}
    assert run.resource.attributes["service.name"] == "monarch_titan"

    outer_steps = [span for span in spans if span.name == "outer step"]
    assert sorted(
        (span.attributes["monarch_titan.outer_step"], span.attributes["monarch_titan.replica"]) for span in outer_steps
    ) == [(outer_step, replica) for outer_step in (1, 2) for replica in range(3)]
    assert {span.status.status_code for span in outer_steps} == {StatusCode.UNSET}
    assert outer_steps[0].end_time / 1e9 == pytest.approx(START + 12.9)
    assert seconds(outer_steps[0]) == pytest.approx(0.12)

    (recovery,) = (span for span in spans if span.name == "recovery")
    assert recovery.attributes["monarch_titan.cause"] == "killed by SIGKILL"
    assert recovery.attributes["monarch_titan.replica"] == 1
    assert seconds(recovery) == pytest.approx(5.9)


def test_spans_arrive_at_an_endpoint(monkeypatch):
    """By the SDK's own exporter, at the address in the environment."""
    asked = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            asked.append((self.path, b"killed by SIGKILL" in body, b"my-job" in body))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("OTEL_SERVICE_NAME", "my-job")
        observer = SpanSender()
        for event in run_with_a_fault():
            observer(event)
        server.shutdown()
    assert asked == [("/v1/traces", True, True)]


@pytest.mark.parametrize("listens", [False, True], ids=["refuses", "does not answer"])
def test_a_dead_endpoint_costs_the_end_of_a_run_a_moment_and_one_line(listens, monkeypatch, caplog):
    monkeypatch.setattr("monarch_titan.monitor.opentelemetry.LAST_SPANS_SECONDS", 1.5)
    with socket.socket() as endpoint:
        endpoint.bind(("127.0.0.1", 0))
        if listens:
            endpoint.listen()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "120")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{endpoint.getsockname()[1]}")
        observer = SpanSender()
        *events, last = run_with_a_fault()
        for event in events:
            observer(event)
        began = time.monotonic()
        observer(last)
        assert time.monotonic() - began < 15, "the SDK's own shutdown gives up after 30 s"
    assert len(caplog.records) == 1


def test_a_variable_that_the_sdk_refuses_is_a_users_mistake(monkeypatch):
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "2")
    with pytest.raises(ConfigError, match=r"^monarch\.telemetry\.opentelemetry must .*max_queue_size\.$"):
        SpanSender()
