"""Random histories of what users do to runs. No run may lose a saved step, or take one from another.

The test knows each step's ancestry, and judges only by files and objects. ``make soak-histories`` plays 1,000.

The folders are on the imitation of NFS. The controller, the ranks, the host that moves files and the user's commands
each have their own caches, and the judge has none.
"""

import contextlib
import hashlib
import itertools
import json
import os
import random
import shutil
from dataclasses import dataclass

import pytest

from monarch_titan.checkpoints.bucket.download import download_weights
from monarch_titan.checkpoints.bucket.mover import move_share
from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.checkpoints.folder.step_files import read_options, verified
from monarch_titan.errors import ConfigError
from monarch_titan.resume.branch import branch
from monarch_titan.resume.read_only import look
from monarch_titan.runtime import shared_files
from tests.simulators.nfs.imitation import Imitation
from tests.support.buckets import Folder, Host, unreachable

pytestmark = pytest.mark.slow

HISTORIES = int(os.environ.get("MONARCH_TITAN_HISTORIES", "10"))
ACTIONS = 25
KEEP = 2
URLS = ("s3://runs/a", "s3://runs/a", "s3://runs/a", "s3://runs/a/trial", None)


@dataclass(frozen=True)
class SavedStep:
    """A step that was saved."""

    step: int
    parent: "SavedStep | None"
    path: str
    """The folder that has trained it."""
    number: int
    lr: float


class Hosts:
    """The hosts that share the folders. A call comes from the controller's unless a block says otherwise."""

    def __init__(self, imitation):
        self.named = imitation.host
        self.advance = imitation.advance
        self._numbers = itertools.count()

    def new(self):
        """A host without any cached name."""
        return self.named(f"new {next(self._numbers)}")


class Mover(Host):
    def __init__(self, hosts):
        super().__init__()
        self._hosts = hosts

    async def move(self, share):
        with self._hosts.named("mover"):
            return move_share(share)


class Place(Folder):
    """A folder, and what its user believes about it."""

    def __init__(self, path, url, hosts):
        self._hosts = hosts
        self.settle(path, url and Bucket(url))
        self.trains = False
        self.head = None
        """The step that it has last loaded or saved."""
        self.home = None
        """The path at which its run was training when this folder last heard of it."""
        self.stash = None
        """Its files, head, home and options on the cluster that it has left."""

    def settle(self, path, bucket):
        with self._hosts.new():
            Folder.__init__(self, path, bucket)
        self.hosts = [Mover(self._hosts)]

    @property
    def url(self):
        return self.bucket and self.bucket.url

    def contents(self):
        with self._hosts.new():
            return {path: path.read_bytes() for path in self.path.rglob("*") if path.is_file()}


