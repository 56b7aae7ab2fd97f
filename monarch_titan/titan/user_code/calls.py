"""The controller's imports of a user's module and calls of its function, recorded so that the ranks can repeat them."""

from __future__ import annotations

import collections
import contextlib
import functools
import importlib
import os
import sys
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType
from typing import Any, ClassVar, NamedTuple, TypeVar

from monarch_titan import upstream
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import OWN_PACKAGE, is_stock, is_stock_module, package_of
from monarch_titan.options.sections import SECTIONS
from monarch_titan.runtime import entry_point
from monarch_titan.titan import compat
from monarch_titan.titan.user_code import live_folder, tree
from monarch_titan.titan.user_code.patches import LIBRARIES, is_installed, users_attributes

T = TypeVar("T")

SIZES = ("WORLD_SIZE", "ROLE_WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE")
RANKS = ("RANK", "ROLE_RANK", "LOCAL_RANK", "GROUP_RANK")

ELASTIC = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_RESTART_COUNT": "0", "TORCHELASTIC_MAX_RESTARTS": "0"}
"""The variables of torchrun that Monarch does not set, with torchrun's defaults."""

STAND_INS = {
    **dict.fromkeys(SIZES, "1"),
    **dict.fromkeys(RANKS, "0"),
    **ELASTIC,
    "ROLE_NAME": "default",
    "MASTER_ADDR": upstream.LOOPBACK,
    "MASTER_PORT": "",  # or init_process_group would wait for ranks that do not exist
}
"""Placeholder values of torchrun's variables, for running a user's code in the controller.

They are set only after the code has failed without them, because other code may take RANK to mean that it has a GPU.
"""

KEPT_CALLS = 32


@dataclass(frozen=True, kw_only=True, slots=True)
class FunctionCall:
    """A call of a configuration function that any process can make."""

    module: str
    function: str
    arguments: dict[str, Any] = field(default_factory=dict)
    context: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext

    def __call__(self) -> Any:
        function = getattr(importlib.import_module(self.module), self.function)
        with self.context():
            return function(**self.arguments)

    def equals(self, other: FunctionCall) -> bool:
        return repr(self) == repr(other)  # partial functions compare by identity


class ResultReference(NamedTuple):
    """The place of an object in a function's result."""

    path: tree.Keys
    role: str
    """A key of ``objects_of``."""
    fingerprint: str


@dataclass(frozen=True, kw_only=True, slots=True)
class CallResult:
    """The outcome of a call, before any option was applied to it."""

    call: FunctionCall
    config: Any
    sizes: dict[str, str]
    variables: ReadVariables
    fingerprints: dict[tree.Keys, str]
    objects: list[tuple[ResultReference, Any]]


def objects_of(node: Any) -> dict[str, Any]:
    """Return the objects of a configuration's node that each rank should create itself, by their role.

    A duplicate that is unpickled from the controller would not share its state with the user's code in the rank.
    """
    kind = type(node)
    if isinstance(node, tree.PLAIN):
        return {}
    if isinstance(node, FunctionType):
        return {"value": node} if tree.is_local(node) and not is_stock(node) else {}
    if isinstance(node, type):
        return {"value": node} if tree.is_local(node) else {}
    if tree.children(node) is None:
        return {"value": node}
    if not tree.is_local(kind):
        return {}
    if tree.is_local(owner := compat.owner(kind)):
        return {"class": kind, "owner": owner}
    return {"class": kind}


@dataclass(frozen=True, slots=True)
class ReadVariables:
    """The environment variables that a user's code has looked up."""

    values: dict[str, str | None] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)
    """What it has got for those of ``RANKS`` and ``SIZES``, which is its own default if one is unset."""

    def copy(self) -> ReadVariables:
        return ReadVariables(dict(self.values), dict(self.answers))


@contextlib.contextmanager
def reading_variables(module: str, read: ReadVariables, defaults: dict[str, str | None]) -> Generator[None]:
    """Collect in ``read`` the variables that a module's project looks up. Only that project sees ``defaults``."""

    def look_up(name: str, value: str | None, reader: str, own_default: object) -> str | None:
        is_project = package_of(reader) == package_of(module) or not is_installed(reader)
        if (is_project or name in STAND_INS) and not is_stock_module(reader):
            value = defaults.get(name) if value is None else value
            read.values[name] = value
            if name in RANKS or name in SIZES:
                read.answers[name] = str(own_default if value is None else value)
        return value

    with upstream.variables_read_through(look_up):
        yield


