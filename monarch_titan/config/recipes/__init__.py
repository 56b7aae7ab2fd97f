"""Composes recipes from YAML files with Hydra."""
