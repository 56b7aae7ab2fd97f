"""The command ``monarch-titan``: one function a verb.

Exit codes: 0 the run finished, 1 it failed, 2 what was asked for cannot be run, 128 and the signal's number when one
ended it (130 for Ctrl-C).
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import titan, upstream, versions
from monarch_titan.arguments import (
    PROGRAM,
    Parser,
    Version,
    add,
    choices,
    completed,
    configs,
    fail,
    guarded,
    leave_ascii,
    overrides,
    positive,
    recipe_names,
    write_new,
)
from monarch_titan.errors import ConfigError
from monarch_titan.released import RENAMED_COMMANDS
from monarch_titan.run_commands import attach, dashboard, export, export_options, join, logs, report, scale, stop

if TYPE_CHECKING:
    from rich.console import Console

    from monarch_titan.control.events import Event
    from monarch_titan.monitor.summary import RunSummary
    from monarch_titan.training.trainer import MonarchTrainer

CONFIG = "a TOML file, such as configs/local.toml, or the name of a recipe"
OVERRIDES = (
    "laid over it: training.steps=100 compile.components=[model,loss] lr_scheduler.decay_ratio=null; "
    "for a recipe also group=option"
)

# A soak ends by its time: more steps than it will ever take.
CHAOS_STEPS = 10_000_000


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code; a user's mistake and a failed run are one line on stderr."""
    if arguments is None:
        leave_ascii()
        arguments = sys.argv[1:]
    if arguments and arguments[0] in RENAMED_COMMANDS:
        arguments = [RENAMED_COMMANDS[arguments[0]], *arguments[1:]]
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:
        import argcomplete

        argcomplete.autocomplete(parser)
    options, rest = parser.parse_known_args(arguments)
    if rest:
        # argparse wants all of a verb's positional arguments in one place.
        if not hasattr(options, "overrides") or any(text.startswith("-") for text in rest):
            parser.error(f"unrecognized arguments: {' '.join(rest)}")
        options.overrides += rest
    if hasattr(options, "config") and (untried := versions.untried()):
        print(f"{PROGRAM}: {versions.repair(untried)}", file=sys.stderr)
    sys.path.insert(0, os.getcwd())  # as python -m does: a user's own configuration functions are found
    # Until a run has its log files, its libraries' remarks have nowhere to go but the screen.
    logging.getLogger().addHandler(logging.NullHandler())
    logging.getLogger("torch.utils._pytree").setLevel(logging.ERROR)  # torchao on torch 2.13 is warned about at import
    return guarded(options.verb, options)


def run_and_report(config: MonarchTrainer.Config) -> int:
    """Train with a view on the terminal, print what happened and return the exit code of ``monarch-titan train``."""
    return guarded(_run_and_report, config)


# The verbs: the first line of each is its help ---------------------------------------------------------------------


def train(options: argparse.Namespace) -> int:
    """Train what a TOML file or a recipe describes; under torchrun, one replica of it, plainly."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return _train_as_rank(options)
    with _described(options, notes=options.dry_run) as config:
        if options.dry_run:
            from monarch_titan.run import planned

            print("\n\n".join(planned(config)) or "Everything would run on this machine.")
            return 0
        if config.monarch.faults.any:
            print(f"{PROGRAM}: [monarch.faults] kills processes of this run on purpose", file=sys.stderr)
        return _run_and_report(config)


def manifests(options: argparse.Namespace) -> int:
    """Print what runs a file or a recipe in Kubernetes, for kubectl apply -f -."""
    from monarch_titan.run import kubernetes_manifests

    with _described(options) as config:
        print(kubernetes_manifests(config), end="")
    return 0


def validate(options: argparse.Namespace) -> int:
    """Check a TOML file or a recipe key by key and at full scale, without its hardware."""
    from rich.console import Console

    from monarch_titan.config.loader import find
    from monarch_titan.validate import examine, print_examination

    given = find(options.config, options.overrides)
    found = examine(given)
    print_examination(found, given.source, Console(highlight=False))
    for error in found.errors:
        fail(error, 2)
    if found.lacks:
        print(f"It cannot be trained here: {found.lacks}")
    return 2 if found.errors else 0


def plan(options: argparse.Namespace) -> int:
    """Say how fast a file or a recipe would train on GPUs that are not there, and what failures would cost."""
    from rich.console import Console

    from monarch_titan.estimate.plan import Assumed, divided, plan, render

    network = None if options.network is None else options.network * 1e9 / 8
    assumed = Assumed(days=options.days, recovery=options.recovery, network=network, speed=options.speed)
    with _described(options) as config:
        found = plan(config, gpu=options.gpu, hosts=options.hosts, assumed=assumed)
    others = [] if assumed.speed else divided(config, found)  # whose speed was not measured
    Console(highlight=False, soft_wrap=True).print(render(found, others))
    return 0


def check(options: argparse.Namespace) -> int:
    """Look at this machine's accelerators and their links, and train on them for some minutes."""
    from monarch_titan.gpu_check.check import check

    return check(options.accelerators, options.output)


