# @package _global_
# 4 replicas of 8 ranks, each replica on one host: 32 ranks.
monarch:
  num_replicas: 4
  hosts_per_replica: 1
  procs_per_host: 8
