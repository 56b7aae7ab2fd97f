"""The ``monarch-titan check CONFIG`` command: allocate the hosts of a run, and test their links and a sum."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import shutil
import tempfile
import time
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any, TextIO, cast

from monarch_titan import upstream
from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import (
    Event,
    FallbackUsed,
    HostsAwaited,
    HostsLeftOut,
    HostsLent,
    JobNotCancelled,
    RdmaUnusable,
)
from monarch_titan.control.signals import interruptible, terminable
from monarch_titan.gpu_check.cluster_sum import sum_between
from monarch_titan.gpu_check.report import CheckFinding, guarded, new_report, report_of, verdict
from monarch_titan.launch.agents.agent_hosts import AgentLauncher
from monarch_titan.launch.agents.host_network import HostNetwork, probes
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.launcher import launcher
from monarch_titan.launch.network.links import LinkReport, LinkTest
from monarch_titan.launch.network.probe import gigabits
from monarch_titan.monitor.terminal import terminal
from monarch_titan.options.sections import Monarch
from monarch_titan.runtime.file_io import output_to, raise_open_file_limit
from monarch_titan.runtime.tasks import cancel, first_result

SHOWN_LINKS = 10
"""Bad links that get a line each. The report file has all."""

BLOCK_BYTES = 2**26
WRITE_BYTES = 2**30
WRITE_SECONDS = 5.0


def check_cluster(
    monarch: Monarch, dump_folder: Path, needs: dict[str, Any], report: Path | None, backend: str = "nccl"
) -> int:
    """Print the findings, write the report, and return the exit code (1 on failure).

    Args:
        needs: files and package versions that each host must have.
        report: path of the JSON report; by default a new file in the working directory.
        backend: the backend between replicas. With gloo, NCCL only joins the hosts of each replica.
    """
    with new_report(report) as file, terminal() as output:
        folder = Path(tempfile.mkdtemp(prefix="check-", dir=dump_folder))  # a run may be using dump_folder itself
        check = _ClusterCheck(monarch, backend, output)
        try:
            with terminable(), output_to(folder / "controller.log"):
                asyncio.run(check.run(folder, needs))
            check.findings.append(guarded("disk", lambda: timed_write(folder)))
        finally:
            json.dump(report_of(check.findings), file, indent=1)
    width = max(len(finding.subject) for finding in check.findings) + 1
    print("", *(finding.line(width) for finding in check.findings), sep="\n")
    print(f"\n{verdict(check.findings)}; {file.name} has all figures, and {folder} the logs")
    return 1 if any(finding.wrong for finding in check.findings) else 0


def timed_write(folder: Path) -> CheckFinding:
    """Write to a file in the folder as a checkpoint does, for ``WRITE_SECONDS`` or up to ``WRITE_BYTES``."""
    block = os.urandom(BLOCK_BYTES)
    written = 0
    began = time.monotonic()
    limit = min(WRITE_BYTES, shutil.disk_usage(folder).free // 4)
    with tempfile.TemporaryFile(dir=folder) as file:
        while not written or (written < limit and time.monotonic() < began + WRITE_SECONDS):
            written += file.write(block)
            file.flush()
            os.fsync(file.fileno())
    rate = written / (time.monotonic() - began)
    message = f"this host writes {rate / 1e9:.2g} GB/s to dump_folder, while no other one does"
    return CheckFinding(subject="disk", message=message, rates={"disk": rate})


class _ClusterCheck:
    """Collects the findings, and shows its progress on ``output``."""

    def __init__(self, monarch: Monarch, backend: str, output: TextIO) -> None:
        self._monarch = monarch
        self._backend = backend
        self._output = output
        self.findings: list[CheckFinding] = []

    async def run(self, folder: Path, needs: dict[str, Any]) -> None:
        raise_open_file_limit()
        upstream.set_monarch_environment()
        monarch = self._monarch
        if monarch.scheduler == "slurm" and monarch.num_replicas * monarch.hosts_per_replica > 1:
            await self._try_one_host(folder / "one_host", needs)
        if any(finding.wrong for finding in self.findings):
            return
        self.findings.clear()  # the test of all hosts repeats them
        async with launcher(monarch, folder, needs, self._on_event) as hosts:
            await interruptible(self._test(cast("AgentLauncher", hosts)), lambda _: False)

    async def _try_one_host(self, folder: Path, needs: dict[str, Any]) -> None:
        """Find a wrong image, version or path with a job that does not wait long in the queue."""
        folder.mkdir()
        alone = dataclasses.replace(self._monarch, num_replicas=1, hosts_per_replica=1, spares=0, extra_hosts=0)
        async with launcher(alone, folder, needs, self._on_event) as hosts:
            await interruptible(self._allocate_once(cast("AgentLauncher", hosts)), lambda _: False)

    async def _allocate_once(self, hosts: AgentLauncher) -> None:
        if (loss := await self._allocate(hosts, "replica0")) is not None:
            await cancel(loss)

    def _on_event(self, event: Event) -> None:
        match event:
            case HostsAwaited():
                print(f"{event.job} waits for hosts: {event.reason}", file=self._output)
            case HostsLent():
                print(f"{event.job} has {', '.join(event.hosts)}", file=self._output)
            case JobNotCancelled():
                print(event.describe(), file=self._output)
            case FallbackUsed():
                self.findings += [CheckFinding(subject=host, note=True, message=event.reason) for host in event.hosts]
            case HostsLeftOut() | RdmaUnusable():
                print(f"{', '.join(event.hosts)}: {event.reason}", file=self._output)
                self.findings += [CheckFinding(subject=host, wrong=True, message=event.reason) for host in event.hosts]

    async def _test(self, hosts: AgentLauncher) -> None:
        hosts.network.stop_watching()  # it would disturb the measurements
        counts = {"replica": self._monarch.num_replicas, "spare": self._monarch.spares}
        names = [f"{kind}{number}" for kind, count in counts.items() for number in range(count)]
        jobs = [asyncio.create_task(self._allocate(hosts, name)) for name in names]
        waits: list[Awaitable[Any]] = [asyncio.wait(jobs)]
        if hosts.shortage is not None:
            waits.append(hosts.shortage(lambda: len(names)))
        try:
            if isinstance(reason := await first_result(*waits), str):
                self.findings.append(CheckFinding(subject="hosts", wrong=True, message=reason))
            losses = [loss for job in jobs if job.done() and (loss := job.result()) is not None]
        finally:
            await cancel(*jobs)
        await self._test_links(hosts.network)
        await self._test_sums(hosts)
        self.findings += [
            CheckFinding(subject="hosts", wrong=True, message=loss.result()) for loss in losses if loss.done()
        ]
        await cancel(*losses)

    async def _allocate(self, hosts: AgentLauncher, name: str) -> asyncio.Task[str] | None:
        """Allocate a job's hosts. Return a task that ends when one is lost, or None if the job got no hosts."""
        try:
            return asyncio.create_task((await hosts.allocate(name)).lost())
        except (LaunchError, JobEnded, CommandFailed) as error:
            self.findings.append(CheckFinding(subject=name, wrong=True, message=str(error)))
            return None

    async def _test_links(self, network: HostNetwork) -> None:
        if not (hosts := probes(network.hosts)):
            return
        message = network.option or network.choice.summary
        self.findings.append(CheckFinding(subject="network", wrong=bool(network.choice.obstacle), message=message))
        if len(hosts) > 1:
            print(f"testing the links between {len(hosts)} hosts", file=self._output)
            began = time.monotonic()
            report = await LinkTest(hosts).run()
            self.findings += link_findings(report, time.monotonic() - began)

    async def _test_sums(self, hosts: AgentLauncher) -> None:
        """Sum over NCCL wherever the run would."""
        groups = [hosts.network.hosts] if self._backend == "nccl" else hosts.network.by_owner()
        if groups := [group for group in groups if len(group) > 1]:
            print(f"summing on the GPUs of {sum(map(len, groups))} hosts, if they have any", file=self._output)
            sums = (sum_between(group, self._monarch.procs_per_host, hosts.address) for group in groups)
            self.findings += filter(None, await asyncio.gather(*sums))


