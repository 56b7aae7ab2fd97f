"""Recipes compose to the tree of a TOML file, from the folders of users and of the package, or to one line of error."""

import functools
import logging
import tomllib
from unittest import mock

import pytest

from monarch_titan.config.recipes import composition
from monarch_titan.config.recipes.composition import available, compose, groups, search_path, show, split
from monarch_titan.errors import ConfigError
from tests.support import ROOT

PUBLISHED = sorted(path.stem for path in (ROOT / "recipes").glob("*.yaml"))
GLOBAL = "# @package _global_\n"


@pytest.fixture(autouse=True)
def _recipes_are_composed_once():
    """Replaces the fixture of all unit tests: here Hydra composes each time."""


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    """A folder without recipes to be in, and no others given."""
    monkeypatch.delenv(composition.VARIABLE, raising=False)
    folder = tmp_path / "elsewhere"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Writes a file of a user's folder, which is on the search path."""
    folder = tmp_path / "it's mine, too"
    folder.mkdir()
    monkeypatch.setenv(composition.VARIABLE, str(folder))

    def write(name, text):
        path = folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    return write


published_groups = functools.cache(groups)


@functools.cache
def published(name, **choices):
    """Compose a published recipe once. Callers must not change the result."""
    with mock.patch.object(composition, "groups", published_groups):
        return compose(name, choices)


def error(call, *arguments):
    with pytest.raises(ConfigError) as raised:
        call(*arguments)
    return str(raised.value)


# What is published ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PUBLISHED)
def test_published_recipe_composes(name):
    tree = published(name)
    monarch, steps = tree["monarch"], tree["fault_tolerance"]["sync_steps"]
    assert tree["dump_folder"] == f"outputs/{name}"
    assert steps == 20
    assert tree.get("training", {}).get("steps", steps) >= steps
    assert monarch["hosts_per_replica"] == 1 or monarch["scheduler"] != "local"
    if "model" in tree["torchtitan"]:
        return  # its tokenizer and checkpoints come with the model
    assert {"module", "config"} <= tree["torchtitan"].keys()
    assert ("target_gpu" in monarch) == (tree.get("hf_assets_path") != "byte_tokenizer")
    assert ("target_gpu" in monarch) == tree.get("checkpoint", {}).get("enable", False), (
        "what trains for weeks is saved"
    )


@pytest.mark.parametrize("name", [name for name in PUBLISHED if name.endswith("_float8")])
def test_float8_recipes_communicate_in_float8(name):
    paths = ("all_gather", "reduce_scatter", "expert_dispatch", "between_replicas")
    assert published(name)["float8_comm"] == dict.fromkeys(paths, True)
    assert "float8_comm" not in published(name, float8_comm="off")
    assert published(name)["fault_tolerance"]["semi_sync_method"] == "diloco"


def test_recipe_for_kubernetes_asks_for_a_gpu_for_each_rank():
    monarch = published("llama3_8b_faults_mi355x")["monarch"]
    assert int(monarch["kubernetes"]["resources"]["amd.com/gpu"]) == monarch["procs_per_host"]


def test_everything_comes_inside_the_wheel():
    package = ROOT / "monarch_titan"
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    shipped = {path for pattern in patterns["monarch_titan"] for path in package.glob(pattern)}
    files = {
        path
        for folder in ("configs", "kernels", "recipes", "monitor", "titan", "installation")
        for path in (package / folder).rglob("*.*")
    }
    files = {path for path in files if path.suffix not in (".py", ".pyc")}
    assert files - {package / "kernels" / "README.md"} == shipped
    assert (package / "recipes").resolve() == ROOT / "recipes"


def test_list_has_names_and_summaries():
    found = available()
    assert [recipe.name for recipe in found] == PUBLISHED
    assert all(recipe.path.read_text().startswith(f"# {recipe.summary}\n") for recipe in found)


# Composition ---------------------------------------------------------------------------------------------------------