class Users:
    def __init__(self, root, seed, store, monkeypatch, hosts):
        self.hosts = hosts
        self.root = root
        self.dice = random.Random(seed)
        self.store = store
        self.monkeypatch = monkeypatch
        self.places = []
        self.saved = []
        self.owners = {}
        """URL -> the place that has last got it."""
        self.uploaded = {}
        """URL -> its owner's head, if that is known to be in the bucket."""
        self.uploaders = {}
        """Index in the bucket -> the paths that have saved and uploaded its step."""

    def play(self):
        weights = {self.train: 9, self.start: 6, self.stop: 3, self.kill: 3, self.experiment: 2, self.other_cluster: 2}
        weights |= dict.fromkeys((self.copy, self.move, self.edit, self.branch, self.lose, self.read), 1)
        weights |= dict.fromkeys(
            (self.go_back, self.start_in_outage, self.change_url, self.experiment_on_other_cluster), 1
        )
        self.start(self.new_place(URLS[0]))
        for action in self.dice.choices(list(weights), list(weights.values()), k=ACTIONS):
            training = [each for each in self.places if each.trains]
            place = self.dice.choice(training if training and action in (self.train, self.stop) else self.places)
            print(action.__name__, place.path.name, place.url)
            others = {each: each.contents() for each in self.places if each is not place}
            indexes = self.indexes()
            action(place)
            self.hosts.advance(self.dice.choice([0, 0, 0, 5, 40]))
            assert {each: each.contents() for each in others} == others
            self.judge_bucket(indexes, place if action == self.train else None)

    def new_place(self, url):
        self.places.append(Place(self.new_path(), url, self.hosts))
        return self.places[-1]

    def new_path(self):
        return self.root / f"{self.dice.getrandbits(32):x}"

    # Judging ---------------------------------------------------------------------------------------------------------

    def step_in(self, part):
        with self.hosts.new():
            verified(part)
            return self.saved[read_options(part)["number"]]

    def indexes(self):
        """Return the step behind each index in the bucket, after verifying all its objects."""
        found = {}
        for name in self.store.glob("/runs/**/step-*.json"):
            for part in json.loads(self.store.cat_file(name))["parts"].values():
                files = {key: self.store.cat_file(f"{name[:-5]}/{file['sha256']}") for key, file in part.items()}
                assert all(hashlib.sha256(files[key]).hexdigest() == file["sha256"] for key, file in part.items())
                found[name] = self.saved[json.loads(files["options.json"])["number"]]
        return found

    def judge_bucket(self, before, trainer):
        """Only retention may remove a step: one of the same folder, from which enough later ones there descend."""
        after = self.indexes()
        for name in after.keys() - before.keys():
            self.uploaders[name] = {after[name].path, str(trainer.path)}
        for name, step in before.items():
            if name in after:
                assert after[name] == step
            else:
                assert str(trainer.path) in self.uploaders[name]
                assert sum(bool(descent(step, each)) for each in after.values()) >= KEEP

    def judge_start(self, place, loaded, *, compared):
        if place.head is not None:
            gained = descent(place.head, loaded)
            assert gained is not None, "the folder has given up its step"
            assert {each.path for each in gained} <= {place.home}, "the folder has taken the step of another"
            assert {each.lr for each in gained} <= {place.head.lr, place.lr}, "it has followed an experiment"
        elif compared and place.url in self.uploaded:
            assert loaded == self.uploaded[place.url], "a new cluster continues from the last upload"

    # What users do ---------------------------------------------------------------------------------------------------

    def start(self, place, step=None, *, compared=True):
        self.stop(place)
        owner = self.owners.get(place.url) if compared else None
        is_taken = owner is not None and owner.trains and owner.url == place.url and owner.saved.remote.compared
        before = place.contents()
        try:
            point = place.start(step, KEEP)
        except ConfigError:
            assert place.contents() == before or place.head is None
            assert place.url, "a folder alone always continues"
            if compared and not is_taken:
                assert place.head is not None, "a new cluster continues a dead run"
                assert owner is not place, "a run keeps its own URL"
            return
        assert not is_taken, "a live run keeps its URL"
        with self.hosts.named("ranks"):
            shared_files.refresh_from_root(place.run.assets)  # as each rank does at its start
        loaded = self.step_in(place.step_dir(point.step)) if point.step else None
        if step is None:
            self.judge_start(place, loaded, compared=compared)
        assert {content for path, content in before.items() if "step-" in str(path)} <= set(place.contents().values())
        place.trains = True
        place.head = loaded
        place.home = str(place.path)
        if compared:
            self.note_owner(place)

    def note_owner(self, place):
        self.forget_owner(place)
        if place.url:
            self.owners[place.url] = place
            if self.uploaded.get(place.url) != place.head:
                self.uploaded.pop(place.url, None)

    def forget_owner(self, place):
        self.owners = {url: owner for url, owner in self.owners.items() if owner is not place}

    def train(self, place):
        for _ in range(self.dice.randint(1, 3) if place.trains else 0):
            step = (place.head.step if place.head else 0) + self.dice.randint(1, 2)
            place.head = SavedStep(step, place.head, str(place.path), len(self.saved), place.lr)
            self.saved.append(place.head)
            options = {"number": place.head.number, "lr": place.lr}
            with self.hosts.named("ranks"):
                place.save(step, replicas=[0], members=1, state=str(place.head.number), options=options)
                for old in retire(place.run.checkpoints(0), step, KEEP, lambda _: KEEP, RunHistory()):
                    shutil.rmtree(old)
            if place.url and self.dice.random() < 0.8:
                self.upload(place)

    def upload(self, place):
        try:
            place.upload()
        except OSError:
            assert not place.saved.remote.compared, "the uploads of a live run go on"
        else:
            self.note_owner(place)
            self.uploaded[place.url] = place.head

    def stop(self, place):
        place.stop()
        place.trains = False

    def kill(self, place):
        place.kill()
        place.trains = False

    def experiment(self, place):
        """Start the same file with another dump_folder."""
        self.start(self.new_place(place.url))

    def go_back(self, place):
        if place.head is not None:
            self.start(place, self.dice.choice(place.run.steps()))

    def start_in_outage(self, place):
        self.stop(place)
        with self.monkeypatch.context() as patch:
            patch.setattr(self.store, "cat_file", unreachable)
            self.start(place, compared=False)

    def change_url(self, place):
        self.stop(place)
        url = self.dice.choice(URLS)
        place.bucket = url and Bucket(url)
        self.start(place)

    def copy(self, place):
        copy = self.new_place(place.url)
        with self.hosts.new():
            shutil.copytree(place.path, copy.path, dirs_exist_ok=True, copy_function=shutil.copyfile)
        copy.head = place.head
        copy.home = place.home
        copy.lr = place.lr

    def move(self, place):
        self.kill(place)
        with self.hosts.new():
            place.settle(place.path.rename(self.new_path()), place.bucket)

    def edit(self, place):
        """Add a comment to config.toml, and give all files other times, as a restored backup has."""
        with self.hosts.new():
            with place.run.config.open("a") as file:
                file.write("# a note\n")
            for path in sorted(place.path.rglob("*")):
                os.utime(path, (0, self.dice.randrange(2**31)))

    def lose(self, place):
        self.kill(place)
        self.forget_owner(place)
        with self.hosts.new():
            place.lose()
        place.head = None

    def other_cluster(self, place, lr=None):
        """Run the same command on a second cluster, whose disk keeps its own folder under the same path."""
        self.kill(place)
        self.forget_owner(place)
        with self.hosts.new():
            left = place.path.rename(self.new_path()), place.head, place.home, place.lr
            if place.stash is None:
                place.path.mkdir()
                place.head = None
            else:
                files, place.head, place.home, place.lr = place.stash
                files.rename(place.path)
        place.stash = left
        place.lr = lr or place.lr
        self.start(place)

    def experiment_on_other_cluster(self, place):
        self.other_cluster(place, lr=self.dice.random())

    def branch(self, place):
        new = self.new_place(self.dice.choice(URLS))
        source = self.dice.choice([place.path, place.url or place.path])
        before = place.contents()
        with contextlib.suppress(ConfigError), self.hosts.named("login"):  # it may have no step
            new.head = self.step_in(new.step_dir(branch(source, None, new.path, print)))
        assert new.head == (place.head if source == place.path else self.uploaded.get(source, new.head))
        self.start(new)
        assert place.contents() == before

    def read(self, place):
        """Use the URL for validate, export, and a start with checkpoint.load_only."""
        self.store.changes.clear()
        reader = Place(self.new_path(), place.url, self.hosts)
        with look(reader.run, place.url or "") as point:
            assert reader.start(saves=False).step == point.step
        reader.stop()
        if point.step:
            part, _ = download_weights(place.url, None, self.new_path(), print)
            assert self.step_in(part) == self.step_in(reader.step_dir(point.step))
        assert self.store.lasting_changes() == []


def descent(ancestor, step):
    """Return the steps after ``ancestor`` that lead to ``step``, or None if there is no such line."""
    line = []
    while step is not None and step is not ancestor:
        line.append(step)
        step = step.parent
    return None if step is None else line


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_no_run_loses_a_step_or_takes_one_from_another(tmp_path, store, monkeypatch, seed):
    with Imitation(tmp_path) as imitation:
        Users(tmp_path, seed, store, monkeypatch, Hosts(imitation)).play()
