"""Random failures against the real controller, the real trainers and TorchFT's real lighthouse.

``schedule`` draws the options and faults of a seed, ``play`` runs it, and ``promises`` checks what happened.
``judge`` shows the weights of ``model`` to the simulator's oracle. Only Monarch is left out: ``cluster`` forks the
ranks from a warm process, so that a failure costs about a second.
"""
