# @package _global_
# 32 replicas of 8 ranks, each replica on one host: 256 ranks.
monarch:
  num_replicas: 32
  hosts_per_replica: 1
  procs_per_host: 8
