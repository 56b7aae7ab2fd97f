# @package _global_
# All that a mixture of experts sends in FP8: FSDP's messages, tokens to their experts, and what replicas exchange.
defaults:
  - sharded
float8_comm:
  expert_dispatch: true
  between_replicas: true
