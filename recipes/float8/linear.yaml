# @package _global_
# FP8 linear layers. They need torchao and at least NVIDIA Ada or Hopper, or AMD MI300.
torchtitan:
  converters:
    float8_linear:
      # The head and the routers stay in bfloat16: rounding there would change the choice of tokens and experts.
      filter_fqns: [lm_head, router.gate]
