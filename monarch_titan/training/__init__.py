"""The trainer of one rank: its clock and its loop, and a folder for each subject such as ``sync`` or ``batches``."""
