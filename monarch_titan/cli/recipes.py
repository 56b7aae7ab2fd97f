"""``monarch-titan recipes`` and its subcommands. The docstring of a command is its help text."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from monarch_titan.cli.arguments import PROGRAM, add, choices, completed, model_options, recipe_names, write_new
from monarch_titan.config.toml_text import as_toml
from monarch_titan.errors import ConfigError


def add_recipe_commands(commands: Any) -> None:
    """Add ``recipes``, ``recipes show`` and ``recipes copy``."""
    command = add(commands, recipes)
    more = command.add_subparsers(metavar="show | copy")
    for function, help_ in ((recipes_show, "to print"), (recipes_copy, "to copy")):
        command = add(more, function, function.__name__.removeprefix("recipes_"))
        completed(command.add_argument("name", nargs="?", metavar="NAME", help=f"the recipe {help_}"), recipe_names)
        if function is recipes_copy:
            command.add_argument("file", metavar="FILE", help="TOML file to create")
        choice = "group choices, such as cluster=slurm; for a copy or a published model also KEY=VALUE"
        model_options(command)
        completed(
            command.add_argument("overrides", nargs="*", default=[], metavar="GROUP=OPTION", help=choice), choices
        )


def recipes(options: argparse.Namespace) -> int:
    """List, show or copy recipes.

    Recipes are found in MONARCH_TITAN_RECIPES, in ./recipes and in this package.
    """
    from monarch_titan.config.recipes.composition import available

    listed = available()
    width = max(len(recipe.name) for recipe in listed)
    for recipe in listed:
        print(f"{recipe.name:<{width}}  {recipe.summary}")
    return 0


def recipes_show(options: argparse.Namespace) -> int:
    """Print a recipe as TOML."""
    from monarch_titan.config.recipes import composition

    choices, rest = composition.split(options.overrides, options.name or "")
    if (text := _for_published_model(options)) is None and rest:
        raise ConfigError(f"{rest[0]!r} must be group=option; other options are for train and for recipes copy.")
    print(text or composition.show(options.name, choices), end="")
    return 0


def recipes_copy(options: argparse.Namespace) -> int:
    """Write a recipe to a TOML file that you can edit."""
    from monarch_titan.cli.recipe_as_toml import copy_of

    write_new(options.file, _for_published_model(options) or copy_of(options.name, options.overrides, options.file))
    print(f"{PROGRAM}: wrote {options.file}", file=sys.stderr)
    return 0


def _for_published_model(options: argparse.Namespace) -> str | None:
    """Return the options that are chosen for ``torchtitan.model``, or None if the recipe has no such model."""
    from monarch_titan.config import pretrained_defaults
    from monarch_titan.config.loader import find, load_given, names_model
    from monarch_titan.config.recipes import composition

    choices, _ = composition.split(options.overrides, options.name or "")
    if options.name and not names_model(composition.read(options.name, choices)):
        return None
    given = find(options.name, options.overrides)
    # Without this setting, the file keeps working when monarch.num_replicas is raised.
    settings = [row for row in load_given(given).settings if row.new != "fault_tolerance.enable"]
    heading = ["Options with a comment were chosen for this model and this hardware."]
    return as_toml(pretrained_defaults.with_settings(given, settings).as_written(), heading, settings)
