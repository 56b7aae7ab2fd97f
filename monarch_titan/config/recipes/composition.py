"""Recipes: named, complete configurations that Hydra composes from small YAML files.

A recipe is ``NAME.yaml``. A group is a folder beside the recipes, and each YAML file in it is an option. The recipe's
defaults list selects one option per group; ``group=option`` selects another, or adds a group. The result is loaded like
the content of a TOML file. Wherever a recipe is named, the path of its YAML file will do.
"""

from __future__ import annotations

import contextlib
import difflib
import functools
import json
import os
from collections.abc import Collection, Generator, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.config.normalization import in_shape, without_headings
from monarch_titan.config.recipes import references, yaml_files
from monarch_titan.config.recipes.yaml_files import OptionOrigin
from monarch_titan.config.sources import RECIPE, line_numbers, without_plus
from monarch_titan.config.toml_text import as_toml
from monarch_titan.errors import ConfigError, closest, message_of
from monarch_titan.options.given import SourcedValue, with_source

VARIABLE = "MONARCH_TITAN_RECIPES"
"""Environment variable with folders of a user's own recipes and groups."""

PUBLISHED = Path(__file__).parents[2] / "recipes"
"""The recipes that come with the package."""

NO_CHOICES: Mapping[str, str] = {}


@dataclass(frozen=True, kw_only=True, slots=True)
class Recipe:
    """A recipe on the search path."""

    name: str
    path: Path
    page: Path | None
    """The optional page ``NAME.md`` beside a user's recipe."""
    summary: str
    """The heading of the page, or else the first comment of the YAML file."""


# Search path ---------------------------------------------------------------------------------------------------------


def search_path(name: str = "") -> list[Path]:
    """List the folders with recipes and groups: ``MONARCH_TITAN_RECIPES``, ``./recipes``, then the package's.

    The first folder that has a file wins. If ``name`` is a YAML file, its folder comes before all others.

    Raises ConfigError if the variable names a missing folder.
    """
    folders = [Path(part) for part in os.environ.get(VARIABLE, "").split(os.pathsep) if part]
    for folder in folders:
        if not folder.is_dir():
            raise ConfigError(f"{VARIABLE} must name folders that exist, got {json.dumps(str(folder))}.")
    if _is_file(name):
        folders.insert(0, Path(name).parent)
    here = Path("recipes")
    if any(here.glob("*.yaml")) or any(here.glob("*/*.yaml")):
        folders.append(here)
    return list(dict.fromkeys(folder.resolve() for folder in [*folders, PUBLISHED]))


def available() -> list[Recipe]:
    """List all recipes on the search path, sorted by name."""
    paths: dict[str, Path] = {}
    for folder in search_path():
        for path in folder.glob("*.yaml"):
            paths.setdefault(path.stem, path)
    return [_recipe(path) for _, path in sorted(paths.items())]


def _is_file(name: str) -> bool:
    return name.endswith(".yaml") and Path(name).is_file()


def _config_name(name: str) -> str:
    """Return Hydra's name for a recipe. Raises ConfigError if there is no such recipe."""
    if _is_file(name):
        return Path(name).name
    if name and name == Path(name).name and _in_folders(f"{name}.yaml", search_path()):
        return name
    if name.endswith(".yml"):
        raise ConfigError.must("a recipe's file", "end in .yaml, as Hydra requires", json.dumps(name))
    if name.endswith(".yaml") and name != Path(name).name:
        raise ConfigError(f"{name}: there is no such file.")
    names = [recipe.name for recipe in available()]
    hint = _nearest(name.removesuffix(".yaml"), names, f"there are: {', '.join(names)}")
    raise ConfigError(f"there is no recipe {json.dumps(name, ensure_ascii=False)}; {hint}")


def _in_folders(file: str, folders: list[Path]) -> Path | None:
    return next((path for folder in folders if (path := folder / file).is_file()), None)


def _recipe(path: Path) -> Recipe:
    page = path.with_suffix(".md")
    if page.is_file():
        first = page.read_text(encoding="utf-8", errors="replace").strip().partition("\n")[0]
        return Recipe(name=path.stem, path=path, page=page, summary=first.lstrip("# ").rstrip())
    lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    comments = [line.lstrip("# ").rstrip() for line in lines if line.startswith("#")]
    # Hydra's own directive is a comment, too.
    summary = next((comment for comment in comments if comment and not comment.startswith("@package")), "")
    return Recipe(name=path.stem, path=path, page=None, summary=summary)


