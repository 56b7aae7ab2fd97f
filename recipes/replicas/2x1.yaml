# @package _global_
# 2 replicas of 1 rank, each replica on one host: 2 ranks.
monarch:
  num_replicas: 2
  hosts_per_replica: 1
  procs_per_host: 1
