"""Adapter for TorchTitan 0.4, and for the later releases that ``installation/titan_releases.py`` gives to it.

What its modules say of 0.4 also holds for those, except where they ask ``titan/moved_names.py``.
"""
