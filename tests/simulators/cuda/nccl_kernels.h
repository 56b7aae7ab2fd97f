// NCCL's device code for the CPU.
#pragma once

// Tells the kernels which NCCL launches them. `function_ids` is its table ncclDevFuncRowToId.
void use_nccl(int version, const int* function_ids);

// Runs one launch to its end, or until its communicator is aborted.
void run_nccl_kernel(const char* arguments);
