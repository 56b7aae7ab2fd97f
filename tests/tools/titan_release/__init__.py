"""Compares the imported TorchTitan with the record of a supported release. See CONTRIBUTING.md.

Each section of a record is a flat table of texts: ``options``, ``defaults`` and ``models`` from ``values.py``, and
``names`` and ``numbers`` from ``names.py``. ``stock.py`` writes the files' hashes, which the package itself needs.
"""
