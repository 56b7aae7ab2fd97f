"""Decides when replicas start, restart and end. It needs only the standard library and psutil."""
