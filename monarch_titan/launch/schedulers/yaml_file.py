"""The user's YAML files with scheduler settings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from monarch_titan.errors import ConfigError


def read_mapping(path: str, option: str, content: str) -> dict[str, Any]:
    """Return the mapping in the file that an option names; empty if ``path`` is empty. Raises ConfigError."""
    message = f'{option} must be a YAML file with {content}, got "{path}"'
    try:
        mapping = yaml.safe_load(Path(path).read_bytes()) if path else {}
    except OSError as error:
        raise ConfigError(f"{message}: {error.strerror}.", option=option) from error
    except yaml.YAMLError as error:
        raise ConfigError(f"{message}: {getattr(error, 'problem', 'invalid text')}.", option=option) from error
    if not isinstance(mapping, dict):
        raise ConfigError(f"{message}.", option=option)
    return mapping


def without_empty(value: Any) -> Any:
    """Remove the keys that have no value, such as a bare ``env:``."""
    if isinstance(value, dict):
        return {key: without_empty(item) for key, item in value.items() if item is not None}
    return [without_empty(item) for item in value] if isinstance(value, list) else value
