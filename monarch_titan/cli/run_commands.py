"""Commands for a running or finished run. They work on any host that can access its folder."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.cli.arguments import add, write_new
from monarch_titan.cli.branch import branch, branch_options
from monarch_titan.cli.export import export, export_options
from monarch_titan.control.folder import requests
from monarch_titan.errors import ConfigError
from monarch_titan.runtime import shared_files

if TYPE_CHECKING:
    from monarch_titan.monitor.dashboard import Dashboard

PORT = 8650


def add_run_commands(commands: Any) -> None:
    """Add the commands of this module to the parser."""
    export_options(add(commands, export))
    branch_options(add(commands, branch))
    for function in (scale, save, stop, attach, dashboard, logs, report, join):
        command = add(commands, function)
        command.add_argument("run_dir", type=Path, metavar="RUN_DIR", help="the dump_folder of a run")
        if function is scale:
            command.add_argument("replicas", type=int, metavar="N", help="number of replicas, at most max_replicas")
        if function is dashboard:
            command.add_argument("--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1)")
            command.add_argument("--port", type=int, metavar="N", help="port (default: 8650, or any free one)")
        if function is report:
            command.add_argument(
                "-o", "--output", type=Path, metavar="FILE.html", help="write an HTML page with charts"
            )
        if function is logs:
            command.add_argument("--replica", type=int, metavar="N", help="show only this replica")
            command.add_argument("--rank", type=int, metavar="N", help="show only this rank of each replica")
            command.add_argument("-f", "--follow", action="store_true", help="print new lines until the run ends")


def scale(options: argparse.Namespace) -> int:
    """Change the number of replicas of a live run."""
    return _ask(options.run_dir, replicas=options.replicas)


def save(options: argparse.Namespace) -> int:
    """Make a live run save a checkpoint, and print its step.

    The command returns once the checkpoint is complete, also in the run's bucket. The run trains on.
    """
    from monarch_titan.monitor.save_request import save_and_wait

    try:
        print(f"monarch-titan: saved step {save_and_wait(options.run_dir)}")
    except requests.RequestRefused as refused:
        raise ConfigError(str(refused)) from refused
    return 0


def stop(options: argparse.Namespace) -> int:
    """Stop a run and all its jobs, like Ctrl-C.

    Repeat the command to stop immediately.
    """
    return _ask(options.run_dir, stop=True)


def attach(options: argparse.Namespace) -> int:
    """Show the terminal view of a live run.

    Ctrl-C detaches; the run continues.
    """
    from rich.console import Console

    from monarch_titan.monitor.logs import follow

    folder = _run_folder(options)
    try:
        follow(folder, Console(), lambda: requests.liveness(folder))
    except KeyboardInterrupt:
        print(f"monarch-titan: the run in {folder} continues")
    return 0


def dashboard(options: argparse.Namespace) -> int:
    """Serve a live web page for a run.

    Ctrl-C stops the server; the run continues.
    """
    from monarch_titan.monitor.dashboard import Dashboard

    folder = _run_folder(options)
    try:
        server = _served(
            lambda port: Dashboard(folder, options.host, port, lambda: requests.liveness(folder)), options.port
        )
    except (OSError, OverflowError) as error:
        why = str(getattr(error, "strerror", None) or error).rstrip(".")
        given = f"{options.host!r} and {options.port or PORT}"
        raise ConfigError(f"--host and --port must be free on this host, got {given}: {why}.") from error
    print(f"{folder.absolute().name} is at {server.url}", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        server.serve_forever()
    return 0


def _served(serve: Callable[..., Dashboard], port: int | None) -> Dashboard:
    """Listen on ``port``. If it is None, try the default port, then any free one."""
    if port is None:
        with contextlib.suppress(OSError):
            return serve(port=PORT)
    return serve(port=port or 0)


def join(options: argparse.Namespace) -> int:
    """Add this host to a run whose controller is on another host.

    The command returns when the run ends.
    """
    import asyncio

    from monarch_titan.host.host_agent import serve
    from monarch_titan.runtime.file_io import lossy

    shared_files.refresh_from_root(options.run_dir)
    if not options.run_dir.is_dir():
        raise ConfigError(f"{options.run_dir} must be the dump_folder of a run, under the same path on all its hosts.")
    with contextlib.redirect_stdout(lossy(1)):  # the host outlives a closed connection
        return asyncio.run(serve(options.run_dir.absolute(), None))


def logs(options: argparse.Namespace) -> int:
    """Print the logs of all ranks in time order.

    Each line shows its replica, rank and step.
    """
    from monarch_titan.monitor.logs import lines

    folder = _run_folder(options)
    replica, rank = ("*" if number is None else number for number in (options.replica, options.rank))
    chosen = f"replica_{replica}/rank_{rank}.log"
    if not options.follow and not shared_files.require(folder, lambda run: any(run.glob(chosen))):
        raise ConfigError(f"{folder} has no log {chosen}.")
    try:
        for line in lines(folder, chosen, lambda: options.follow and requests.is_running(folder)):
            print(line, flush=options.follow)
    except KeyboardInterrupt:
        return 0
    except BrokenPipeError:  # the reader, such as head, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 0


def report(options: argparse.Namespace) -> int:
    """Summarize a run's progress and failures (also: status)."""
    from rich.console import Console

    from monarch_titan.monitor.report import report

    if options.output is None:
        return report(options.run_dir, Console())
    from monarch_titan.monitor.dashboard import static_page

    folder = _run_folder(options)
    write_new(options.output, static_page(folder))
    return 0


def _run_folder(options: argparse.Namespace) -> Path:
    folder: Path = options.run_dir
    if not shared_files.exists(RunFolder(folder).events):
        raise ConfigError(f"{folder} must be the dump_folder of a run.")
    return folder


def _ask(run_dir: Path, **request: object) -> int:
    try:
        print(f"monarch-titan: {requests.ask(run_dir, request)}")
    except requests.RequestRefused as refused:
        raise ConfigError(str(refused)) from refused
    return 0