def options(name: str = "") -> dict[str, list[str]]:
    """All groups on the search path of a recipe with their options."""
    by_name: dict[str, set[str]] = {}
    for folder in search_path(name):
        for path in folder.glob("[!.]*/*.yaml"):
            by_name.setdefault(path.parent.name, set()).add(path.stem)
    return {group: sorted(options) for group, options in sorted(by_name.items())}


# Composition ---------------------------------------------------------------------------------------------------------


def split(overrides: Iterable[str], name: str = "") -> tuple[dict[str, str], list[str]]:
    """Split a recipe's arguments into group choices, such as ``cluster=slurm``, and overrides for the loader.

    Raises ConfigError for a key that resembles a group's name, which no configuration option does.
    """
    known = options(name)
    choices = {}
    rest = []
    for override in map(without_plus, overrides):
        key, equals, value = override.partition("=")
        if equals and key in known:
            choices[key] = value
        elif equals and "." not in key and (near := closest(key, known, cutoff=0.75)):
            raise ConfigError(f"command line: there is no group {json.dumps(key)}; did you mean {near}?")
        else:
            rest.append(override)
    return choices, rest


def groups(name: str) -> dict[str, list[str]]:
    """The groups in a recipe's defaults list with all options of each.

    Raises ConfigError if there is no such recipe or Hydra cannot read it.
    """
    with _composition(name):
        chosen = _defaults(name, []).overrides.known_choices
    known = options(name)
    return {group: known[group] for group in sorted(chosen) if group in known}


def _defaults(name: str, overrides: list[str]) -> Any:
    """Return Hydra's list of the files of a recipe. Call it in ``_composition``."""
    from hydra.core.global_hydra import GlobalHydra
    from hydra.types import RunMode

    return GlobalHydra.instance().config_loader().compute_defaults_list(_config_name(name), overrides, RunMode.RUN)


def read(name: str, choices: Mapping[str, str] = NO_CHOICES) -> SourcedValue:
    """Merge the files of a recipe, and leave its references for ``references.with_arguments``.

    Args:
        name: the recipe.
        choices: options by group. They replace those of the recipe's defaults list, or are added at its end.

    Raises ConfigError if there is no such recipe, group or option, or if Hydra cannot read or compose the files.
    """
    overrides = _group_overrides(name, choices)
    source = RECIPE + name
    folders = search_path(name)
    files: list[SourcedValue] = []

    def take_file(content: dict[str, Any], config_name: str, table: str) -> dict[str, Any]:
        """Leave Hydra only its own settings. It would merge a dotted key beside its table, and a heading over it."""
        if own := {key: value for key, value in content.items() if key != "hydra"}:
            given = with_source(_plain(own, name), source)
            file = _file_of(config_name, folders)
            files.append(given if file is None else yaml_files.as_written(given, file, table))
        return {key: value for key, value in content.items() if key == "hydra"}

    with _composition(name):
        import hydra

        upstream.edit_hydra_files(take_file)
        hydra.compose(_config_name(name), overrides)
    return without_headings(functools.reduce(references.stacked, map(in_shape, files), with_source({}, source)))


def _file_of(config_name: str, folders: list[Path]) -> Path | None:
    return _in_folders(f"{config_name.removesuffix('.yaml')}.yaml", folders)


def compose(name: str, choices: Mapping[str, str] = NO_CHOICES) -> dict[str, Any]:
    """Compose a recipe into a tree of dictionaries with string keys, lists, scalars and None. Raises like read()."""
    return references.with_arguments(read(name, choices)).plain()


def origins(name: str, choices: Mapping[str, str] = NO_CHOICES) -> dict[str, OptionOrigin]:
    """Return the file and the reason of each option of a recipe. Raises like read()."""
    overrides = _group_overrides(name, choices)
    with _composition(name):
        merged = [(each.config_path, each.package) for each in _defaults(name, overrides).defaults]
    folders = search_path(name)
    files = [(_file_of(path, folders), table) for path, table in merged]
    return yaml_files.origins((file, table) for file, table in files if file is not None)


def show(name: str, choices: Mapping[str, str] = NO_CHOICES) -> str:
    """Return the composed recipe as equivalent TOML, with ``"null"`` for None. Raises like read()."""
    arguments = "".join(f" {group}={option}" for group, option in choices.items())
    heading = [f"The recipe {name}, composed.", "", f"    monarch-titan train {name}{arguments}"]
    return with_reasons(as_toml(compose(name, choices), heading), origins(name, choices))


