# @package _global_
# FP8 for FSDP, expert dispatch and the exchange between replicas.
defaults:
  - sharded
float8_comm:
  expert_dispatch: true
  between_replicas: true
