# @package _global_
# FP8 linear layers and experts. See linear.yaml for the requirements.
defaults:
  - linear
torchtitan:
  converters:
    float8_grouped_experts: {}
