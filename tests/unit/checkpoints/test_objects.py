"""What is refused before any bucket is contacted, and the size of blocks."""

import sys

import pytest

from monarch_titan.checkpoints.bucket.objects import BLOCK_BYTES, MAX_PARTS, block_bytes
from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.prepare import prepare
from tests.support.titan import says


@pytest.fixture(autouse=True)
def _without_clients(monkeypatch):
    for package in ("s3fs", "gcsfs"):
        monkeypatch.setitem(sys.modules, package, None)


def configured(folder, url):
    return load("llama3_debug", f"dump_folder={folder}", "checkpoint.enable=true", f"checkpoint.folder='{url}'")


@pytest.mark.parametrize(
    ("url", "rule"),
    [
        ("s3://key:hunter2@runs/a", 'have no credentials, which come from the environment, got "s3://..."'),
        ("s3://runs/a?token=hunter2", "have no credentials"),
        ("s4://runs/a", 'be a URL such as s3://bucket/folder or gs://bucket/folder, got "s4://runs/a".'),
        ("s3:///a", "be a URL such as"),
        ("s3://runs/a/step-40.5d0c81f2", "be outside the folder of a run's step"),
        ("gs://runs/a*", "be a URL such as"),
        ("gs://runs/a", "have its client gcsfs, got \"gs://runs/a\": pip install '.[gs]' in a clone"),
    ],
)
def test_wrong_url_is_refused_before_anything_is_written(tmp_path, url, rule):
    with pytest.raises(ConfigError) as refusal, prepare(configured(tmp_path / "run", url), []):
        pass
    assert says(refusal.value, f"checkpoint.folder must {rule}") and "hunter2" not in str(refusal.value)
    assert not (tmp_path / "run").exists()


def test_check_of_the_options_needs_no_client(tmp_path):
    check(configured(tmp_path, "gs://runs/a/"), files=False)
    with pytest.raises(ConfigError, match="must be a URL such as"):
        check(configured(tmp_path, "s4://runs/a"), files=False)


@pytest.mark.parametrize("size", [0, MAX_PARTS * BLOCK_BYTES, 5 * 2**40])
def test_no_file_has_more_parts_than_s3_takes(size):
    """A client may end with an empty part."""
    assert size // block_bytes(size) + 1 <= MAX_PARTS and block_bytes(size) % 2**20 == 0
