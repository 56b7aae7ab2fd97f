"""A run's config.toml of any release is upgraded as it is read. A user's own file is not."""

import pkgutil

import pytest
import tomli

from monarch_titan.config.loader import find, load
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import lookup
from monarch_titan.options.sections import SECTIONS
from monarch_titan.stored.config import HEADING, LISTED_BY_ALL, REMOVED, RENAMED, read_config, upgraded_if_stored
from tests.support import RELEASED_RUNS
from tests.support.runs.released import unpack

BASE = 'torchtitan.module = "llama3"\ntorchtitan.config = "llama3_debugmodel"\n'


@pytest.fixture
def stored(tmp_path):
    def write(text):
        (file := tmp_path / "config.toml").write_text(f"{HEADING}0.7.0\n\n{text}")
        return file

    return write


@pytest.mark.parametrize(("old", "key"), RENAMED.items())
def test_renamed_option_keeps_its_value_unless_the_file_also_has_the_new_name(stored, old, key):
    new = f"{old.rpartition('.')[0]}.{key}"
    assert lookup({name: section() for name, section in SECTIONS.items()}, new, ...) is not ...
    assert read_config(stored(f"{old} = 7")) == find(stored(f"{old} = 7")).plain() == tomli.loads(f"{new} = 7")
    for text in (f"{old} = 7\n{new} = 8", f"{new} = 8\n{old} = 7"):
        assert read_config(stored(text)) == tomli.loads(f"{new} = 8")


def test_values_of_the_first_release_are_replaced(stored):
    text = """
    monarch = { scheduler = "hosts", quorum_timeout_seconds = 600, lighthouse.join_timeout_ms = 60000 }
    override.imports = ["monarch_titan.training.cpu.attention", "my.module"]
    dataloader = { dataset = "local_text", indexed = false }
    validator.dataloader = { dataset = "mine", indexed = true }
    """
    assert read_config(stored(text)) == {
        "monarch": {"scheduler": "ssh", "lighthouse": {}},
        "override": {"imports": ["my.module"]},
        "dataloader": {"dataset": "local_text"},
        "validator": {"dataloader": {"dataset": "mine", "indexed": True}},
    }


@pytest.mark.parametrize(("heading", "kept"), [("", {}), (f"{HEADING}0.9.0\n", {"disable_cuda_graphs": False})])
def test_first_releases_did_not_ask_for_the_graphs_that_they_list(heading, kept):
    text = heading + "".join(f"{option} = 1\n" for option in LISTED_BY_ALL) + "training.disable_cuda_graphs = false"
    assert upgraded_if_stored(text, tomli.loads(text))["training"] == kept


def test_callback_of_an_earlier_demo_still_imports(stored):
    text = 'monarch.callbacks = ["monarch_titan.training.outliers.demo.Damage", "mine.Damage"]'
    ours, users = read_config(stored(text))["monarch"]["callbacks"]
    assert (pkgutil.resolve_name(ours).__name__, users) == ("Damage", "mine.Damage")


@pytest.mark.parametrize("option", [*REMOVED, *RENAMED])
def test_old_option_in_a_users_file_or_argument_is_refused(tmp_path, option):
    (file := tmp_path / "job.toml").write_text(f"{BASE}{option} = false")
    hint = rf"did you mean \S+\.{RENAMED[option]}\?" if option in RENAMED else "delete it"
    with pytest.raises(ConfigError, match=rf"job.toml:3: unknown option {option}; {hint}"):
        load(file)
    with pytest.raises(ConfigError, match=rf"unknown option {option}"):
        load("llama3_debug", f"{option}=false")


@pytest.mark.parametrize("archive", sorted(RELEASED_RUNS[3].glob("*.xz")), ids=lambda path: path.stem)
@pytest.mark.slow
def test_every_archived_file_loads_also_as_an_editor_saves_it(archive, tmp_path):
    files = [*unpack(archive, tmp_path).glob("released/config.toml"), *tmp_path.glob("*/run/config.toml")]
    files = [file for file in files if file.parents[1].name != "bucket"]  # which needs its own module
    assert files
    for file in files:
        file.write_text(f"# my notes\n{file.read_text()}", encoding="utf-8-sig", newline="\r\n")
        assert load(file).monarch.num_replicas == 2
