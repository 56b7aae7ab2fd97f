# @package _global_
# 2 replicas of 2 ranks, each replica on one host: 4 ranks.
monarch:
  num_replicas: 2
  hosts_per_replica: 1
  procs_per_host: 2
