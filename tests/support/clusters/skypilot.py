"""Real SkyPilot on the Kubernetes of ``kubernetes.py``, from which no route leads out. Its usage reports are off.

``python -m tests.support.clusters.skypilot`` builds the image of its pods, with the script that the Dockerfiles use.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import zlib
from collections.abc import Generator
from pathlib import Path

from tests.support import ROOT
from tests.support.clusters import kubernetes
from tests.support.clusters.network import SWITCH, address
from tests.support.clusters.slurm import wait_until

TOOLS = kubernetes.TOOLS / "skypilot"
CONDA = TOOLS / "conda"
SCRIPT = ROOT / "docs/skypilot_runtime.sh"
IMAGE, IMAGE_FILE = "localhost/skypilot:1", TOOLS / "image.tar"
DEBIAN = ("rsync", "libpopt0", "socat", "libwrap0", "netcat-openbsd", "pciutils", "openssh-server")
PATH = f"{sys.prefix}/bin:{kubernetes.PATH}:{TOOLS}/debian/usr/bin:{TOOLS}/debian/usr/sbin"
OFFLINE = {
    "PATH": PATH,
    "LD_LIBRARY_PATH": f"{TOOLS}/debian/usr/lib/{os.uname().machine}-linux-gnu",
    "SKYPILOT_DISABLE_USAGE_COLLECTION": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "UV_OFFLINE": "1",
    "HF_HUB_OFFLINE": "1",
}
CACHES = {
    ".sky/version_cache.json": json.dumps({"release_version": None, "cached_at": 2**33}),
    ".sky/catalogs/v8/common/accelerators.csv": "AcceleratorName,Clouds\nMI300X,Kubernetes\n",
    ".sky/catalogs/v8/common/metadata.csv": "GPU,MemoryGB,Manufacturer\nMI300X,192,AMD\n",
    ".sky/catalogs/v8/kubernetes/images.csv": "Tag,Region,OS,OSVersion,ImageId,CreationDate\n",
}
"""Files in a home folder with which SkyPilot looks up neither its newest version nor its catalogues."""
COREFILE = "cluster.local {\n kubernetes {\n  kubeconfig kubeconfig test\n }\n}\n"
"""A cluster's further pods find its first one by name. No query is forwarded."""


def _write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")


def install() -> None:
    """Build the image unless it is up to date, and fetch the programs that SkyPilot's server and pods call."""
    version = importlib.metadata.version("skypilot")
    if (ready := TOOLS / f"ready-{version}-{zlib.crc32(SCRIPT.read_bytes())}").exists():
        return
    shutil.rmtree(TOOLS, ignore_errors=True)
    kubernetes.unpack_debian(TOOLS / "debian", DEBIAN)
    (TOOLS / "debian/usr/bin/nc").symlink_to(next(TOOLS.glob("debian/**/nc.openbsd")))
    root, packages = TOOLS / "root", ("python=3.10", "coredns")
    subprocess.run(["micromamba", "create", "-qy", "-p", CONDA, "-c", "conda-forge", *packages], check=True)
    # The server builds a wheel of SkyPilot for its pods.
    subprocess.run(
        [sys.executable, "-m", "pip", "download", "-qd", TOOLS / "wheels", "setuptools", "wheel"], check=True
    )
    _write(root / "root", CACHES | {".bashrc": "", ".profile": ""})
    system = {"passwd": "root:x:0:0::/root:/bin/bash\n", "group": "root:x:0:\n", "ssh/sshd_config": ""}
    _write(root / "etc", system | {"profile": "for each in /etc/profile.d/*.sh ~/.bashrc; do . $each; done\n"})
    for name in ("var/run", "run", "etc/security", "etc/systemd", "etc/profile.d"):
        (root / name).mkdir(parents=True)
    home = os.environ | {"HOME": str(root / "root"), "PATH": PATH}
    subprocess.run(["sh", SCRIPT, version, CONDA / "bin/python"], env=home, check=True)
    modules = "import sky, ray.scripts.scripts, ray.dashboard.head"  # or each pod would compile them
    subprocess.run(
        ["unshare", "--net", root / "root/skypilot-runtime/bin/python", "-c", modules], env=home | OFFLINE, check=True
    )
    kubernetes.write_host_image(IMAGE_FILE, IMAGE, OFFLINE, root)
    shutil.rmtree(root)
    ready.touch()


@contextlib.contextmanager
def skypilot(folder: Path, nodes: int) -> Generator[kubernetes.Cluster]:
    """Yield a Kubernetes with SkyPilot's server. Its volume ``my-runs`` is ``folder/volume``."""
    (folder / "skypilot.tar").symlink_to(IMAGE_FILE)
    (folder / "volume").mkdir()
    names = {"dnsPolicy": "None", "dnsConfig": {"nameservers": [address()]}}
    pod = {"spec": {"containers": [{"imagePullPolicy": "Never"}], **names}}
    config = {"allowed_clouds": ["kubernetes"], "kubernetes": {"provision_timeout": 120, "pod_config": pod}}
    volume = {"name": "my-runs", "type": "k8s-hostpath", "infra": "k8s", "config": {"host_path": f"{folder}/volume"}}
    _write(folder, CACHES | {".sky/config.yaml": json.dumps(config), "volume.yaml": json.dumps(volume)})
    (folder / "Corefile").write_text(COREFILE, encoding="ascii")
    with kubernetes.kubernetes(folder, nodes) as cluster:
        cluster.start("dns", SWITCH, f"{CONDA}/bin/coredns")
        cluster.environment |= OFFLINE | {"USER": "root", "LANG": "C.UTF-8", "http_proxy": ""}
        cluster.environment |= {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": f"{TOOLS}/wheels"}
        cluster.environment["SKYPILOT_POD_MEMORY_GB_LIMIT"] = "3"  # the server starts workers for all that it sees
        own_processes = "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"  # they all end with the first
        cluster.start("skypilot", SWITCH, *own_processes, "sh", "-c", "sky api start --foreground & wait")
        wait_until(lambda: cluster.run("curl", "-sf", "http://127.0.0.1:46580/api/health"), folder)
        cluster.run("sky", "check", "kubernetes")
        cluster.run("sky", "volumes", "apply", "--yes", str(folder / "volume.yaml"))
        yield cluster


if __name__ == "__main__" and not kubernetes.obstacle():
    install()
