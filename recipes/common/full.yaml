# @package _global_
# Checkpoints and a longer first step for models with billions of parameters.
checkpoint:
  enable: true  # the same command resumes from the newest one
  interval: 500
  keep_latest_k: 2
monarch:
  save_inner_optimizer: auto  # once for all replicas, so a checkpoint takes 16 bytes per parameter
profiler:
  enable_profiling: false  # some of TorchTitan's functions trace every rank every 100 steps
comm:
  init_timeout_seconds: 1800  # the first step compiles, and ranks of a replica heal at different speeds
debug:
  enable_structured_logging: false  # 15 kB per rank and step
