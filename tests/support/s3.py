"""A real server for S3 on loopback: SeaweedFS, from conda-forge. MONARCH_TITAN_TEST_WEED names its program ``weed``."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Generator
from pathlib import Path

import fsspec
import pytest

from monarch_titan.launch.contracts import reserved_port

KEY, SECRET = "test-key", "test-secret-that-no-file-has"
BUCKET = "runs"
PORTS = [f"{server}.port{kind}" for server in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]


class Server:
    """SeaweedFS with one bucket. It keeps its objects and its ports when it is killed and started again."""

    def __init__(self, program: str, folder: Path) -> None:
        self._reservations = dict(reserved_port("127.0.0.1") for _ in PORTS)
        ports = list(self._reservations)
        user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
        self._folder, self.endpoint = folder, f"http://127.0.0.1:{ports[0]}"
        self._command = [
            *(program, "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", f"-dir={folder}"),
            *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3", "-filer.localSocket=filer"),
            *("-master.peers=none", "-master.volumeSizeLimitMB=1000", "-volume.max=50", "-volume.minFreeSpace=0"),
            *(f"-{name}={port}" for name, port in zip(PORTS, ports, strict=True)),
        ]
        self.environment = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_MAX_ATTEMPTS": "1",
            "no_proxy": "127.0.0.1",
        }

    def start(self) -> None:
        """Return once an object can be stored."""
        with (self._folder / "log").open("a") as log:
            self.process = subprocess.Popen(self._command, cwd=self._folder, stdout=log, stderr=log)
        self.files = fsspec.filesystem("s3", use_listings_cache=False, skip_instance_cache=True)
        deadline = time.monotonic() + 90
        while True:
            try:
                self.files.makedirs(BUCKET, exist_ok=True)
                return self.files.pipe_file(f"{BUCKET}/ready", b"ready" * 1000)
            except Exception:  # noqa: BLE001 (each stage of its start has another error)
                assert self.process.poll() is None and time.monotonic() < deadline, (self._folder / "log").read_text()
                time.sleep(0.1)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(30)

    def close(self) -> None:
        """Kill the server, and free its folder and its ports."""
        self.kill()
        shutil.rmtree(self._folder)
        for reservation in self._reservations.values():
            reservation.close()
        # A cached client keeps this server's port, and would miss the server of the next test.
        fsspec.get_filesystem_class("s3").clear_instance_cache()

    def indexes(self, url: str) -> list[str]:
        """The folders of all complete steps below a URL, by step."""
        names = (path.rpartition("/")[2] for path in self.files.glob(f"{url}/step-*.json"))
        return sorted((name.removesuffix(".json") for name in names), key=step_of)

    def steps(self, url: str) -> list[int]:
        return list(map(step_of, self.indexes(url)))

    def damage(self, url: str, step: int, file: str, replica: int = 0) -> None:
        """Change one bit of a file's object."""
        (name,) = (name for name in self.indexes(url) if step_of(name) == step)
        index = json.loads(self.files.cat_file(f"{url}/{name}.json"))
        path = f"{url}/{name}/{index['parts'][str(replica)][file]['sha256']}"
        content = self.files.cat_file(path)
        self.files.pipe_file(path, content[:-1] + bytes([content[-1] ^ 1]))


def step_of(name: str) -> int:
    return int(name.removeprefix("step-").partition(".")[0])


@contextlib.contextmanager
def serving(folder: Path) -> Generator[Server]:
    """Run the server, and point the clients of this process and its children to it alone."""
    if (program := os.environ.get("MONARCH_TITAN_TEST_WEED") or shutil.which("weed")) is None:
        pytest.skip("needs SeaweedFS, which make programs installs")
    server = Server(program, folder)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_S3"))]:
            patch.delenv(name)
        for name, value in server.environment.items():
            patch.setenv(name, value)
        try:
            server.start()
            yield server
        finally:
            server.close()
