# AMD's experiment under SLURM: Llama 3.1 8B on 16 x 8 MI300X, with an injected failure every 180 s.
#
# AMD states: Llama 3 8B, 16 hosts of 8 MI300, an outer step every 20 steps, and a failure of RCCL every 180 s.
# We assume: the MI300X, one replica per host, and TorchTitan's batch, learning rate and data. AMD gives no length.
# Our failures are not RCCL's: they kill one rank with SIGKILL, at random times.
defaults:
  - llama3_8b_diloco
  - override replicas: 16x8
  - _self_

dump_folder: outputs/llama3_8b_faults_mi300x
training:
  steps: 10000  # long enough for more than 50 failures
monarch:
  target_gpu: MI300X
  faults:
    mtbf_seconds: 180  # 0 gives the run without failures
