"""A history: a run's options, the durations on its cluster, and its faults. Its ``repr`` is the code of a test. ::

FaultHistory(options={"training.steps": 44}, faults=[Fault("kill", 22, of=1), Fault("stop", 23)])
"""

import dataclasses
from dataclasses import KW_ONLY, dataclass, field

OPTIONS = {"monarch.num_replicas": 3, "training.steps": 60, "checkpoint.enable": True, "checkpoint.interval": 40}
"""The options of a history that it does not set itself. All others have the package's defaults."""

ALL = "all"


def freezing(step):
    """Return the options of a run that freezes a parameter after a step."""
    callback = {"monarch.callbacks": ["tests.simulators.histories.tally.Freeze"]}
    return callback | {"torchtitan.config": "freezing_job", "monarch.callback_options.Freeze.step": step}


class _Brief:
    """Shows only the fields that differ from their defaults."""

    def __repr__(self):
        words = []
        for each in dataclasses.fields(self):
            value = getattr(self, each.name)
            default = each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
            if default is dataclasses.MISSING:
                words.append(repr(value))
            elif value != default:
                words.append(f"{each.name}={value!r}")
        return f"{type(self).__name__}({', '.join(words)})"


@dataclass(frozen=True, repr=False)
class Fault(_Brief):
    """A fault or a user's action. Once the run has reached ``step``, it waits for its moment."""

    kind: str
    """The name of a method of ``faults.Strikes``."""
    step: int
    at: str = "forward"
    """The moment: the class name of an event or report, or one of ``faults.MOMENTS``."""
    _: KW_ONLY
    of: int | None = None
    """The replica whose moment it waits for. By default any."""
    skip: int = 0
    """Such moments that it lets pass."""
    after: float = 0.0
    """Seconds from the moment to the fault."""
    hits: tuple[int, ...] | str = ()
    """Its victims, or ``ALL``. By default the replica of the moment."""
    seconds: float = 0.0
    """How long it lasts, or how long new hosts take to come."""
    replicas: int = 0
    """The number to scale to, or to resume with after a stop."""


@dataclass(frozen=True, repr=False)
class Plant(_Brief):
    """A cause that strikes again and again, see ``planted``."""

    kind: str
    """``batch``, ``step``, ``host``, or an outage of ``storage`` or of the ``network``."""
    step: int
    """The step that fails, the one that has the batch, or the one at which the host breaks or the outage begins."""
    shows: str = "exception"
    """Or ``crash``, or ``hang``."""
    _: KW_ONLY
    at: tuple[str, ...] = ("forward",)
    """The moments at which it strikes."""
    of: int = 0
    """The shard of the batch, or the replica on the host."""
    seconds: float = 0.0
    """How long an outage lasts, or a step or a batch keeps failing. With 0, these two fail until a verdict."""
    chance: float = 1.0
    """That a host fails at such a moment."""
    is_typed: bool = False
    """Whether an exception has a cause whose type says what it is. Its text never does."""


@dataclass(frozen=True, kw_only=True, repr=False)
class Timing(_Brief):
    """Durations in seconds."""

    step: float = 2.0
    start: float = 10.0
    """From the launch of a replica to its first step."""
    exchange: float = 1.0
    transfer: float = 1.0
    """Sending a state to a peer."""
    copy: float = 1.0
    """The CPU time of a copy in host memory, from which the interval of copies follows."""
    disk: float = 0.2
    """Each ``fsync``."""
    notice: float = 0.1
    """From the death of a process until the controller knows."""
    report: float = 0.0005
    """From a trainer to the controller. The reports that are under way when a process dies are lost."""


@dataclass(frozen=True, kw_only=True, repr=False)
class FaultHistory(_Brief):
    options: dict = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    plant: Plant | None = None
    timing: Timing = field(default_factory=Timing)
    age: float = 0.0
    """Seconds for which the run counts as having trained before its first step."""
    is_local: bool = False
    """Whether all replicas share the controller's host."""
    is_full: bool = False
    """Whether the replicas train as on GPUs without room for the outer state or for buckets."""
    seed: int = 0
    """Decides the order of threads, and small differences in the durations."""

    @property
    def all_options(self):
        return OPTIONS | ({"fault_tolerance.outer_state": "host"} if self.is_full else {}) | self.options

    def option(self, name, default=None):
        return self.all_options.get(name, default)
