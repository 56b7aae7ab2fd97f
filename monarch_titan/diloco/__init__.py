"""Outer steps: DiLoCo and local SGD. Start with ``diloco.py``."""
