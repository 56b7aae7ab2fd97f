// Torch's operators for the stand-in's devices, whose kernels cannot run: those of the CPU compute instead.
//
// Copies and fills, which are all that an exchange needs, are queued on the stream. Any other operator waits for it.
// The allocator, streams, events and collectives stay torch's own. __init__.py lists the checks that come with a kernel.
#define AT_PER_OPERATOR_HEADERS  // those of all operators add 10 s to compiling
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_scaled_dot_product_attention_math.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/library.h>

#include <set>

#include "same_device.h"
#include "wide_product.h"

extern "C" int cudaLaunchHostFunc(void* stream, void (*function)(void*), void* data);
extern "C" int cudaGetLastError();

namespace {

// Torch asks for the thread's last error after each launch, and so finds that of any earlier call that has failed.
void check_launch() {
    const int error = cudaGetLastError();
    TORCH_CHECK(error == 0, "CUDA error ", error, " at a launch");
}

// They launch no kernel, or they do it through fill_ and copy_.
const std::set<std::string> kUnchanged = {
    "aten::_local_scalar_dense", "aten::_reshape_alias", "aten::as_strided", "aten::empty", "aten::empty_strided",
    "aten::is_set_to", "aten::record_stream", "aten::resize_", "aten::set_", "aten::unfold", "aten::view",
    "aten::view_as_complex", "aten::view_as_real", "aten::zero_"};

// The same memory as a tensor of the CPU. Like a kernel, it does not keep that memory allocated.
at::Tensor on_host(const at::Tensor& tensor) {
    at::Tensor view = at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(),
                                    tensor.options().device(at::kCPU));
    view._set_conj(tensor.is_conj());
    return view;
}

c10::Stream stream_of(const at::Tensor& tensor) { return c10::impl::VirtualGuardImpl(at::kCUDA).getStream(tensor.device()); }

void enqueue(const c10::Stream& stream, std::function<void()> work) {
    using Work = decltype(work);
    check_launch();
    cudaLaunchHostFunc(stream.native_handle(), [](void* owned) { (*std::unique_ptr<Work>(static_cast<Work*>(owned)))(); },
                       new Work(std::move(work)));
}

at::Tensor& fill(at::Tensor& self, const at::Scalar& value) {
    if (self.numel()) enqueue(stream_of(self), [view = on_host(self), value] { view.fill_(value); });
    return self;
}

at::Tensor& copy(at::Tensor& to, const at::Tensor& from, bool non_blocking) {
    const bool is_memcpy = to.is_contiguous() && from.is_contiguous() && to.dtype() == from.dtype() &&
                           to.sizes() == from.sizes() && to.is_conj() == from.is_conj();
    if (is_memcpy || to.numel() == 0 || from.is_meta() || to.is_meta()) return at::native::copy_(to, from, non_blocking);
    const c10::Stream stream = stream_of(to.is_cuda() ? to : from);
    enqueue(stream, [output = on_host(to), input = on_host(from).expand(to.sizes())] { output.copy_(input); });
    if (to.device() != from.device()) stream.synchronize();
    return to;
}

at::Tensor copy_and_resize(const at::Tensor& from, const at::Tensor& to) { return to.resize_(from.sizes()).copy_(from); }

// Returns a generator of the CPU whose numbers follow from the seed and the offset of a GPU's, and advances that one.
at::Generator on_host(at::Generator generator, int64_t numbers) {
    const uint64_t offset = generator.get_offset();
    generator.set_offset(offset + (numbers + 7) / 4 * 4);
    return at::detail::createCPUGenerator(generator.current_seed() * 0x9e3779b97f4a7c15u + offset);
}

void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    const std::optional<c10::Device> device = check_devices(op, *stack);
    check_launch();
    if (wide_product(op, *stack)) return;
    const auto& arguments = op.schema().arguments();
    c10::IValue* const given = &*stack->end() - arguments.size();
    for (size_t index = 0; index < arguments.size(); index++) {
        if (arguments[index].type()->str().find("Generator") == std::string::npos) continue;
        const at::Generator& usual = at::globalContext().defaultGenerator(at::kCUDA);
        const int64_t numbers = given->isTensor() ? given->toTensor().numel() : 0;
        given[index] = on_host(given[index].isNone() ? usual : given[index].toGenerator(), numbers);
    }
    at::native::cpu_fallback(op, stack);
    // The fallback leaves a result on the device of the first argument, which is the CPU in 1 - x.
    for (auto result = stack->end() - op.schema().returns().size(); result != stack->end(); ++result)
        if (result->isTensor() && result->toTensor().is_cpu()) *result = result->toTensor().to(device.value_or(at::kCUDA));
}

// Attention and RMSNorm choose fused kernels before they are dispatched, and the CPU has none of those.
at::Tensor attention(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                     const std::optional<at::Tensor>& mask, double dropout, bool causal, std::optional<double> scale,
                     bool grouped) {
    return std::get<0>(at::_scaled_dot_product_attention_math(query, key, value, mask, dropout, causal, {}, scale, grouped));
}

at::Tensor rms_norm(const at::Tensor& input, c10::SymIntArrayRef shape, const std::optional<at::Tensor>& weight,
                    std::optional<double> epsilon) {
    TORCH_CHECK(shape.size() == 1 && epsilon && weight, "the stand-in has only the RMSNorm of TorchTitan's models");
    const at::Tensor wide = input.to(at::kFloat);
    return wide.mul(wide.square().mean(-1, true).add(*epsilon).rsqrt()).mul(*weight).to(input.scalar_type());
}

TORCH_LIBRARY_IMPL(aten, AutogradCUDA, library) {
    library.impl("scaled_dot_product_attention", attention);
    library.impl("rms_norm", rms_norm);
}

void replace_kernels(torch::Library& library, const char* prefix) {
    auto& dispatcher = c10::Dispatcher::singleton();
    for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
        if (!name.name.starts_with(prefix) || kUnchanged.contains(name.name)) continue;
        if (!dispatcher.findOp(name)->hasKernelForDispatchKey(c10::DispatchKey::CUDA)) continue;
        library.impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<&compute>());
    }
}

TORCH_LIBRARY_IMPL(fsdp, CUDA, library) { replace_kernels(library, "fsdp::"); }

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
    replace_kernels(library, "aten::");
    library.impl("fill_.Scalar", fill);
    library.impl("copy_", copy);
    library.impl("_copy_from_and_resize", copy_and_resize);
}

}  // namespace
