"""Tests of the links between hosts, and the choice of the data network."""
