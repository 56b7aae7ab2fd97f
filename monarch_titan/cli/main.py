"""The ``monarch-titan`` command line, with one function per command.

Exit codes: 0 success, 1 the run failed, 2 invalid arguments or configuration, 128 + N stopped by signal N (130 for
Ctrl-C).
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import logging
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.cli.arguments import (
    PROGRAM,
    CommandParser,
    GroupedParser,
    VersionAction,
    add,
    completed,
    configs,
    expand_model_options,
    fail,
    guarded,
    model_options,
    overrides,
    plan_options,
    positive,
    refuse_titan_flags,
    write_new,
)
from monarch_titan.cli.imports import importing_libraries
from monarch_titan.cli.recipes import add_recipe_commands
from monarch_titan.cli.run_commands import add_run_commands
from monarch_titan.errors import ConfigError
from monarch_titan.installation import versions
from monarch_titan.launch.gpu_variables import set_gpu_environment
from monarch_titan.titan import installed
from monarch_titan.titan.compat import install_cpu_device

if TYPE_CHECKING:
    from rich.console import Console

    from monarch_titan.control.events import Event
    from monarch_titan.monitor.summary import RunSummary
    from monarch_titan.training.trainer import MonarchTrainer

CONFIG = "a TOML file, such as configs/local.toml, or the name of a recipe; optional with --model"
OVERRIDES = (
    "option overrides, such as training.steps=100 compile.components=[model,loss] lr_scheduler.decay_ratio=null; "
    "for a recipe also group=option"
)

ALIASES = {"status": "report"}

LOADING = ("train", "validate", "plan", "manifests", "check", "convert", "recipes", "demo", "chaos", "export", "join")
"""The commands that load a job, and so the user's code. The others may run in a folder that a stranger has filled."""

ERASE_LINE = "\x1b[2K"

# A chaos run ends on a timer, long before this step.
CHAOS_STEPS = 10_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Usage errors and failed runs print one line on stderr."""
    if arguments is None:
        arguments = sys.argv[1:]
    if arguments and arguments[0] in ALIASES:
        arguments = [ALIASES[arguments[0]], *arguments[1:]]
    if arguments and arguments[0] in LOADING:
        sys.path.insert(0, os.getcwd())  # like python -m, to find the user's configuration functions and TorchTitan
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:
        import argcomplete

        argcomplete.autocomplete(parser)
    refuse_titan_flags(arguments)
    options, rest = parser.parse_known_args(arguments)
    if rest:
        # argparse stops collecting positional arguments at the first flag.
        if not hasattr(options, "overrides") or any(text.startswith("-") for text in rest):
            parser.error(f"unrecognized arguments: {' '.join(rest)}")
        options.overrides += rest
    if hasattr(options, "command_parser"):
        expand_model_options(options.command_parser, options)
    names_a_run = bool(getattr(options, "config", None) or getattr(options, "model", None))
    if names_a_run and (untested_packages := versions.untried()):
        print(f"{PROGRAM}: {versions.repair(untested_packages)}", file=sys.stderr)
    set_gpu_environment()
    # Keep library logs off the terminal until the run has opened its log files.
    logging.getLogger().addHandler(logging.NullHandler())
    # On torch 2.13, importing torchao triggers a warning of this logger.
    logging.getLogger("torch.utils._pytree").setLevel(logging.ERROR)
    return guarded(options.command, options)


def run_and_report(config: MonarchTrainer.Config) -> int:
    """Train with the terminal view, print the report and return the exit code of ``monarch-titan train``."""
    return guarded(_run_and_report, config)


def load_or_exit(name: str, overrides: list[str]) -> MonarchTrainer.Config:
    """Load a file or a recipe with the messages of ``monarch-titan train``, or exit as it would."""
    found = []

    def load(options: argparse.Namespace) -> int:
        with _loaded_config(options, notes=False) as config:
            found.append(config)
        return 0

    if code := guarded(load, argparse.Namespace(config=name, overrides=overrides)):
        sys.exit(code)
    return found[0]


# Commands: each docstring is the help text -------------------------------------------------------------------------


def train(options: argparse.Namespace) -> int:
    """Train a TOML file, a recipe or a published model.

    Under torchrun, train a single replica without Monarch and TorchFT.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return _train_as_rank(options)
    with _loaded_config(options, notes=options.dry_run, trains=not options.dry_run) as config:
        if options.dry_run:
            from monarch_titan.cli.preflight import planned

            print("\n\n".join(planned(config)) or "Everything would run on this host.")
            return 0
        if config.monarch.faults.any:
            print(f"{PROGRAM}: [monarch.faults] kills processes of this run on purpose", file=sys.stderr)
        return _run_and_report(config)


