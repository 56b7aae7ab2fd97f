"""Decisions about replicas: launch, restart, hold, stop. Only the standard library and psutil."""