def link_findings(report: LinkReport, seconds: float) -> Iterator[CheckFinding]:
    """Yield the summary of a link test that took ``seconds``, then its faults."""
    figures = {
        report.name(pair): {"error": link.error}
        if link.error
        else {"gigabits": link.rate / 1e9, "round_trip_ms": link.latency * 1e3}
        for pair, link in sorted(report.links.items())
    }
    median = report.median()
    result = "none works"
    if median is not None:
        result = f"median {gigabits(median.rate)}, round trip {median.latency * 1e3:.2f} ms"
    message = f"{len(report.links)} tested in {seconds:.0f} s; {result}"
    rates = {} if median is None else {"interface": median.rate / 8}
    yield CheckFinding(subject="links", wrong=median is None, message=message, figures=figures, rates=rates)
    hosts, links = report.faults()
    for host, text in (hosts | dict.fromkeys(sorted(report.silent), "its agent does not answer")).items():
        yield CheckFinding(subject=report.names[host], wrong=True, message=text)
    for pair in sorted(links)[:SHOWN_LINKS]:
        yield CheckFinding(subject=report.name(pair), wrong=True, message=links[pair])
    if len(links) > SHOWN_LINKS:
        yield CheckFinding(subject="links", wrong=True, message=f"{len(links) - SHOWN_LINKS} more are bad")
