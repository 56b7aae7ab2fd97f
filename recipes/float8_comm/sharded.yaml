# @package _global_
# FP8 for FSDP's all-gather and reduce-scatter, except for norms, routers, embeddings and the head.
float8_comm:
  all_gather: true
  reduce_scatter: true