def manifests(options: argparse.Namespace) -> int:
    """Print Kubernetes manifests for a run.

    Pipe them to: kubectl apply -f -
    """
    with _loaded_config(options, hardware="monarch.scheduler=kubernetes") as config:
        from monarch_titan.cli.preflight import kubernetes_manifests

        print(kubernetes_manifests(config, storage=options.storage), end="")
    return 0


def validate(options: argparse.Namespace) -> int:
    """Check a configuration at full scale, without GPUs."""
    from rich.console import Console

    from monarch_titan.cli.validate import print_validation, validate_options
    from monarch_titan.config.loader import find

    given = find(options.config, options.overrides)
    with _loading_line():
        validation = validate_options(given)
    print_validation(validation, given.source, Console(highlight=False), all_keys=options.all)
    for error in validation.errors:
        fail(error, 2)
    return 2 if validation.errors else 0


def plan(options: argparse.Namespace) -> int:
    """Estimate throughput, memory and the cost of failures.

    No GPU is needed.
    """
    from rich.console import Console

    from monarch_titan.estimate.rates import read_rates

    network = None if options.network is None else options.network * 1e9 / 8
    rates = read_rates(options.rates)
    if options.disk is not None:
        rates = dataclasses.replace(rates, disk=options.disk * 1e9, measured=rates.measured - {"disk"})
    with _loaded_config(options, hardware=f"monarch.target_gpu={options.gpu}" if options.gpu else "") as config:
        # These imports load torch. They come after the configuration, so that a typo in it is reported at once.
        from monarch_titan.config.resolve import resolving
        from monarch_titan.estimate.data_reading import SampledSource
        from monarch_titan.estimate.plan import PlanAssumptions, alternatives, other_method, plan
        from monarch_titan.estimate.plan_view import render
        from monarch_titan.plugin.sizes import allowed_sizes, fewest_extra_hosts, possible_sizes, unmet_need
        from monarch_titan.resume.source_tokens import epoch_lines, planned_sources

        with resolving(config, bucket=False) as resolved:
            sources = planned_sources(resolved.config)
            assumed = PlanAssumptions(
                days=options.days,
                repair_days=options.repair_days,
                recovery=options.recovery,
                network=network,
                speed=options.speed,
                rates=rates,
                sources=[SampledSource(source.weight, listed.files()) for source, listed in sources if source.weight],
            )
            estimate = plan(resolved.config, gpu=options.gpu, hosts=options.hosts, assumed=assumed)
            resizes = resolved.config.monarch.min_hosts_per_replica is not None
            sizes = allowed_sizes(resolved.config) if resizes else possible_sizes(resolved.config, most=2)
            if len(sizes.speeds) > 1:
                estimate = dataclasses.replace(
                    estimate,
                    sizes=sizes.speeds,
                    resizes=resizes,
                    need_of_sizes=unmet_need(resolved.config),
                    fewest_extra_hosts=fewest_extra_hosts(resolved.config),
                )
    # A measured speed holds for one layout only.
    others = [] if assumed.speed else alternatives(resolved.config, estimate)
    Console(highlight=False, soft_wrap=True).print(render(estimate, others, other_method(resolved.config, estimate)))
    for line in epoch_lines(resolved.config, resolved.previous, sources):
        print(line)
    return 0


