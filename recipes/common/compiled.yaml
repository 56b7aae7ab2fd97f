# @package _global_
# TorchTitan's best figures are for a compiled model, and it advises compilation for FP8 experts.
compile:
  enable: true
  components: [model, loss]
