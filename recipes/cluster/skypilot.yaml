# @package _global_
# Cloud hosts from SkyPilot.
monarch:
  scheduler: skypilot