def check(options: argparse.Namespace) -> int:
    """Test this host's GPUs, or the links between a cluster's hosts.

    The test of this host includes a few minutes of training. With CONFIG, the hosts of that run are allocated, tested
    in pairs and with a sum over NCCL, and released.
    """
    if options.config is not None:
        if options.accelerators is not None:
            rule = "be omitted with CONFIG, where monarch.procs_per_host applies"
            raise ConfigError(f"--accelerators must {rule}, got {options.accelerators}.")
        if options.table:
            raise ConfigError(
                f"--table must be used without CONFIG, because it measures this host, got {options.config}."
            )
        with _loaded_config(options, notes=False) as config:
            from monarch_titan.cli.preflight import check_hosts

            return check_hosts(config, options.output)
    with importing_libraries():
        from monarch_titan.gpu_check.check import check

    return check(options.accelerators, options.output, table=options.table)


def convert(options: argparse.Namespace) -> int:
    """Convert an older TOML file for the installed TorchTitan."""
    from monarch_titan.config.convert import convert

    with importing_libraries():
        text = convert(options.old)
    write_new(options.output, text)
    return 0


def demo(options: argparse.Namespace) -> int:
    """Train three small replicas, kill one and watch it heal.

    This is configs/local.toml with one rank per replica and short batches. With an option that may depend on the size,
    such as one of the checkpoints, the data or the parallelism, it keeps the file's two ranks and its batches.
    """
    with upstream.variables_set({} if options.gpu else upstream.NO_GPUS):
        return _demo(options)


def _demo(options: argparse.Namespace) -> int:
    from monarch_titan.cli.demo import FILE, demo_config
    from monarch_titan.config.loader import find
    from monarch_titan.host.forkserver_early import early_server_for

    with early_server_for(find(FILE, options.overrides)):
        with _loading_line(), importing_libraries():
            config = demo_config(options.overrides, damage=options.damage, on_gpus=options.gpu)
        from monarch_titan.monitor.report import equal_models, print_report

        def print_end(console: Console, summary: RunSummary) -> None:
            print_report(console, summary, config.dump_folder)
            console.print(equal_models(summary), end="")

        _run_in_view(config, print_end)
        return 0


def chaos(options: argparse.Namespace) -> int:
    """Train with random faults and check the recovery."""
    from monarch_titan.cli.trial_folder import trial_folder
    from monarch_titan.config.checkpoint_defaults import turn_on_checkpoints
    from monarch_titan.config.origins import record_all_set
    from monarch_titan.control.events import Step
    from monarch_titan.monitor.chaos_verdict import ChaosObserver, print_verdict
    from monarch_titan.resume.previous import previous_of

    soak = ChaosObserver()
    over = threading.Event()
    verdict_is_incomplete = False

    def end() -> None:
        over.set()
        os.kill(os.getpid(), signal.SIGINT)

    timer = threading.Timer(60 * options.minutes, end)

    def watch(event: Event) -> None:
        nonlocal verdict_is_incomplete
        try:
            soak(event)
        except BaseException:
            verdict_is_incomplete = True  # the run drops an observer that raises
            raise
        if isinstance(event, Step) and timer.ident is None:
            timer.start()

    with _loaded_config(options, notes=False, trains=True) as config:
        config.dump_folder = trial_folder(config, os.path.join(config.dump_folder, "chaos"))
        turn_on_checkpoints(config)
        titan_options = installed.titan_options(config)
        with previous_of(config) as previous:
            if previous.step:
                option = "checkpoint.folder" if titan_options.bucket else "dump_folder"
                rule = "have no checkpoints, from which chaos would resume"
                location = titan_options.bucket or config.dump_folder
                raise ConfigError.must(option, rule, f"{location!r} with one of step {previous.step}")
        # Freeze the defaults. Otherwise, setting options of [monarch] below would also turn fault tolerance on.
        record_all_set(config)
        if not config.monarch.faults.seed:
            config.monarch.faults.seed = random.randrange(1, 10**6)
            print(
                f"{PROGRAM}: to repeat these faults: monarch.faults.seed={config.monarch.faults.seed}", file=sys.stderr
            )
        titan_options.steps = CHAOS_STEPS
        titan_options.schedule_steps = None
        config.monarch.compare_replicas = "outer_step"
        config.monarch.faults.mtbf_seconds = options.mtbf
        try:
            _run_in_view(config, lambda console, _: print_verdict(console, soak.verdict()), watch)
        except KeyboardInterrupt:
            if not over.is_set():
                raise
        finally:
            timer.cancel()
    return 1 if verdict_is_incomplete or not soak.verdict().healthy else 0


