"""The trainer of one rank: its roles, data positions and callbacks, with ``sync``, ``state`` and ``checkpoints``."""
