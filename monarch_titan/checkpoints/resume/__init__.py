"""Checks a configuration against its checkpoint, and adapts each to the other, at a start and at a restart."""