def completion(options: argparse.Namespace) -> int:
    """Print a shell completion script.

    Use it as: eval "$(monarch-titan completion bash)"
    """
    import argcomplete

    print(argcomplete.shellcode([PROGRAM], shell=options.shell))
    return 0


def _train_as_rank(options: argparse.Namespace) -> int:
    """Train as one of torchrun's ranks."""
    with importing_libraries():
        install_cpu_device()  # before TorchTitan is imported
        installed.compat().start_logging()
    from monarch_titan.config.checkpoint_defaults import needs_checkpoints
    from monarch_titan.config.origins import options_set

    is_first = os.environ.get("RANK") == "0"
    with _loaded_config(options, notes=is_first) as config:
        if is_first and needs_checkpoints(config, options_set(config)):
            print(f"{PROGRAM}: under torchrun, nothing is saved without checkpoint.enable = true", file=sys.stderr)
        trainer = config.build()
        try:
            trainer.train()
        finally:
            trainer.close()
    return 0


# Shared code -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _loaded_config(
    options: argparse.Namespace, *, notes: bool = True, hardware: str = "", trains: bool = False
) -> Generator[MonarchTrainer.Config]:
    """Load a file or recipe, report options that are not applied, and add file and line to later errors.

    Args:
        notes: whether to print the configuration's notes. A run shows them itself, once it has started.
        hardware: an override that names the hardware for which a published model's settings are chosen.
        trains: whether the block starts a run.
    """
    from monarch_titan.config.loader import find, load_given, names_model
    from monarch_titan.config.pretrained_defaults import setting_line
    from monarch_titan.host.forkserver_early import early_server_for
    from monarch_titan.options.data import spelling_of
    from monarch_titan.options.given import NO_EFFECT, REPLACES, located
    from monarch_titan.titan.configuration.names import current_name

    given = find(options.config, options.overrides)
    if hardware and names_model(given):
        given = find(options.config, [*options.overrides, hardware])
    with early_server_for(given) if trains else contextlib.nullcontext():
        with _loading_line(), importing_libraries():
            loaded = load_given(given)
        for row in loaded.rows:
            if row.status == "not applied" and not row.reason.endswith((NO_EFFECT, REPLACES)):
                print(f"{PROGRAM}: {row.where}: {row.old} is not applied: {row.reason}", file=sys.stderr)
        if os.environ.get("RANK", "0") == "0":
            for row in loaded.settings:
                print(f"{PROGRAM}: chose {setting_line(row)}", file=sys.stderr)
        if notes:
            for note in loaded.notes:
                print(f"{PROGRAM}: {note}", file=sys.stderr)
        with spelling_of(given), located(loaded.rows, given.source, current_name):
            yield loaded.config


