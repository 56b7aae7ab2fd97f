# @package _global_
# All replicas on this host.
monarch:
  scheduler: local