def convert(options: argparse.Namespace) -> int:
    """Write a TOML file of TorchTitan 0.1 to 0.2 in TorchTitan 0.3's names."""
    from monarch_titan.config.convert import convert

    write_new(options.output, convert(options.old))
    return 0


def recipes(options: argparse.Namespace) -> int:
    """List the published recipes and those on MONARCH_TITAN_RECIPES."""
    from monarch_titan.config.recipes import available

    found = available()
    width = max(len(recipe.name) for recipe in found)
    for recipe in found:
        print(f"{recipe.name:<{width}}  {recipe.summary}")
    return 0


def recipes_show(options: argparse.Namespace) -> int:
    """Print a recipe as the TOML file that it is composed to."""
    print(_composed(options), end="")
    return 0


def recipes_copy(options: argparse.Namespace) -> int:
    """Write a recipe as a TOML file of your own."""
    write_new(options.file, _composed(options))
    return 0


def demo(options: argparse.Namespace) -> int:
    """Train three small replicas on this machine, kill a process of one and watch it heal."""
    if not options.gpu:
        upstream.hide_accelerators()
    from monarch_titan.config.loader import load

    config = load(Path(__file__).with_name("configs") / "local.toml", *options.overrides)
    replica = min(1, config.monarch.num_replicas - 1)
    rank = min(1, config.monarch.ranks_per_replica - 1)
    step = titan.facts(config).steps // 2
    config.monarch.faults.schedule = [f"SIGKILL replica {replica} rank {rank} at step {step}"]
    return _run_and_report(config)


def chaos(options: argparse.Namespace) -> int:
    """Train with failures at random for some minutes, and judge what became of the training."""
    from monarch_titan.control.checkpoints import saved_step
    from monarch_titan.control.events import Step
    from monarch_titan.monitor.chaos_verdict import Soak, print_verdict

    soak, over, judged = Soak(), threading.Event(), True

    def end() -> None:
        over.set()
        os.kill(os.getpid(), signal.SIGINT)

    timer = threading.Timer(60 * options.minutes, end)

    def watch(event: Event) -> None:
        nonlocal judged
        judged = False  # unless it is by the next line
        soak(event)
        judged = True
        if isinstance(event, Step) and timer.ident is None:
            timer.start()

    with _described(options, notes=False) as config:
        facts = titan.facts(config)
        if facts.checkpoints and (step := saved_step(Path(config.dump_folder))):
            value = f"{config.dump_folder!r} with one of step {step}"
            raise ConfigError(f"dump_folder must have no checkpoints, from which chaos would go on, got {value}.")
        if not config.monarch.faults.seed:
            config.monarch.faults.seed = random.randrange(1, 10**6)
            print(
                f"{PROGRAM}: the same failures again: monarch.faults.seed={config.monarch.faults.seed}", file=sys.stderr
            )
        facts.steps, facts.schedule_steps = CHAOS_STEPS, None
        config.monarch.compare_replicas = "outer_step"
        config.monarch.faults.mtbf_seconds = options.mtbf
        try:
            _run_in_view(config, lambda console, _: print_verdict(console, soak.verdict()), watch)
        except KeyboardInterrupt:
            if not over.is_set():
                raise
        finally:
            timer.cancel()
    return 0 if judged and soak.verdict().sound else 1


