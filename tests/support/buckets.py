"""A run's folder that saves to a bucket in memory without a trainer."""

import asyncio
import shutil

from monarch_titan.checkpoints.bucket.layout import StepIndex, read_history, step_name, steps_of
from monarch_titan.checkpoints.bucket.mover import TransferShare, move_share
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.bucket.upload import upload_missing
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.errors import ConfigError
from monarch_titan.resume.run import SavedRun
from monarch_titan.resume.run_checkpoints import download_missing
from tests.support.checkpoints import save


def unreachable(*_, **__):
    raise ConnectionError("no route")


def steps_in(bucket):
    return steps_of(read_history(bucket), bucket.sizes())


def name_of(bucket, step):
    return step_name(read_history(bucket), step)


def damage(bucket, step, replica, file="seal-0.json"):
    """Change the content of an object, but not its size."""
    name = name_of(bucket, step)
    stored = StepIndex.read(bucket, name).parts[replica][file]
    bucket.write(f"{name}/{stored.sha256}", "x" * stored.size)


class Clock:
    """The time of ``checkpoints.bucket.owner``. While a start waits, those that are alive renew their claims."""

    def __init__(self):
        self.now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += 10 * seconds
        for folder in Folder.alive:
            if folder.saved.remote is not None:
                folder.saved.remote.owner.renew()


class Host:
    """Moves its shares in the test's process."""

    def __init__(self, name="host"):
        self.name = name
        self.bytes = 0

    async def move(self, share):
        self.bytes += sum(content.size for content in TransferShare.read(share).contents)
        return move_share(share)


class Folder:
    """The ``dump_folder`` of two replicas, with one start at a time."""

    alive = set()  # noqa: RUF012
    lr = 0.0
    """Stands for the training options."""

    def __init__(self, path, bucket):
        path.mkdir(exist_ok=True)
        self.path = path
        self.bucket = bucket
        self.run = RunFolder(path)
        self.saved = None
        self.hosts = [Host()]
        self.events = []
        """Those of transfers since the start."""

    def start(self, step=None, keep=0, *, saves=True, download=True):
        """Stop the start before, start from a step or the newest, and return that. Raises ConfigError."""
        self.stop()
        self.events = []
        saved = SavedRun(self.run, self.bucket, saves=saves)
        try:
            saved.open()
            point = saved.choose(step)
            saved.require_usable(point)
            self.resumed = saved.begin(point, range(2), keep, changed=point.options.get("lr", self.lr) != self.lr)
        except ConfigError:
            saved.close()
            raise
        self.saved = saved
        self.alive.add(self)
        self.transfers = BucketTransfers(saved.remote, lambda: self.hosts, 0, self.events.append)
        if download and saved.files.stored:
            self.download()
        return self.resumed

    def download(self):
        asyncio.run(download_missing(self.saved.files, self.resumed.step, self.transfers, self.events.append))

    def stop(self):
        if self in self.alive:
            self.alive.remove(self)
            self.saved.close()

    def kill(self):
        """End the start, and leave its claim in the bucket."""
        claim = self.bucket and self.bucket.read("owner.json")
        self.stop()
        if claim:
            self.bucket.write("owner.json", claim.decode())

    def freeze(self):
        """Renew the claim no more, as in an outage. The start can still upload."""
        self.alive.remove(self)

    def lose(self):
        """Become the empty folder of a new cluster."""
        self.kill()
        shutil.rmtree(self.path)
        self.path.mkdir()

    def save(self, step, replicas=(0, 1), **fields):
        fields = {"start": self.saved.start if self.saved else "", "members": 2, "ranks": 1} | fields
        for replica in replicas:
            save(self.run.checkpoints(replica), step, replica=replica, **fields)

    def upload(self, ended=False, report=None):
        """Upload what is missing, and return the events."""
        events = []
        asyncio.run(upload_missing(self.saved.remote, self.transfers, report or events.append, ended=ended))
        return events

    def train(self, *steps, **fields):
        """Save and upload each step."""
        for step in steps:
            self.save(step, **fields)
            self.upload(ended=True)

    def step_dir(self, step, replica=0):
        return self.run.step_dir(replica, step)

    def files(self, step, replica=0):
        return {path.name: path.read_bytes() for path in self.step_dir(step, replica).iterdir()}