class UserModule:
    """The record of one module with configuration functions in this process."""

    entry_point: ClassVar[FunctionCall | None] = None
    """The call that TorchTitan's entry point has made. Its result may name another function in ``[torchtitan]``."""

    run_folder: ClassVar[Path | None] = None
    """The folder that this process has locked for a run."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.imported = ""
        """The full name of the imported module, if it is a user's."""
        self.sizes: dict[str, str] = {}
        self.variables = ReadVariables()
        self.assigned: dict[tuple[str, str], Any] = {}
        """Module and attribute -> the value that an import or a call has given it. Each rank gets its own that way."""
        self._results: collections.deque[CallResult] = collections.deque(maxlen=KEPT_CALLS)

    def expect_replica(self, hosts: int | None, procs_per_host: int | None) -> None:
        """Set the sizes that later imports and calls see. If both are unknown, the code keeps its own defaults."""
        self.sizes = {}
        if (hosts or procs_per_host) and not entry_point.is_rank():
            ranks = (hosts or 1) * (procs_per_host or 1)
            self.sizes = dict(zip(SIZES, map(str, (ranks, ranks, procs_per_host or 1, hosts or 1)), strict=True))

    def run(self, code: Callable[[], T]) -> T:
        """Import or call with a replica's sizes in the environment."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(upstream.variables_set(self.sizes))
            stack.enter_context(reading_variables(self.name, self.variables, {}))
            if self.run_folder is not None:
                stack.enter_context(live_folder.kept(self.run_folder))
            if not (entry_point.ends_with_its_run or package_of(self.name) in (*LIBRARIES, OWN_PACKAGE)):
                stack.callback(self._note_changes, users_attributes())
            missing = {name: value for name, value in STAND_INS.items() if name not in os.environ}
            try:
                return code()
            except (Exception, SystemExit):
                if not missing.keys() & self.variables.values.keys():
                    raise
            with upstream.variables_set(missing):
                return code()

    def _note_changes(self, before: dict[tuple[str, str], Any]) -> None:
        self.assigned |= {key: value for key, value in users_attributes().items() if before.get(key, ...) is not value}

    def call(self, call: FunctionCall) -> Any:
        """Make and record a call. A function that works only once, as with a registration, keeps its first result."""
        try:
            config = self.run(call)
        except Exception:
            for earlier in self.results(call.function):
                if earlier.call.equals(call) and earlier.variables.values.items() <= self.variables.values.items():
                    return earlier.config
            raise
        self.record(call, config, {path: tree.fingerprint(node) for path, node in tree.walk(config)})
        return config

    def record(self, call: FunctionCall, config: Any, fingerprints: dict[tree.Keys, str]) -> None:
        objects = [
            (ResultReference(path, role, tree.fingerprint(each)), each)
            for path, node in tree.walk(config)
            for role, each in objects_of(node).items()
        ]
        self._results.appendleft(
            CallResult(
                call=call,
                config=config,
                sizes=self.sizes,
                variables=self.variables.copy(),
                fingerprints=fingerprints,
                objects=objects,
            )
        )

    def results(self, function: str) -> list[CallResult]:
        """Return the results of a function, the newest first."""
        return [each for each in self._results if each.call.function == function]


_module = functools.cache(UserModule)


def user_module(name: str) -> UserModule:
    """Return the record of the module that ``torchtitan.module`` names."""
    return _module(name.removesuffix(".config_registry"))


def can_be_repeated(module: str) -> bool:
    """Return whether an imported module is a user's, and not the running program."""
    return not is_stock_module(module) and module != "__main__"


@contextlib.contextmanager
def keeping_run_folder(folder: Path) -> Generator[None]:
    """Keep the calls of this process from clearing a folder, during a block."""
    UserModule.run_folder = folder
    try:
        yield
    finally:
        UserModule.run_folder = None


@contextlib.contextmanager
def from_entry_point(config: Any, module: str, function: str) -> Generator[None]:
    """Record the call with which TorchTitan's entry point made ``config``, so that a run in the block can repeat it."""
    for name in (f"{module}.config_registry", module):
        if can_be_repeated(name) and hasattr(sys.modules.get(name), function):
            call = FunctionCall(module=name, function=function)
            user_module(name).record(call, config, {})
            user_module(name).call(call)  # for the values without TorchTitan's flags
            UserModule.entry_point = call
            break
    try:
        yield
    finally:
        UserModule.entry_point = None


def results_for(config: Any) -> list[CallResult]:
    """Return the recorded results of a configuration's function."""
    if (call := UserModule.entry_point) is not None:
        return user_module(call.module).results(call.function)
    return user_module(config.torchtitan.module).results(config.torchtitan.config)


def origin_of(config: Any) -> CallResult | None:
    """Return the result that a configuration was made from: the most similar one."""
    if not (results := results_for(config)):
        return None
    nodes = {(path, tree.fingerprint(node)) for path, node in tree.walk(config)}
    return max(results, key=lambda result: len(nodes & result.fingerprints.items()))


def drawn_paths(config: Any) -> set[tree.Keys]:
    """Return the paths at which equal calls of a configuration's function have given different values."""
    if (origin := origin_of(config)) is None:
        return set()
    repeats = (each for each in results_for(config) if each.call.equals(origin.call) and each.sizes == origin.sizes)
    known = origin.fingerprints
    return {path for each in repeats for path, found in each.fingerprints.items() if known.get(path, found) != found}


def fit_to_replica(config: Any) -> None:
    """Call the configuration function again with a replica's true sizes, and update the derived values in place.

    The sizes are variables such as ``WORLD_SIZE``. They are unknown at the first call if the function or a program sets
    them, or if they follow from the parallelism. Raises ConfigError.
    """
    if not any(result.variables.values.keys() & SIZES for result in results_for(config)):
        return
    origin = origin_of(config)
    assert origin is not None
    module = user_module(origin.call.module)
    module.expect_replica(config.monarch.hosts_per_replica, config.monarch.procs_per_host)
    if module.sizes == origin.sizes:
        return
    try:
        fitted = module.call(origin.call)
    except Exception as error:
        rule = f"work with WORLD_SIZE={config.monarch.ranks_per_replica}, the ranks of a replica"
        raise ConfigError.must("torchtitan.config", rule, origin.call.function, cause=one_line(error)) from error
    for path, value in tree.differences(fitted, tree.unchanged(config, origin.fingerprints)).items():
        if not belongs_to_run(path):
            tree.put(config, path, value)


def belongs_to_run(path: tree.Keys) -> bool:
    """Return whether the controller acts on an option, so that no later call of the function may change it."""
    return path[0] in (*SECTIONS, "dump_folder", "checkpoint", "checkpointer")
