# @package _global_
# Checkpoints and patience for models of billions of parameters. The defaults are for ones that heal in seconds.
checkpoint:
  enable: true  # the same command continues from the newest one
  interval: 500
  keep_latest_k: 2  # of each replica; a checkpoint takes 20 bytes a parameter or more
fault_tolerance:
  process_group_timeout_ms: 600000  # a rank that heals reads 20 bytes a parameter of its shard from a peer's host
comm:
  init_timeout_seconds: 1800  # the first step compiles, and ranks of a replica heal at different speeds
