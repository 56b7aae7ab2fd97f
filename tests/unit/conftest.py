"""Fixtures of several unit tests."""

from tests.unit.stores import new_store  # noqa: F401
