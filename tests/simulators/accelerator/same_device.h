// Torch's check that the tensors of an operator are on one GPU. tests/simulators/cuda needs it too.
#pragma once
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

// Refuses what a GPU refuses: tensors of several devices. Numbers and indices may come from the host.
// Returns the device, unless there are only those.
inline std::optional<c10::Device> check_devices(const c10::OperatorHandle& op, const torch::jit::Stack& stack) {
    const auto& schema = op.schema();
    const bool indexes = schema.name().find("index") != std::string::npos;
    std::optional<c10::Device> found;
    const auto look = [&](const at::Tensor& tensor) {
        if (!tensor.defined() || (tensor.is_cpu() && (tensor.dim() == 0 || indexes))) return;
        if (!found) found = tensor.device();
        TORCH_CHECK(*found == tensor.device(), schema.name(), " was given tensors on ", *found, " and ", tensor.device());
    };
    for (auto value = stack.end() - ptrdiff_t(schema.arguments().size()); value != stack.end(); ++value) {
        if (value->isTensor()) look(value->toTensor());
        if (value->isTensorList())
            for (const at::Tensor& tensor : value->toTensorVector()) look(tensor);
    }
    return found;
}
