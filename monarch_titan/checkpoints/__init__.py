"""The files of checkpoints: on disk in ``folder``, and uploaded in ``bucket``.

A rank writes and loads them in ``training.saving``, and ``resume`` chooses the one to start from.
"""
