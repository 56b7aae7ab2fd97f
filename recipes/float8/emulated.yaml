# @package _global_
# Linear layers round to FP8 and multiply in float32. This is slow, but needs only torchao and no GPU.
torchtitan:
  converters:
    float8_linear:
      filter_fqns: [lm_head, router.gate]
      emulate: true