def test_choice_takes_the_place_of_an_option():
    tree = compose("deepseek_v3_671b_float8", {"cluster": "kubernetes", "float8": "linear"})
    assert tree["monarch"]["scheduler"] == "kubernetes"
    assert tree["torchtitan"]["converters"] == {"float8_linear": {"filter_fqns": ["lm_head", "router.gate"]}}
    assert "converters" not in published("deepseek_v3_671b_float8", float8="off")["torchtitan"]


def test_recipe_goes_over_its_groups_and_its_groups_over_earlier_ones(write):
    write("first/a.yaml", GLOBAL + "x: 1\ny: 1\nz: 1\n")
    write("second/b.yaml", GLOBAL + "y: 2\nz: 2\n")
    write("mine.yaml", "defaults:\n  - first: a\n  - second: b\n  - _self_\nz: 3\n")
    assert compose("mine") == {"x": 1, "y": 2, "z": 3}


def test_split_knows_groups_by_their_name():
    given = ["cluster=slurm", "training.steps=4", "dump_folder=x", "replicas=2x2", "cluster=local", "junk", "model.x=1"]
    choices, rest = split(given)
    assert choices == {"cluster": "local", "replicas": "2x2"}
    assert rest == ["training.steps=4", "dump_folder=x", "junk", "model.x=1"]


def test_what_is_shown_is_the_same_in_toml(write):
    write("mine.yaml", "a: {b: {c: 1}, d: null}\ntorchtitan: {module: m}\ne: [1, [2]]\nf: 'quotes \" and é'\n")
    text = show("mine")
    assert tomllib.loads(text) == {
        "a": {"b": {"c": 1}, "d": "null"},
        "torchtitan": {"module": "m"},
        "e": [1, [2]],
        "f": 'quotes " and é',
    }
    assert text.index("[torchtitan]") < text.index("[a]")


# Where it is looked for ----------------------------------------------------------------------------------------------


def test_users_folders_come_first(tmp_path, elsewhere, monkeypatch):
    a, b = tmp_path / "a", tmp_path / "b"
    for folder in (a, b, elsewhere / "recipes"):
        folder.mkdir()
        for name in {a: "one", b: "one two", elsewhere / "recipes": "one two three llama3_debug"}[folder].split():
            (folder / f"{name}.yaml").write_text(f"here: {folder.name}\n")
    monkeypatch.setenv(composition.VARIABLE, f"{a}:{b}:")
    assert search_path() == [a, b, elsewhere / "recipes", ROOT / "recipes"]
    names = ("one", "two", "three", "llama3_debug")
    assert [compose(name)["here"] for name in names] == ["a", "b", "recipes", "recipes"]
    assert "torchtitan" in compose("qwen3_debug")


def test_folder_counts_only_if_it_holds_recipes_or_options(elsewhere):
    (elsewhere / "recipes").mkdir()
    (elsewhere / "recipes/cake.txt").touch()
    assert search_path() == [ROOT / "recipes"]
    (elsewhere / "recipes/cluster").mkdir()
    (elsewhere / "recipes/cluster/ours.yaml").touch()
    assert search_path() == [elsewhere / "recipes", ROOT / "recipes"]


def test_own_option_for_a_published_recipe_and_published_options_for_an_own_one(write):
    write("cluster/ours.yaml", GLOBAL + "monarch: {scheduler: slurm, min_replicas: 3}\n")
    write("cluster/slurm.yaml", GLOBAL + "monarch: {scheduler: slurm, min_replicas: 4}\n")
    write("site/here.yaml", GLOBAL + "dump_folder: /scratch\n")
    write("mine.yaml", "defaults:\n  - model: llama3_8b\n  - replicas: 4x8\n  - site: here\n  - _self_\n")
    assert "ours" in groups("llama3_debug")["cluster"]
    assert compose("llama3_debug", {"cluster": "ours"})["monarch"]["min_replicas"] == 3
    assert compose("llama3_8b_diloco")["monarch"]["min_replicas"] == 4
    assert split(["site=here"]) == ({"site": "here"}, [])
    assert list(groups("mine")) == ["model", "replicas", "site"]
    assert compose("mine", {"model": "qwen3_debug"}) == {
        "torchtitan": {"module": "qwen3", "config": "qwen3_debugmodel"},
        "monarch": {"num_replicas": 4, "hosts_per_replica": 1, "procs_per_host": 8},
        "dump_folder": "/scratch",
    }


