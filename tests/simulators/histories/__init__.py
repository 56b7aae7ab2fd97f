"""The real controller, trainers, stores and checkpoints in one process, in virtual time. A seed replays exactly.

What is played:
    ``history`` describes a run and its faults, ``generate`` draws one from a seed, and ``play`` runs it. ``faults``
    carries out each kind of fault. ``search`` plays many histories, and ``shrink`` shortens one that fails.
What is judged:
    ``tally`` is a model whose weights tell which forward passes have reached them. ``reading`` takes those weights
    from a trainer, and ``oracle`` and ``samples`` check the guarantees of docs/reference/failures.md. ``repeats``
    knows where that page lets a start end, and ``planted`` judges the search for a cause.
What is simulated:
    ``scheduler`` has the time, and runs one thread at a time. ``cluster``, ``network``, ``gloo`` and ``lighthouse``
    stand in for Monarch, sockets, collectives and TorchFT's servers. ``seams`` puts them in place.

Each replica has one rank: ``tests.simulators.soak`` has several, in real processes.
"""
