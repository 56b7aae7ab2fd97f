# @package _global_
# 3 replicas of 2 ranks, each replica on one host: 6 ranks.
monarch:
  num_replicas: 3
  hosts_per_replica: 1
  procs_per_host: 2
