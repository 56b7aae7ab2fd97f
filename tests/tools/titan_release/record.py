"""Makes, stores and compares records."""

import contextlib
import importlib
import importlib.util
import itertools
import json
import logging
import lzma
from collections import defaultdict
from pathlib import Path

from monarch_titan.errors import one_line
from monarch_titan.installation import stock
from monarch_titan.titan.compat import install_cpu_device
from tests.tools.titan_release import names, values
from tests.tools.titan_release.stock import trains_in_its_own_way

TITLES = {
    "unread": "What could not be imported or built, and so was not compared",
    "options": "Options of a job",
    "defaults": "Defaults of components",
    "models": "Constants of models",
    "numbers": "Numbers in the code of models and components",
    "names": "Names that this package may use",
}


def path_of(release):
    return Path(__file__).with_name("records") / f"{release.version}.json.xz"


def read(release):
    return json.loads(lzma.decompress(path_of(release).read_bytes()))


def write(release, record):
    path_of(release).write_bytes(lzma.compress(json.dumps(record, indent=0, sort_keys=True).encode()))


def files(package="torchtitan"):
    """Return module -> file for a package that may be installed, or a copy on the path."""
    if (spec := importlib.util.find_spec(package)) is None:
        return {}
    folder = Path(spec.origin).parent
    return {stock.module_of(file.relative_to(folder.parent)): file for file in sorted(folder.rglob("*.py"))}


def make():
    """Return the record of the imported TorchTitan. This uses no adapter, because none may work with it."""
    record = {section: {} for section in TITLES}

    @contextlib.contextmanager
    def noting_errors(subject):
        try:
            yield
        except Exception as error:  # noqa: BLE001 (an unknown release may fail in any way)
            record["unread"][subject] = one_line(error)

    logging.disable(logging.WARNING)
    with noting_errors("the CPU as a device"):
        install_cpu_device()
    with noting_errors("options"):
        record["options"].update(values.options(importlib.import_module("torchtitan.trainer").Trainer.Config))
    for module, file in files().items():
        if {"tests", "scripts", "inference"} & set(module.split(".")):
            continue
        if module.startswith(("torchtitan.models.", "torchtitan.components.")):
            record["numbers"].update(names.numbers(module, file))
        is_stock = not trains_in_its_own_way(module, file)
        if is_stock or ".torchft" in module or ".transformers_modeling_backend" in module:
            record["names"].update(names.defined(module, file))
        if not is_stock:
            continue
        with noting_errors(module):
            imported = importlib.import_module(module)
            record["defaults"].update(values.defaults(imported, module))
            is_family = module.rpartition(".")[0] == "torchtitan.models"
            for flavor, build in values.flavors(imported).items() if is_family else ():
                with noting_errors(f"{module}[{flavor}]"):
                    record["models"].update(values.constants(build(), f"{module}[{flavor}]"))
    return record


def differences(before, now, adapter):
    """Return title -> lines for what has vanished or changed. What is new is listed only where a user can set it."""
    lines = {section: [] for section in TITLES}
    lines["unread"] = [f"{name}: {error}" for name, error in now["unread"].items() if name not in before["unread"]]
    unread = tuple(name + end for name in now["unread"] for end in ".[")
    for section in ("options", "defaults", "models"):
        changes = _changes(before[section], now[section])
        compared = {name: text for name, text in changes if not f"{name}.".startswith(unread)}
        lines[section] = [] if section in now["unread"] else _by_flavors(compared)
    lines["options"] += [
        f"{name} is new: {text}" for name, text in now["options"].items() if name not in before["options"]
    ]
    numbers = _changes(before["numbers"], now["numbers"])
    lines["numbers"] = [f"{name} {text}" for name, text in numbers if name in now["numbers"]]
    places = names.used(adapter)
    for name, text in _changes(before["names"], now["names"]):
        if place := places.get(_spelled_in_code(name)):
            lines["names"].append(f"{name} {text} ({place})")
        elif name in before["defaults"] and name.startswith(unread):  # this is all that can be said of that default
            lines["defaults"].append(f"{name} {text}")
    return {TITLES[section]: found for section, found in lines.items() if found}


def _spelled_in_code(dotted):
    """Return the word by which code uses a name. For a constructor or another special method, that is its class."""
    return next(part for part in reversed(dotted.split(".")) if part != "Config" and not part.endswith("__"))


def _changes(before, now):
    for name, old in before.items():
        parent = name.rpartition(".")[0]
        if name in now and now[name] != old:
            yield name, "was {}, and is {}".format(*_around_difference(old, now[name]))
        elif name not in now and (parent in now or parent not in before or name.rpartition(".")[2].startswith("_")):
            yield name, "has vanished"


def _around_difference(*texts, width=100):
    """Shorten long texts, such as the initializers of all layers, to the part in which they first differ."""
    equal = list(itertools.takewhile(lambda pair: pair[0] == pair[1], zip(*texts, strict=False)))
    start = max(0, len(equal) - width // 2) if max(map(len, texts)) > width else 0
    shown = [text[start : start + width] + ("..." if text[start + width :] else "") for text in texts]
    return [f"...{text}" if start else text for text in shown]


def _by_flavors(changes):
    """Return a line for each change. One line names all flavors of a family that share it."""
    flavors = defaultdict(list)
    lines = []
    for name, text in changes.items():
        family, _, rest = name.partition("[")
        flavor, _, path = rest.partition("]")
        if flavor:
            flavors[family, path, text].append(flavor)
        else:
            lines.append(f"{name} {text}")
    return lines + [f"{family}[{', '.join(each)}]{path} {text}" for (family, path, text), each in flavors.items()]


def edited_modules(release):
    """Return the stock modules with other contents. A record does not show a change of their logic."""
    present = files() | files("torchtitan_recipes")
    hashes = stock.releases()[release.version].stock
    return [module for module, released in hashes.items() if stock.file_hash(present.get(module, "")) != released]
