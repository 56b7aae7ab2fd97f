# @package _global_
# 8 replicas of 16 hosts with 8 ranks each: 1,024 ranks on 128 hosts.
monarch:
  num_replicas: 8
  hosts_per_replica: 16
  procs_per_host: 8
