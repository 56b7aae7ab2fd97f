"""The trainer of one rank: its clock, its state's parts and its loop, with ``sync``, ``state`` and ``checkpoints``."""
