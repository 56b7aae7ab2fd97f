// Torch's check that the tensors of an operator are on one GPU.
#pragma once
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

// Refuses what a GPU refuses: tensors of several devices. A number may come from the host, unless it is written or an
// element of a list. So may the indices of x[...], whose list has another type. Returns the device, if there is one.
inline std::optional<c10::Device> check_devices(const c10::OperatorHandle& op, const torch::jit::Stack& stack) {
    const auto& schema = op.schema();
    std::optional<c10::Device> found;
    const auto look = [&](const at::Tensor& tensor, bool may_be_number) {
        if (!tensor.defined() || (tensor.is_cpu() && tensor.dim() == 0 && may_be_number)) return;
        if (!found) found = tensor.device();
        TORCH_CHECK(*found == tensor.device(), schema.name(), " was given tensors on ", *found, " and ", tensor.device());
    };
    const c10::IValue* const given = &*stack.end() - schema.arguments().size();
    for (size_t index = 0; index < schema.arguments().size(); index++) {
        const c10::AliasInfo* alias = schema.arguments()[index].alias_info();
        const bool is_written = alias != nullptr && alias->isWrite();
        if (given[index].isTensor()) look(given[index].toTensor(), !is_written);
        if (given[index].isTensorList())
            for (const at::Tensor& tensor : given[index].toTensorVector()) look(tensor, false);
    }
    return found;
}
