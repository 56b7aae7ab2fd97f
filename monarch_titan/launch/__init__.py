"""Allocation of hosts for replicas: ``schedulers``, their ``agents``, and the ``network`` between them."""
