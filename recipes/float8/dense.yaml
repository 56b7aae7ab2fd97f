# @package _global_
# FP8 linear layers for a model without experts. See linear.yaml for the requirements.
torchtitan:
  converters:
    float8_linear:
      filter_fqns: [lm_head]
