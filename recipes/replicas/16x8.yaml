# @package _global_
# 16 replicas of 8 ranks, each replica on one host: 128 ranks.
monarch:
  num_replicas: 16
  hosts_per_replica: 1
  procs_per_host: 8
