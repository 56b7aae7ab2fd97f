"""Downloads of published models, with ``huggingface_hub`` and a Hub on the loopback interface."""

import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import huggingface_hub
import pytest
from huggingface_hub import constants

from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.weight_checks import check_weights, first_weights
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.published_weights import fetch_published
from tests.support.checkpoints import seal
from tests.support.published import save_model

FIRST, SECOND, WEIGHTS = "a" * 40, "b" * 40, "model.safetensors"


class Hub(BaseHTTPRequestHandler):
    """Serves ``server.files`` as the model ``org/tiny``. The other names are codes of errors."""

    def do_GET(self):
        files, path = self.server.files, unquote(urlsplit(self.path).path).removeprefix("/api/models")
        _, _, model, verb, revision, *name = (path if path.count("/") > 3 else f"{path}/revision/main").split("/")
        commit = self.server.newest if revision == "main" else revision
        status = {"tiny": 200, "GatedRepo": 403, "Forbidden": 403, "Unauthorized": 401}.get(model, 404)
        if verb == "resolve" and "/".join(name) not in files:
            status, model, body = 404, "EntryNotFound", b""
        elif verb == "resolve":
            body = files["/".join(name)]
            self.server.sent += name[-1:] if self.command == "GET" else []
        elif verb == "tree":
            entries = [
                {"type": "file", "path": key, "size": len(data), "oid": digest(data)} for key, data in files.items()
            ]
            body = json.dumps(entries).encode()
        else:
            body = json.dumps({"id": model, "sha": commit, "siblings": [{"rfilename": key} for key in files]}).encode()
        self.send_response(status)
        headers = {"X-Error-Code": model, "X-Repo-Commit": commit, "ETag": digest(body), "Content-Length": len(body)}
        for header, value in headers.items():
            self.send_header(header, value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET  # noqa: N815


def digest(data):
    return hashlib.sha1(data).hexdigest()


@pytest.fixture
def server(tmp_path, monkeypatch):
    source = save_model(tmp_path / "source", "llama_tied")
    (source / "consolidated.safetensors").write_text("the same weights in another format")
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.socket.listen(64)
        server.files = {str(path.relative_to(source)): path.read_bytes() for path in source.rglob("*.*")}
        server.newest, server.sent, address = FIRST, [], f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, address)
        settings = {"ENDPOINT": address, "HUGGINGFACE_CO_URL_TEMPLATE": template, "HF_HUB_OFFLINE": False}
        settings |= {"HF_HUB_DISABLE_IMPLICIT_TOKEN": True, "HF_HUB_DISABLE_TELEMETRY": True}
        for name, value in (settings | {"HF_HUB_CACHE": str(tmp_path / "cache")}).items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setattr(hub, "_snapshots", {})
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.chdir(tmp_path)
        huggingface_hub.close_session()
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        huggingface_hub.close_session()
        server.shutdown()
        thread.join()


def configured(*overrides):
    """Load the configuration like a new process."""
    hub._snapshots.clear()
    return load_given(find(None, ["torchtitan.model=org/tiny", "activation_checkpoint.mode=none", *overrides])).config


def started(*overrides):
    fetch_published(installed.titan_options(config := configured(*overrides)))
    check_weights(config)
    installed.rules().check_tokenizer(config)
    return config


def test_weights_are_downloaded_only_for_a_run_that_needs_them(server):
    configured()
    started("torchtitan.train_from_scratch=true")
    assert WEIGHTS not in server.sent
    started()
    started()
    assert [name for name in server.sent if name.endswith(".safetensors")] == [WEIGHTS]


@pytest.mark.parametrize("first", ["local", "slurm"])
def test_cluster_reads_one_download_from_the_dump_folder(server, monkeypatch, first):
    started(f"monarch.scheduler={first}")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    config = started("monarch.scheduler=slurm")
    folder = Path("outputs/tiny/published_model", FIRST).absolute()
    assert first_weights(config) == installed.titan_options(config).tokenizer_folder == str(folder)
    assert server.sent.count(WEIGHTS) == 1 and not any(path.is_symlink() for path in folder.rglob("*"))
    monkeypatch.delattr(hub, "model_folder")  # a trainer has neither the cache nor the Hub
    installed.trainer().prepare(config)


def test_continued_run_keeps_its_commit(server):
    seal(Path("outputs/tiny/replica_0/checkpoint/step-1"))
    Path("outputs/tiny/config.toml").write_text(to_toml(configured()), encoding="utf-8")
    server.newest = SECOND
    assert Path(first_weights(started())).name == FIRST
    assert Path(first_weights(started("dump_folder=other"))).name == SECOND


def test_cache_of_transformers_serves_every_start_offline(server, monkeypatch):
    for name in server.files:
        huggingface_hub.hf_hub_download("org/tiny", name)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    seal(Path("outputs/tiny/replica_0/checkpoint/step-1"))
    for _ in range(2):  # the second start names the commit
        Path("outputs/tiny/config.toml").write_text(to_toml(configured()), encoding="utf-8")
        assert Path(first_weights(started())).name == FIRST


def test_model_without_safetensors_is_told_how_to_convert(server):
    server.files["pytorch_model.bin"] = server.files.pop(WEIGHTS)
    with pytest.raises(ConfigError, match="must have weights in safetensors, got 'org/tiny' without model"):
        started()


@pytest.mark.parametrize("validated", [False, True])
def test_offline_host_is_told_how_to_get_the_model(server, monkeypatch, validated):
    if validated:
        configured()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match="hf download org/tiny --local-dir FOLDER"):
        started()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("GatedRepo", "request access at"),
        ("RepoNotFound", "must be a folder or a model on the Hugging Face Hub, got 'org/RepoNotFound'"),
        ("RevisionNotFound", "torchtitan.revision must be a branch, tag or commit"),
        ("Forbidden", "check HF_TOKEN and its permission"),
        ("Unauthorized", "HF_TOKEN"),
        ("not a name", "must be a folder or a model"),
    ],
)
def test_refusal_of_the_hub_is_one_line(server, name, message):
    with pytest.raises(ConfigError, match=message):
        configured(f"torchtitan.model=org/{name}")