def completion(options: argparse.Namespace) -> int:
    """Print what makes a shell complete this command, as in: eval "$(monarch-titan completion bash)"."""
    import argcomplete

    print(argcomplete.shellcode([PROGRAM], shell=options.shell))
    return 0


def _train_as_rank(options: argparse.Namespace) -> int:
    """Train as one of torchrun's ranks."""
    titan.install_cpu_device()  # before TorchTitan is imported
    titan.start_logging()
    with _described(options, notes=os.environ.get("RANK") == "0") as config:
        trainer = config.build()
        try:
            trainer.train()
        finally:
            trainer.close()
    return 0


# What they share ---------------------------------------------------------------------------------------------------


def _composed(options: argparse.Namespace) -> str:
    from monarch_titan.config import recipes

    choices, rest = recipes.split(options.choices)
    if rest:
        raise ConfigError(f"{rest[0]!r} must be group=option; other options are for train and for the copied file.")
    return recipes.show(options.name, choices)


@contextlib.contextmanager
def _described(options: argparse.Namespace, *, notes: bool = True) -> Generator[MonarchTrainer.Config]:
    """The configuration of a file or a recipe. It says what is not applied, and where in it a later mistake is.

    Args:
        notes: whether to print the notes on it. A run shows them itself, once it has started.
    """
    from monarch_titan.config.loader import find, load_given
    from monarch_titan.options.given import ASKS_NOTHING, located

    given = find(options.config, options.overrides)
    loaded = load_given(given)
    for row in loaded.rows:
        if row.status == "not applied" and row.reason != ASKS_NOTHING:
            print(f"{PROGRAM}: {row.where}: {row.old} is not applied: {row.reason}", file=sys.stderr)
    for note in loaded.notes if notes else ():
        print(f"{PROGRAM}: {note}", file=sys.stderr)
    with located(loaded.rows, given.source):
        yield loaded.config


def _run_and_report(config: MonarchTrainer.Config) -> int:
    from monarch_titan.monitor.report import print_report

    _run_in_view(config, lambda console, summary: print_report(console, summary, config.dump_folder))
    return 0


