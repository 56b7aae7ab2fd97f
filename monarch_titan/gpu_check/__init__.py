"""Tests of this host's GPUs, and of the links between a cluster's hosts."""