@pytest.mark.parametrize("name", ["README", "llama3_debug.yaml", "model/llama3_8b", "../recipes/llama3_debug", "", "x"])
def test_not_a_recipe(name):
    with pytest.raises(ConfigError, match="there is no recipe"):
        compose(name)


# Mistakes ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "choices", "message"),
    [
        ("llama3_debgu", {}, 'there is no recipe "llama3_debgu"; did you mean llama3_debug or llama3_405b?'),
        ("qwen3_moe", {}, 'there is no recipe "qwen3_moe"; did you mean qwen3_moe_debug?'),
        ("zzz", {}, f'there is no recipe "zzz"; there are: {", ".join(PUBLISHED)}.'),
        ("llama3_debug", {"cluser": "slurm"}, 'there is no group "cluser"; did you mean cluster?'),
        ("llama3_debug.yaml", {}, 'there is no recipe "llama3_debug.yaml"; did you mean llama3_debug?'),
        ("mine.yml", {}, 'a recipe\'s file must end in .yaml, as Hydra requires, got "mine.yml".'),
        (
            "llama3_debug",
            {"cluster": "slrum"},
            'cluster must be one of kubernetes, local, skypilot, slurm, got "slrum".',
        ),
        ("llama3_debug", {"data": "null"}, 'data must be one of c4, local_text, got "null".'),
    ],
)
def test_wrong_name_is_one_line(name, choices, message):
    assert error(compose, name, choices) == message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("defaults:\n  - model: lama\n", "Could not find 'model/lama'"),
        ("a: ${b}\n", "Interpolation key 'b' not found"),
        ("a: ???\n", "Missing mandatory value: a"),
        ("a: [1\n", "mine.yaml"),
        ("- 1\n", "must be a DictConfig"),
        ("1: a\n'1': b\n", "mine must have each key once, got 1, '1'."),
    ],
)
def test_wrong_file_is_one_line(write, text, message):
    write("mine.yaml", text)
    found = error(compose, "mine")
    assert "mine" in found
    assert message in found
    assert "\n" not in found


def test_folder_that_does_not_exist(monkeypatch):
    monkeypatch.setenv(composition.VARIABLE, "/no/such")
    assert error(search_path) == 'MONARCH_TITAN_RECIPES must name folders that exist, got "/no/such".'


# Good manners --------------------------------------------------------------------------------------------------------


def test_nothing_is_left_behind(elsewhere):
    from hydra.core.global_hydra import GlobalHydra
    from hydra.core.hydra_config import HydraConfig

    handlers = list(logging.getLogger().handlers)
    error(compose, "llama3_debug", {"cluster": "x"})
    assert compose("llama3_debug") == compose("llama3_debug")
    assert not GlobalHydra.instance().is_initialized()
    assert not HydraConfig.initialized()
    assert logging.getLogger().handlers == handlers
    assert list(elsewhere.iterdir()) == []


def test_process_that_uses_hydra_itself(write):
    import hydra
    from hydra import version
    from hydra.core.global_hydra import GlobalHydra
    from hydra.core.utils import JobRuntime

    folder = write("theirs.yaml", "x: 1\n").parent
    with hydra.initialize_config_dir(str(folder), job_name="theirs", version_base="1.2"):
        before = GlobalHydra.instance(), GlobalHydra.instance().hydra
        compose("llama3_debug")
        error(compose, "llama3_debug", {"cluster": "x"})
        assert (GlobalHydra.instance(), GlobalHydra.instance().hydra) == before
        assert (str(version.getbase()), JobRuntime().get("name")) == ("1.2", "theirs")
        assert hydra.compose("theirs") == {"x": 1}
