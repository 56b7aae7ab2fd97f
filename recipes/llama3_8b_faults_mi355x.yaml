# AMD's experiment under Kubernetes: Llama 3.1 8B on 32 x 8 MI355X, with injected failures.
#
# AMD states: the experiment of llama3_8b_faults_mi300x, enlarged to 32 hosts of 8 MI355.
# We assume: the MI355X, and that recipe's settings. AMD gives no rate of failures for this run.
# Our failures are not RCCL's: they kill one rank with SIGKILL, at random times.
defaults:
  - llama3_8b_faults_mi300x
  - override replicas: 32x8
  - override cluster: kubernetes
  - _self_

dump_folder: outputs/llama3_8b_faults_mi355x
monarch:
  target_gpu: MI355X
  kubernetes:  # image and pvc are yours
    resources: {amd.com/gpu: "8", cpu: "96", memory: 1500Gi}  # of a pod; the CPUs and the memory are our assumption
