"""Translate a legacy file, written for TorchTitan 0.1 to 0.2.2, to the option names of TorchTitan 0.3.

Every key gets a status: applied under its new name, not applied with a reason, or refused. The rules are in
``legacy_options.py``. New names may be mixed with legacy names, so a legacy file can set newer options and the
command line accepts both. The source with the higher precedence wins under any name.

If one file sets an option under two names, the name that only 0.3 has wins, and otherwise the later line. The other
value is reported as not applied.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from monarch_titan.config import legacy_options
from monarch_titan.config.legacy_options import DEFAULTS, FAULT_TOLERANCE_DEFAULTS, FLUX, TABLE, TranslationRule
from monarch_titan.config.sources import COMMAND_LINE
from monarch_titan.errors import ConfigError, closest, did_you_mean
from monarch_titan.options.given import NO_EFFECT, OptionStatus, SourcedValue, leaves, lookup, with_source
from monarch_titan.options.settings import Settings
from monarch_titan.titan import installed

LEGACY_SOURCE = "TorchTitan 0.1 and 0.2"
"""The source that messages name for a legacy default."""

OLD_NAMES = {key for key, rule in TABLE.items() if rule.to != key}
"""Keys that identify a legacy file, unless they are in ``SHARED``."""

TYPES = {bool: "true or false", int: "a number", str: "a string", list: "a list"}
"""The description of each type in messages."""

SHARED = {"activation_checkpoint.mode", "fault_tolerance.replica_id", "fault_tolerance.group_size"}
NATIVE_SECTIONS = ("monarch", "torchtitan")
CUSTOM_MODULE_KEYS = ("job.custom_config_module", "experimental.custom_args_module", "experimental.custom_import")


@dataclass(kw_only=True, slots=True)
class LegacyTranslation:
    native: SourcedValue
    """The options under their new names."""

    rows: list[OptionStatus] = field(default_factory=list)

    def raise_refused(self) -> None:
        """Raise ConfigError for the first key that was refused."""
        for row in self.rows:
            if row.status == "refused":
                raise ConfigError(row.reason, where=row.where)


def is_legacy(given: SourcedValue) -> bool:
    """Return whether the options come from a legacy file. Raises ConfigError if the model is named in both ways."""
    chosen = given.value.get("torchtitan")
    if chosen is not None:
        model = given.value.get("model")  # TorchTitan 0.4 has a table of this name, too
        if model and (not isinstance(model.value, dict) or any(f"model.{key}" in TABLE for key in model.value)):
            rule = (
                "[model] is how TorchTitan 0.2 names a model and [torchtitan] how later releases do; keep one of them"
            )
            raise ConfigError(f"{rule}.", where=model.where)
        return False
    return any(key in OLD_NAMES and key not in SHARED for key, _ in leaves(given))


def translate(given: SourcedValue) -> LegacyTranslation:
    """Translate the options to their new names and add the legacy defaults."""
    return _Translator(given).run()


class _Translator:
    def __init__(self, given: SourcedValue) -> None:
        self._given = given
        empty = {key.rpartition(".")[0] for key in TABLE | FLUX}  # these tables are ignored if they are empty
        self._items = {key: item for key, item in leaves(given) if item.value != {} or key not in empty}
        self._flux = self._plain("model.name", "llama3") == "flux"
        self._rules = TABLE | FLUX if self._flux else TABLE
        self._settings = Settings(given.source, last_wins=True)
        self._rows: list[OptionStatus] = []

    def run(self) -> LegacyTranslation:
        for path, value in self._defaults().items():
            self._default(path, value, f"default of {LEGACY_SOURCE}")
        self._translate_converters()
        native_items = []
        for key, item in self._items.items():
            if key in self._rules:
                self._translate_key(key, item, self._rules[key])
            elif self._accept_native(key, item):
                native_items.append((key, item))
        for key, item in native_items:
            self._apply_native(key, item)
        return LegacyTranslation(native=self._settings.table(), rows=list(self._final_rows()))

    def _final_rows(self) -> Iterator[OptionStatus]:
        """Yield the rows, with a key as not applied if other keys have replaced all its values."""
        paths = self._settings.paths
        reasons = self._settings.reasons
        for row in self._rows:
            if not row.new or row.new in paths[row.old]:
                yield row
            elif row.old and not paths[row.old]:
                yield dataclasses.replace(row, new="", status="not applied", reason=reasons[row.old])

    def _plain(self, key: str, default: Any = None) -> Any:
        return self._items[key].plain() if key in self._items else default

    def _legacy_value(self, key: str) -> Any:
        """Return the value, or the legacy default, of an option that others depend on."""
        has_replicas = "monarch" in self._given.value
        method = "none" if legacy_options.METHOD in self._defaults() else "diloco"
        absent = legacy_options.CONDITION_DEFAULTS | {
            legacy_options.METHOD: method,
            "fault_tolerance.enable": has_replicas,
        }
        value = self._plain(key, absent[key])
        return legacy_options.method_name(value) if key == legacy_options.METHOD else value

    def _without_tensor_parallel(self) -> bool:
        """Return whether tensor parallelism and compilation are both off. 0.3 rejects async TP even then."""
        compiled = self._plain("compile.enable") or self._plain("training.compile")
        return not compiled and self._plain("parallelism.tensor_parallel_degree", 1) == 1

    def _default(self, path: str, value: Any, reason: str) -> None:
        self._settings.put("", path, with_source(value, LEGACY_SOURCE, layer=-1))
        self._rows.append(OptionStatus(old="", new=path, value=value, status="default", reason=reason))

    # One key ---------------------------------------------------------------------------------------------------------

    def _translate_key(self, key: str, item: SourcedValue, rule: TranslationRule) -> None:
        if rule.when is not None and (current := self._legacy_value(rule.when[0])) not in rule.when[1]:
            return self._not_applied(key, item, f"it has no effect with {rule.when[0]} = {json.dumps(current)}")
        match key:
            case "model.name":
                return self._translate_model(item)
            case "model.flavor":
                return self._translate_flavor(item)
            case "model.converters":
                return None  # handled by _translate_converters
            case "fault_tolerance.group_size":
                return self._check_group_size(item)
            case "checkpoint.initial_load_in_hf_quantized":
                self._default_quantized_path(item)
            case "parallelism.enable_async_tensor_parallel" if self._without_tensor_parallel():
                return self._not_applied(key, item, "it has no effect with parallelism.tensor_parallel_degree = 1")
        value = item.plain()
        if key == "model.tokenizer_path" and "model.hf_assets_path" in self._items:
            return self._not_applied(key, item, "model.hf_assets_path replaced it")
        if rule.types and type(value) not in rule.types:
            return self._refuse(key, item, f"be {TYPES[rule.types[0]]}")
        if value and rule.converter and rule.converter not in self._named_converters():
            return self._not_applied(key, item, "model.converters does not enable float8 for linear layers")
        if rule.only is not None and not any(value == allowed for allowed in rule.only):
            return self._refuse(key, item, rule.reason)
        if not rule.to:
            asks_nothing = value in (None, False, "", []) or rule.only is not None
            return self._not_applied(key, item, NO_EFFECT if asks_nothing else rule.reason)
        if rule.value is not None:
            try:
                changed = rule.value(value)
            except ValueError as error:
                return self._refuse(key, item, str(error))
            if changed != value:
                item = dataclasses.replace(with_source(changed, item.source, layer=item.layer), line=item.line)
                return self._apply(key, rule.to, item, rule.reason)
        return self._apply(key, rule.to, item)

    def _apply(self, key: str, path: str, item: SourcedValue, reason: str = "") -> None:
        self._settings.put(key, path, item)
        self._rows.append(OptionStatus.applied(key, path, item, reason))
        if self._flux and (tokenizer := legacy_options.ENCODERS.get(key)):
            self._settings.put(key, tokenizer, item)
            self._rows.append(OptionStatus.applied(key, tokenizer, item))

    def _apply_native(self, key: str, item: SourcedValue) -> None:
        """Apply a key that has its new name. A list replaces what old names have set in it.

        If a source with a higher precedence sets a different value in the list under an old name, that value is
        refused: the old name does not say which item of the user's list it means.
        """
        settings = self._settings
        for path in settings.below(key) if isinstance(item.value, list) else ():
            value = settings.items[path]
            listed = lookup(item, path.removeprefix(f"{key}."), item)
            if value.layer > listed.layer and value.plain() != listed.plain():
                self._refuse(settings.keys[path], value, f"be set in the list {key} (from {item.where})")
            settings.drop(path, f"{key} overrides it")
        self._apply(key, key, item)

    def _not_applied(self, key: str, item: SourcedValue, reason: str) -> None:
        value = item.plain()
        self._rows.append(
            OptionStatus(old=key, new="", value=value, status="not applied", reason=reason, where=item.where)
        )

    def _refuse(self, key: str, item: SourcedValue, rule: str) -> None:
        value = item.plain()
        message = f"{key} must {rule}, got {value!r}."
        self._rows.append(
            OptionStatus(old=key, new="", value=value, status="refused", reason=message, where=item.where)
        )

    # Keys that are not in the table ----------------------------------------------------------------------------------

    def _accept_native(self, key: str, item: SourcedValue) -> bool:
        """Return whether a key without a rule is a native option. If it is not, record its status."""
        section = key.split(".", maxsplit=1)[0]
        if section in NATIVE_SECTIONS:
            return True
        sections = {name.split(".")[0] for name in self._rules}
        options = installed.options()
        native = options.native_paths("flux", "flux-dev") if self._flux else options.native_paths()
        names = re.sub(r"\.\d+(?=\.|$)", ".0", key)
        above = {names[: dot.start()] for dot in re.finditer(r"\.", names)}
        tables = {path.rpartition(".")[0] for path in native} - {"optimizer.param_groups.0.optimizer_kwargs"}
        if names in native or above & (native - tables):
            return True
        known = [*self._rules, *(path for path in native if "." in path)]
        prefix = key.rpartition(".")[0]
        siblings = [name for name in known if name.rpartition(".")[0] == prefix]
        near = closest(key, siblings, cutoff=0.85)
        if (custom := self._custom_module()) and (section not in sections or not near):
            self._not_applied(key, item, f"it belongs to {custom}, which TorchTitan 0.3 does not read")
            return False
        hint = did_you_mean(key, [near] if near else known, f"there are the sections {', '.join(sorted(sections))}.")
        message = f"unknown option {key}; {hint}"
        self._rows.append(
            OptionStatus(old=key, new="", value=item.plain(), status="refused", reason=message, where=item.where)
        )
        return False

    def _custom_module(self) -> str:
        """Return the third-party module that defines extra sections, if any. TorchTitan's extensions have rules."""
        modules = [self._plain(key) or "" for key in CUSTOM_MODULE_KEYS]
        return next(
            (name for name in modules if isinstance(name, str) and name and not name.startswith("torchtitan.")), ""
        )

    # Keys that are read together -------------------------------------------------------------------------------------

    def _defaults(self) -> dict[str, Any]:
        defaults = {"torchtitan.module": "llama3", "torchtitan.flavor": "debugmodel"} | DEFAULTS
        if not self._flux:
            defaults["torchtitan.attn_backend"] = "flex"
        if any(key.startswith("optimizer.beta") for key in self._items):
            defaults["optimizer.param_groups.0.optimizer_kwargs.betas"] = [0.9, 0.95]
        if self._file_sets("fault_tolerance"):
            defaults |= FAULT_TOLERANCE_DEFAULTS
            if "fault_tolerance.sync_steps" in self._items or "monarch" in self._given.value:
                del defaults["fault_tolerance.semi_sync_method"]  # these options imply this package's default, DiLoCo
        if "monarch" not in self._given.value:
            defaults["fault_tolerance.enable"] = False
        return defaults

    def _file_sets(self, section: str) -> bool:
        """Return whether a file sets a legacy option of the section, which activates the section's legacy defaults."""
        given = (key for key, item in self._items.items() if item.source != COMMAND_LINE)
        return any(key.startswith(f"{section}.") and key in self._rules for key in given)

    def _translate_model(self, item: SourcedValue) -> None:
        name = item.plain()
        if reason := legacy_options.UNSUPPORTED_MODELS.get(name):
            return self._refuse("model.name", item, f"be one of {', '.join(legacy_options.MODELS)}: {reason}")
        if name not in legacy_options.MODELS:
            near = closest(str(name), legacy_options.MODELS)
            hint = f" (did you mean {near}?)" if near else ""
            return self._refuse("model.name", item, f"be one of {', '.join(legacy_options.MODELS)}{hint}")
        module = dataclasses.replace(item, value=legacy_options.MODELS[name])
        return self._apply("model.name", "torchtitan.module", module)

    def _translate_flavor(self, item: SourcedValue) -> None:
        """Split a flavor such as ``8B_flex`` into the flavor ``8B`` and the attention backend ``flex``."""
        kernel = re.fullmatch(r"(.+?)_(flex|varlen)(_attn)?", str(item.plain()))
        if kernel is None:
            return self._apply("model.flavor", "torchtitan.flavor", item)
        self._apply("model.flavor", "torchtitan.attn_backend", dataclasses.replace(item, value=kernel[2]))
        return self._apply("model.flavor", "torchtitan.flavor", dataclasses.replace(item, value=kernel[1]))

    def _translate_converters(self) -> None:
        """Enable the converters in ``model.converters``, and disable converters that are only configured."""
        key = "model.converters"
        item = self._items.get(key)
        named = item.plain() if item is not None else []
        named = [named] if isinstance(named, str) else named
        if item is not None and not isinstance(named, list):
            return self._refuse(key, item, "be a list of converters")
        chosen = []
        for name in named:
            assert item is not None
            if reason := legacy_options.UNSUPPORTED_CONVERTERS.get(name):
                self._refuse(key, item, f"name no {name}: {reason}")
            elif name not in legacy_options.CONVERTERS:
                self._refuse(key, item, f"name only {', '.join(legacy_options.CONVERTERS)}")
            else:
                chosen.append(legacy_options.CONVERTERS[name])
        for table in dict.fromkeys(legacy_options.CONVERTERS.values()):
            if item is not None and table in chosen:
                self._apply(
                    key, f"torchtitan.converters.{table}.enable", dataclasses.replace(item, value=True, text=None)
                )
            elif any(self._configures(table)):
                self._default(f"torchtitan.converters.{table}.enable", False, "model.converters does not name it")
        if item is not None and not named:
            self._not_applied(key, item, "it names none")
        recipe = f"{legacy_options.LINEAR}.recipe_name"
        given = any(key in self._rules and self._rules[key].to == recipe for key in self._items)
        if item is not None and "float8_linear" in chosen and not given:
            self._not_applied(
                key, item, "without a recipe_name float8 scaled whole tensors; TorchTitan 0.3 scales their rows"
            )
        return None

    def _default_quantized_path(self, item: SourcedValue) -> None:
        """Default the path of quantized weights to the tokenizer's folder. TorchTitan 0.3 requires a path."""
        assets = self._items.get("model.hf_assets_path")
        path = "checkpoint.initial_load_path"
        if item.plain() and assets is not None and path not in self._items:
            absolute = dataclasses.replace(assets, value=legacy_options.absolute(assets.plain()))
            self._apply("model.hf_assets_path", path, absolute)

    def _named_converters(self) -> set[str]:
        named = self._plain("model.converters", [])
        named = named if isinstance(named, list) else [named]
        return {table for name, table in legacy_options.CONVERTERS.items() if name in named}

    def _configures(self, table: str) -> Iterable[bool]:
        return (
            self._rules[key].to.startswith(f"torchtitan.converters.{table}.")
            for key in self._items
            if key in self._rules
        )

    def _check_group_size(self, item: SourcedValue) -> None:
        """Check that ``fault_tolerance.group_size`` is the number of replicas. It is often mistaken for their size."""
        key = "fault_tolerance.group_size"
        replicas = self._plain("monarch.num_replicas", 1)
        if type(item.plain()) is int and item.plain() in (0, replicas):
            return self._not_applied(key, item, f"it is derived: the number of replica groups, {replicas}")
        rule = f"be the number of replica groups, monarch.num_replicas ({replicas}), and can be left out"
        return self._refuse(key, item, rule)
