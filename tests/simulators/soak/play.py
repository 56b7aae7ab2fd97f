"""Plays a schedule: runs the controller until all steps are trained, and strikes with the faults in turn."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
from collections import Counter, deque
from dataclasses import dataclass, field

from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.control.events import (
    CheckpointSaved,
    OuterStep,
    Quorum,
    ReplicaFailed,
    ReplicasDiffer,
    Scaled,
    SourceUsed,
    to_json,
)
from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.errors import RunFailed
from monarch_titan.plugin.run import build_controller
from monarch_titan.resume.data import list_data
from monarch_titan.resume.one_time_options import apply_once
from monarch_titan.resume.previous import saved_run
from monarch_titan.resume.run_checkpoints import RunCheckpoints
from monarch_titan.titan import installed
from tests.simulators.soak import audit
from tests.simulators.soak.cluster import Cluster
from tests.simulators.soak.judge import Judge
from tests.simulators.soak.schedule import RETURNING, Fault, Kind, Moment
from tests.support.checkpoints import resume_point

TINY = __file__.replace("play.py", "tiny.toml")

SILENCE_SECONDS = 90.0
"""Time without a committed outer step or a failure after which a run counts as stuck."""

PAUSE_SECONDS = 15.0
"""Longest pause of the peers of a victim."""

LAG_SECONDS = 0.8
"""Added to the first step of a victim that lags: longer than a window."""

RUNS = 20
"""Starts of the controller, after stops and failures, by which a schedule must have ended."""


@dataclass
class Story:
    """What became of a schedule."""

    folder: object
    config: object = None
    events: list = field(default_factory=list)
    ends: list = field(default_factory=list)
    """How each start of the controller ended: ``succeeded``, ``stopped``, ``stuck``, or the reason of its failure."""
    struck: Counter = field(default_factory=Counter)
    """(kind, moment) -> faults."""
    spoiled: set = field(default_factory=set)
    """Names of the processes whose state the schedule has changed."""
    judge: Judge = field(default_factory=Judge)

    @property
    def failures(self):
        return sum(isinstance(event, ReplicaFailed) for event in self.events)


class Player:
    def __init__(self, schedule, folder, client):
        self._schedule, self._client, self.story = schedule, client, Story(folder)
        self._faults, self._skipped, self._commits = deque(schedule.faults), 0, set()
        self._awaited, self._spoiled = {}, None
        """Replica -> the attempt whose successor the peers wait for; the process that must fail before a next fault."""
        self._lagging = set()
        """Replicas whose next attempt lags."""
        self._changed = {}
        """Options of the next starts."""
        self._overtaken = None
        """The victim of ``Kind.OVERTAKE``, until its next start."""
        self.story.judge.oracle.is_damaged = schedule.damage > 0
        self._slow = itertools.cycle(schedule.slow)
        self._data = folder / "text.jsonl"
        dice = random.Random(0)
        texts = ("".join(dice.choices("abcdefghijklmnop", k=dice.randint(20, 100))) for _ in range(schedule.documents))
        self._data.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts), encoding="utf-8")

    async def play(self):
        """Start the run again after each stop or failure, as its user would."""
        while len(self.story.ends) < RUNS and not {"succeeded", "stuck"} & set(self.story.ends):
            self.story.ends.append(await self._run())
        return self.story

    async def _run(self):
        folder = self.story.folder
        options = self._schedule.options | {"dump_folder": str(folder), "dataloader.dataset_path": str(self._data)}
        options |= self._changed | {"monarch.callbacks": [f"{audit.__name__}.Audit"]}
        options["monarch.callback_options.Audit.damage"] = self._schedule.damage
        config = self.story.config = load(TINY, *(f"{name}={json.dumps(value)}" for name, value in options.items()))
        resolved = to_toml(config)
        installed.cpu().adapt_to_device(config)
        saved = saved_run(config)
        saved.open()
        first = saved.begin(resume_point(config, saved), range(config.monarch.num_replicas), keep=0)
        apply_once(config, first)  # the trainers count on from the checkpoint's record
        list_data(config, first).store(folder, first.readers)
        (folder / "config.toml").write_text(resolved, encoding="utf-8")
        self._stopped, self._awaited, self._spoiled = False, {}, None
        judge = self.story.judge
        judge.note_start(config, first)
        async with Cluster(config, folder, self._client, self._at, self._slow, judge).running() as self._cluster:
            checkpoints = RunCheckpoints(config, saved, first, self._log)
            self._controller = build_controller(self._cluster, config, checkpoints, self._log)
            self._controller._replacement._starts_spare = not config.monarch.spares  # as on a cluster
            self._cluster.receive = self._controller.receive
            try:
                async with asyncio.timeout(SILENCE_SECONDS) as self._deadline:
                    await self._controller.run()
            except RunFailed as failure:
                return str(failure)
            except TimeoutError:
                return "stuck"
        judge.note_end(config, saved.folder)
        return "stopped" if self._stopped else "succeeded"

    def _log(self, event):
        self.story.events.append(event)
        with (self.story.folder / "events.jsonl").open("a", encoding="utf-8") as file:
            print(to_json(event), file=file)
        match event:
            case Scaled():
                self.story.judge.oracle.note_scale(event.to_replicas)
            case CheckpointSaved():
                self.story.judge.oracle.note_saved(event)
            case Quorum(healing=True) | SourceUsed():
                self.story.judge.oracle.note_healing(event.replica)
        committed = isinstance(event, OuterStep) and event.committed
        if committed or isinstance(event, ReplicaFailed | ReplicasDiffer):
            with contextlib.suppress(RuntimeError):  # the run has ended
                self._deadline.reschedule(asyncio.get_running_loop().time() + SILENCE_SECONDS)
        if committed and event.steps_cut:  # as if the controller had measured it
            self._controller._records[event.replica].note_slow_window(event.weight)
        if committed and self._faults:
            self._commits.add(event.step // self.story.config.fault_tolerance.sync_steps)
            if len(self._commits) > 1:
                self._next_fault()  # its moment has not come

    def _next_fault(self):
        self._skipped, self._commits = 0, set()
        return self._faults.popleft()

    async def _at(self, replica, rank, moment, kinds):
        """Strike if the next fault is due, and return the fault that the rank has to bring about itself, if any."""
        if moment is Moment.START and self._awaited.get(replica.launch.replica) is not replica:
            self._awaited.pop(replica.launch.replica, None)
        if moment is Moment.START and self._overtaken == replica.launch.replica:
            self._overtaken = None
            await self._overtake(replica)
        if moment is Moment.QUORUM and replica.trains:
            await self._pause()
        if moment is Moment.STEP:
            await self._pause()
            if not replica.trains and replica.launch.replica in self._lagging:
                await asyncio.sleep(LAG_SECONDS)
                self._lagging.discard(replica.launch.replica)
            replica.trains = True
            if not self._recovering():
                while self._faults and self._faults[0].moment in RETURNING:
                    self._next_fault()
        if not (self._faults and replica.alive and not replica.killed and (fault := self._faults[0]).moment is moment):
            return None
        if self._spoiled is not None and self._spoiled.alive:
            return None
        self._skipped += 1
        spoils = fault.kind in (Kind.DIVERGE, Kind.CORRUPT)
        if self._skipped <= fault.skip or (spoils and (fault.kind not in kinds or len(self._running()) < 2)):
            return None
        self._next_fault()
        self.story.struck[fault.kind, moment] += 1
        if spoils:
            self._spoiled = replica
            self.story.spoiled.add(replica.token)
            return fault.kind
        if fault.kind in kinds:
            return fault.kind
        self._strike(fault, replica, rank)
        if replica.killed:
            await replica.stopped.wait()
            raise EOFError  # an answer could reach the process before its SIGKILL does
        return None

    async def _pause(self):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_SECONDS):
                while self._awaited:
                    await asyncio.sleep(0.02)
        self._awaited = {}

    async def _overtake(self, late):
        """Hold a starting replica until its peers have saved a checkpoint without it, and then take their hosts."""
        events, known = self.story.events, len(self.story.events)

        def has_saved(peer):
            return any(isinstance(e, CheckpointSaved) and e.replica == peer.launch.replica for e in events[known:])

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_SECONDS):
                while not all(map(has_saved, peers := [each for each in self._running() if each is not late])):
                    await asyncio.sleep(0.02)
            for peer in peers:
                self._kill(peer, 0, Fault(kind=Kind.LOSE_HOST, moment=Moment.SAVE))

    def _recovering(self):
        """Return whether a replica is on its way back."""
        newest = {each.launch.replica: each for each in self._cluster.replicas.values() if each.launch}
        return any(each.killed or (each.alive and not each.trains) for each in newest.values())

    def _running(self):
        return [each for each in self._cluster.replicas.values() if each.launch and each.alive and not each.killed]

    def _strike(self, fault, replica, rank):
        others = [each for each in self._running() if each is not replica]
        match fault.kind:
            case Kind.LIGHTHOUSE:
                self._cluster.lighthouse.process.kill()
                self._cluster.lighthouse.died.set()
            case Kind.SCALE:
                with contextlib.suppress(RequestRefused):
                    self._controller.scale(1 + fault.number % self.story.config.monarch.data_shards, "the schedule")
            case Kind.OVERTAKE:
                self._overtaken = replica.launch.replica
                replica.kill(rank)
            case Kind.STOP | Kind.RESIZE:
                if fault.kind is Kind.RESIZE:
                    monarch = self.story.config.monarch
                    fewest = self._schedule.options.get("monarch.min_replicas", 1)
                    self._changed = {"monarch.num_replicas": max(fewest, 1 + fault.number % monarch.data_shards)}
                self._stopped |= self._controller.end("the schedule")
            case _:
                if fault.kind is Kind.KILL_TWO:
                    others = others and [others[fault.number % len(others)]]
                elif fault.kind in (Kind.KILL, Kind.LOSE_HOST):
                    others = []
                for victim in (replica, *others):
                    self._kill(victim, rank, fault)

    def _kill(self, victim, rank, fault):
        victim.kill(rank)
        if fault.kind in (Kind.LOSE_HOST, Kind.LOSE_ALL_HOSTS):
            self._cluster.free_copies(victim.launch.replica)
            victim.hosts.gone.set()
        if fault.lags:
            self._lagging.add(victim.launch.replica)
        if fault.peers_wait:
            self._awaited[victim.launch.replica] = victim
