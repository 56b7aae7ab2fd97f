"""The commands that look at a run without starting it: ``train --dry-run``, ``check CONFIG`` and ``manifests``."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

from monarch_titan.config.checks import check, check_folder_on_volume, check_kubernetes
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.launch.schedulers import controller_manifests, own_job
from monarch_titan.monitor.prometheus import parse_address
from monarch_titan.options.given import require
from monarch_titan.plugin.finished import AlreadyFinished
from monarch_titan.plugin.prepare import host_requirements
from monarch_titan.plugin.start_check import without_starting
from monarch_titan.titan import installed
from monarch_titan.training.trainer import MonarchTrainer


def planned(config: MonarchTrainer.Config) -> list[str]:
    """Print the data that ``train`` would read, and return the commands that it would submit. Raises ConfigError."""
    from monarch_titan.launch import launcher

    with without_starting(config) as start:
        try:
            start.check_job()
        except AlreadyFinished as finished:
            print(finished, file=sys.stderr)
            return []
        for line in (*start.all_notes, *start.data.lines):
            print(line, file=sys.stderr)
        try:
            start.check_host()
        except ConfigError as error:
            if error.option != "dump_folder":
                raise
            # The commands of a large recipe are often looked at before its disk is chosen.
            print(f"it cannot be trained here: {error}", file=sys.stderr)
    return launcher.planned(start.config.monarch, Path(config.dump_folder).absolute())


def check_hosts(config: MonarchTrainer.Config, report: Path | None) -> int:
    """Allocate the hosts of a run, test their links and return the exit code. Raises ConfigError."""
    from monarch_titan.gpu_check.cluster import check_cluster
    from monarch_titan.rank.process_groups import backend_of

    rule = "name a cluster to test (check without CONFIG tests this host)"
    require(config.monarch.scheduler != "local", "monarch.scheduler", rule, config.monarch.scheduler)
    with without_starting(config) as start:
        with contextlib.suppress(AlreadyFinished):  # its hosts can be tested all the same
            start.check_job()
        start.check_host(allocates=True)
        config = start.config
        requirements = host_requirements(config, start.data, start.checkpoint)
    if config.monarch.scheduler == "allocation" and (job := own_job.slurm_job()) is not None:  # test what it has
        config.monarch.num_replicas = len(job.resources) // config.monarch.hosts_per_replica
        config.monarch.spares = 0
    backend = backend_of(config.fault_tolerance, on_gpus=not installed.titan_options(config).offloads)
    return check_cluster(config.monarch, Path(config.dump_folder).absolute(), requirements, report, backend)


def kubernetes_manifests(config: MonarchTrainer.Config, *, storage: bool = False) -> str:
    """Return the manifests of a run whose controller also runs in Kubernetes, or of its volume. Raises ConfigError."""
    options = config.monarch.kubernetes
    metrics = config.monarch.telemetry.prometheus
    if storage:
        require(bool(options.pvc), "monarch.kubernetes.pvc", "name the claim", options.pvc)
        require(bool(options.storage), "monarch.kubernetes.storage", "be a size such as 2Ti", options.storage)
        return controller_manifests.render_storage(options)
    config.monarch.scheduler = "kubernetes"
    check(config, files=False)
    check_kubernetes(options)
    check_folder_on_volume(config.dump_folder, options)
    if options.storage:
        print("the volume claim is not included; create it once with manifests --storage", file=sys.stderr)
    port = parse_address(metrics)[1] if metrics else None
    text = to_toml(config)
    if lacking := controller_manifests.lacking_variables(text, options):
        how = "add envFrom: [{secretRef: {name: YOUR_SECRET}}] to the container of monarch.kubernetes.template"
        print(f"the controller's pod needs {', '.join(lacking)} from a Secret: {how}", file=sys.stderr)
    return controller_manifests.render(text, options, Path(config.dump_folder), port)
