// The matrix products with a wider result, which GPUs have and the CPU lacks. The rehearsal needs them too.
#pragma once
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

// Runs mm(a, b, dtype) or addmm(sum, a, b, dtype, beta, alpha[, out]). Returns false for any other operator.
inline bool wide_product(const c10::OperatorHandle& op, torch::jit::Stack& stack) {
    if (!op.schema().overload_name().starts_with("dtype") || !op.schema().name().ends_with("mm")) return false;
    const int first = stack[2].isTensor();
    const auto type = stack[first + 2].toScalarType();
    at::Tensor result = stack[first].toTensor().to(type).matmul(stack[first + 1].toTensor().to(type));
    if (first) result.mul_(stack[5].toScalar()).add_(stack[0].toTensor(), stack[4].toScalar());
    stack = {stack.back().isTensor() ? stack.back().toTensor().copy_(result) : result};
    return true;
}