def _run_in_view(
    config: MonarchTrainer.Config,
    print_end: Callable[[Console, RunSummary], None],
    *observers: Callable[[Event], None],
) -> None:
    """Train with a view on the terminal; once that has begun, ``print_end`` follows however it ends."""
    from rich.console import Console

    from monarch_titan import run
    from monarch_titan.monitor.terminal import shown, terminal

    # The run sends this process's own output to a file; the view keeps a way to the terminal.
    with terminal() as output, shown(Console(file=output), print_end) as view:
        run.train(config, observers=[view, *observers])


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog=PROGRAM,
        description="Fault-tolerant training: TorchTitan replicas run by PyTorch Monarch.",
        epilog=f"{PROGRAM} VERB --help says more. Exit codes: 0 finished, 1 the run failed, 2 cannot be run as asked, "
        "128 + the signal's number when stopped.",
    )
    parser.add_argument("--version", action=Version, nargs=0, help="show the version and exit")
    verbs = parser.add_subparsers(required=True, metavar="VERB")
    for function in (train, validate, plan, manifests):
        verb = add(verbs, function)
        completed(verb.add_argument("config", metavar="CONFIG", help=CONFIG), configs)
        overrides(verb, OVERRIDES)
        if function is train:
            verb.add_argument("--dry-run", action="store_true", help="print what would be submitted, and end")
        if function is plan:
            verb.add_argument("--gpu", metavar="NAME", help="such as MI325X; default: monarch.target_gpu")
            verb.add_argument("--hosts", type=int, metavar="N", help="in all; default: those of the file's replicas")
            network = "from a GPU to other replicas; default: a network card for each"
            verb.add_argument("--network", type=positive, metavar="GBIT/S", help=network)
            days = "between two failures of one host (default 150)"
            verb.add_argument("--host-mtbf-days", dest="days", type=positive, default=150.0, metavar="DAYS", help=days)
            # The flag's old name, and the abbreviations of --hosts that its new name would make ambiguous.
            verb.add_argument("--days", type=positive, help=argparse.SUPPRESS)
            verb.add_argument("--host", "--hos", "--ho", dest="hosts", type=int, help=argparse.SUPPRESS)
            speed = "a second of a GPU in one replica alone, where you have measured it"
            verb.add_argument("--speed", type=positive, metavar="TOKENS", help=speed)
            recovery = "until a replica that failed trains again (default 120)"
            verb.add_argument("--recovery", type=positive, default=120.0, metavar="SECONDS", help=recovery)
    verb = add(verbs, check)
    verb.add_argument("--accelerators", type=int, metavar="N", help="how many there are to be; default: those found")
    verb.add_argument("-o", "--output", type=Path, metavar="FILE.json", help="default: monarch-titan-check-DATE.json")
    verb = add(verbs, convert)
    verb.add_argument("old", type=Path, metavar="OLD.toml", help="a file with [model], [job] or other old sections")
    output = {"type": Path, "metavar": "NEW.toml", "help": "a file that does not exist yet; default: the terminal"}
    verb.add_argument("-o", "--output", **output)
    verb = add(verbs, recipes)
    more = verb.add_subparsers(metavar="show | copy")
    for function, help_ in ((recipes_show, "to print"), (recipes_copy, "to start a file of your own from")):
        verb = add(more, function, function.__name__.removeprefix("recipes_"))
        completed(verb.add_argument("name", metavar="NAME", help=f"the recipe {help_}"), recipe_names)
        if function is recipes_copy:
            verb.add_argument("file", type=Path, metavar="FILE", help="a TOML file that does not exist yet")
        choice = "which option of a group to take, as cluster=slurm"
        completed(verb.add_argument("choices", nargs="*", default=[], metavar="GROUP=OPTION", help=choice), choices)
    verb = add(verbs, demo)
    verb.add_argument("--gpu", action="store_true", help="on GPUs, of which it takes six; else on the CPU")
    overrides(verb, "as for train")
    verb = add(verbs, chaos)
    completed(verb.add_argument("config", metavar="CONFIG", help=CONFIG), configs)
    mtbf = "mean time between failures of the whole run, in seconds (default 60)"
    verb.add_argument("--mtbf", type=positive, default=60.0, metavar="SECONDS", help=mtbf)
    verb.add_argument("--minutes", type=positive, default=30.0, metavar="MINUTES", help="of training (default 30)")
    overrides(verb, OVERRIDES)
    for function in (scale, stop, attach, dashboard, logs, report, export, join):
        verb = add(verbs, function)
        verb.add_argument("run_dir", type=Path, metavar="RUN_DIR", help="the dump_folder of a run")
        if function is scale:
            verb.add_argument("replicas", type=int, metavar="N", help="how many there are to be, at most max_replicas")
        if function is dashboard:
            verb.add_argument("--host", default="127.0.0.1", help="address to listen at (default 127.0.0.1: only here)")
            verb.add_argument("--port", type=int, metavar="N", help="default: 8650, or any that is free")
        if function is report:
            verb.add_argument("-o", "--output", type=Path, metavar="FILE.html", help="write it as a page, with curves")
        if function is export:
            export_options(verb)
        if function is logs:
            verb.add_argument("--replica", type=int, metavar="N", help="only this one's")
            verb.add_argument("--rank", type=int, metavar="N", help="only this one's in each replica")
            verb.add_argument("-f", "--follow", action="store_true", help="go on as long as the run does")
    verb = add(verbs, completion)
    verb.add_argument("shell", choices=["bash", "zsh", "fish"], help="your shell")
    return parser