@contextlib.contextmanager
def _loading_line() -> Generator[None]:
    """Show a status line on the terminal while the libraries load, which takes seconds."""
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield
        return
    print(f"{PROGRAM}: loading torch and TorchTitan", end="\r", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        print(ERASE_LINE, end="", file=sys.stderr, flush=True)


def _run_and_report(config: MonarchTrainer.Config) -> int:
    from monarch_titan.monitor.report import print_report

    _run_in_view(config, lambda console, summary: print_report(console, summary, config.dump_folder))
    return 0


def _run_in_view(
    config: MonarchTrainer.Config,
    print_end: Callable[[Console, RunSummary], None],
    *observers: Callable[[Event], None],
) -> None:
    """Train with the terminal view. Once the run has started, ``print_end`` is called however it ends."""
    from rich.console import Console

    from monarch_titan.monitor.terminal import shown, terminal
    from monarch_titan.plugin import api

    # The run redirects this process's output to a file, so the view keeps its own handle on the terminal.
    with terminal() as output, shown(Console(file=output), print_end) as view:
        api.train(config, observers=[view, *observers])


def _parser() -> argparse.ArgumentParser:
    parser = GroupedParser(
        prog=PROGRAM,
        description="Fault-tolerant training: TorchTitan replicas run by PyTorch Monarch.",
        epilog=f"See {PROGRAM} COMMAND --help for details. Exit codes: 0 success, 1 the run failed, "
        "2 invalid arguments or configuration, 128 + N stopped by signal N.",
    )
    parser.add_argument("--version", action=VersionAction, nargs=0, help="show the version and exit")
    commands = parser.add_subparsers(required=True, metavar="COMMAND", parser_class=CommandParser)
    parser.commands = commands.choices
    for function in (train, validate, plan, manifests):
        command = add(commands, function)
        completed(command.add_argument("config", nargs="?", metavar="CONFIG", help=CONFIG), configs)
        model_options(command)
        overrides(command, OVERRIDES)
        if function is train:
            command.add_argument("--dry-run", action="store_true", help="print the jobs without submitting them")
        if function is validate:
            command.add_argument("--all", action="store_true", help="also list the keys that are applied as they are")
        if function is manifests:
            command.add_argument("--storage", action="store_true", help="print only the claim for the runs' volume")
        if function is plan:
            plan_options(command)
    command = add(commands, check)
    completed(command.add_argument("config", nargs="?", metavar="CONFIG", help=CONFIG), configs)
    overrides(command, OVERRIDES)
    command.add_argument("--accelerators", type=int, metavar="N", help="expected number of GPUs (default: as detected)")
    table = "measure for 20 minutes, and print a Markdown table with the predictions of plan"
    command.add_argument("--table", action="store_true", help=table)
    command.add_argument(
        "-o", "--output", type=Path, metavar="FILE.json", help="result file (default: monarch-titan-check-DATE.json)"
    )
    command = add(commands, convert)
    command.add_argument("old", type=Path, metavar="OLD.toml", help="a file with [model], [job] or other old sections")
    output = {"type": Path, "metavar": "NEW.toml", "help": "file to create (default: stdout)"}
    command.add_argument("-o", "--output", **output)
    add_recipe_commands(commands)
    command = add(commands, demo)
    command.add_argument("--gpu", action="store_true", help="train on GPUs, which the ranks share if there are too few")
    command.add_argument("--damage", action="store_true", help="give one replica wrong weights instead of killing it")
    overrides(command, "option overrides, such as training.steps=100")
    command = add(commands, chaos)
    completed(command.add_argument("config", nargs="?", metavar="CONFIG", help=CONFIG), configs)
    model_options(command)
    mtbf = "mean time between failures of the whole run (default: 60)"
    command.add_argument("--mtbf", type=positive, default=60.0, metavar="SECONDS", help=mtbf)
    command.add_argument(
        "--minutes", type=positive, default=30.0, metavar="MINUTES", help="training time (default: 30)"
    )
    overrides(command, OVERRIDES)
    add_run_commands(commands)
    command = add(commands, completion)
    command.add_argument("shell", choices=["bash", "zsh", "fish"], help="your shell")
    return parser
