"""Fixtures of several unit tests."""

from tests.support.stores import new_store  # noqa: F401
