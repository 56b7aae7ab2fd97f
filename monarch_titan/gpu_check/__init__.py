"""Tests of this host's GPUs: whether they compute correctly, communicate and train."""
