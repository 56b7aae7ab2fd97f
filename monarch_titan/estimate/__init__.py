"""Estimate the memory and speed of a full-size job without its hardware."""