def with_reasons(text: str, known: Mapping[str, OptionOrigin]) -> str:
    """Put the reason of each option above its line in TOML text. A table without a line passes it to its first key."""
    lines = text.split("\n")
    numbers = line_numbers(text)
    comments = dict[int, list[str]]()
    for path in sorted(known, key=len):
        if below := [number for name, number in numbers.items() if f"{name}.".startswith(f"{path}.")]:
            comments.setdefault(min(below), []).extend(f"# {line}".rstrip() for line in known[path].reason)
    return "\n".join(each for number, line in enumerate(lines, 1) for each in (*comments.get(number, ()), line))


def _group_overrides(name: str, choices: Mapping[str, str]) -> list[str]:
    """Return Hydra's overrides for the choices. Raises ConfigError for an unknown group or option."""
    if not choices:
        return []
    listed = groups(name)
    known = options(name)
    for group, option in choices.items():
        if group not in known:
            hint = _nearest(group, known, f"there are: {', '.join(known)}")
            raise ConfigError(f"there is no group {json.dumps(group)}; {hint}")
        if option not in known[group]:
            rule = f"be one of {', '.join(known[group])}"
            raise ConfigError(f"{group} must {rule}, got {json.dumps(option, ensure_ascii=False)}.")
    return [f"{'' if group in listed else '+'}{group}={quoted(option)}" for group, option in choices.items()]


@contextlib.contextmanager
def _composition(name: str) -> Generator[None]:
    """Set up Hydra on the search path of a recipe, and turn its errors into ConfigError."""
    # Imported late: this takes 0.1 s, and only recipes need it.
    import yaml
    from hydra.errors import HydraException
    from omegaconf.errors import OmegaConfBaseException

    try:
        with _hydra(search_path(name)):
            yield
    except RecursionError:
        rule = "a file includes itself, so give it another name than the recipe that it extends"
        raise ConfigError(f"the recipe {name} cannot be composed: {rule}.") from None
    except ConfigError:
        raise
    except (HydraException, OmegaConfBaseException, yaml.YAMLError, ValueError) as error:
        # Hydra hides an OmegaConf error behind one without a message.
        message = message_of(error if str(error) else error.__cause__ or error).rstrip(".")
        if type(error) is ValueError:  # Hydra's error for a defaults list with other types than it expects
            message += '; defaults is a list, and an option such as "on" or "8" needs quotes there'
        raise ConfigError(f"the recipe {name} cannot be composed: {message}.") from error


@contextlib.contextmanager
def _hydra(folders: list[Path]) -> Generator[None]:
    """Initialize Hydra for a block, then restore its global state: the calling program may use Hydra too."""
    first, *others = folders
    from hydra import initialize_config_dir
    from hydra.core.global_hydra import GlobalHydra
    from hydra.core.utils import JobRuntime
    from hydra.version import VersionBase

    outer = GlobalHydra.instance()
    version = VersionBase.instance()
    job = JobRuntime()
    before = outer.hydra, version.version_base, job.conf.copy()
    outer.clear()
    try:
        with initialize_config_dir(str(first), job_name="recipe", version_base="1.3"):
            # hydra.searchpath is not enough: it applies to groups, but not to the recipe itself.
            loader = GlobalHydra.instance().config_loader()
            for folder in others:
                loader.get_search_path().prepend("recipes", f"file://{folder}", anchor="schema")
            loader.repository.initialize_sources(loader.get_search_path())
            yield
    finally:
        GlobalHydra.set_instance(outer)
        outer.hydra, version.version_base, job.conf = before


def quoted(text: str) -> str:
    """Quote a string for Hydra's override grammar."""
    return "'" + text.replace("\\'", "\\\\'").replace("'", "\\'") + "'"


def _plain(value: Any, option: str) -> Any:
    """Convert all keys to strings: ``0:`` is a number in YAML, but not in TOML."""
    if isinstance(value, dict):
        table = {str(key): _plain(item, f"{option}.{key}") for key, item in value.items()}
        if len(table) < len(value):
            raise ConfigError.must(option, "have each key once", ", ".join(map(repr, value)))
        return table
    if isinstance(value, list):
        return [_plain(item, option) for item in value]
    return value


def _nearest(name: str, names: Collection[str], otherwise: str) -> str:
    near = [each for each in names if name and name in each][:3] or difflib.get_close_matches(name, names, n=3)
    return f"did you mean {' or '.join(near)}?" if near else f"{otherwise}."
