# @package _global_
# Tensors are sent in their own dtype.
