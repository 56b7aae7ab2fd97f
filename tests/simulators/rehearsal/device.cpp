// A device that counts memory. Large tensors have addresses that are never touched, and operators only work out their
// shapes. So it holds hundreds of gigabytes, while counts, indices and flags keep their values, which the CPU's
// operators compute. The bytes of the CPU's tensors are counted too.
#define AT_PER_OPERATOR_HEADERS  // those of all operators add 10 s to compiling
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/resize_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <atomic>
#include <cstdlib>
#include <string>

#include "../cuda/wide_product.h"

namespace {

constexpr auto kType = c10::DeviceType::PrivateUse1;
using Index = c10::DeviceIndex;
const c10::Device kDevice(kType, 0);

bool is_hollow(const at::Tensor& tensor) {
    if (!tensor.defined() || tensor.is_cpu()) return false;
    const bool routes = tensor.scalar_type() == at::kLong || tensor.scalar_type() == at::kBool;  // tokens to experts
    if (tensor.scalar_type() == at::kByte) return tensor.numel() > 1 << 18;  // as snapshots view a tensor of float32
    return tensor.numel() > (routes ? 1 << 22 : 1 << 16);
}

// Whether an operator is at work. What it needs to compute on the CPU is not the host's memory.
thread_local int computing = 0;

struct Computing {
    Computing() { computing++; }
    ~Computing() { computing--; }
};

// One device, whose streams take no time.
struct Guard final : c10::impl::DeviceGuardImplInterface {
    static constexpr auto static_type = kType;
    Guard() = default;
    explicit Guard(c10::DeviceType) {}

    c10::DeviceType type() const override { return kType; }
    c10::Device getDevice() const override { return kDevice; }
    Index deviceCount() const noexcept override { return 1; }
    void setDevice(c10::Device) const override {}
    void uncheckedSetDevice(c10::Device) const noexcept override {}
    c10::Device exchangeDevice(c10::Device) const override { return kDevice; }

    c10::Stream getStream(c10::Device) const override { return c10::Stream(c10::Stream::DEFAULT, kDevice); }
    c10::Stream getDefaultStream(c10::Device) const override { return getStream(kDevice); }
    c10::Stream getNewStream(c10::Device, int) const override { return getStream(kDevice); }
    c10::Stream getStreamFromGlobalPool(c10::Device, bool) const override { return getStream(kDevice); }
    c10::Stream exchangeStream(c10::Stream) const override { return getStream(kDevice); }
    bool queryStream(const c10::Stream&) const override { return true; }
    void synchronizeStream(const c10::Stream&) const override {}
    void synchronizeDevice(const Index) const override {}

    void record(void**, const c10::Stream&, const Index, const c10::EventFlag) const override {}
    void block(void*, const c10::Stream&) const override {}
    bool queryEvent(void*) const override { return true; }
    void synchronizeEvent(void*) const override {}
    void destroyEvent(void*, const Index) const noexcept override {}
    double elapsedTime(void*, void*, const Index) const override { return 0; }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

// Memory --------------------------------------------------------------------------------------------------------------

// Bytes in use, and the most that there were.
struct Usage {
    std::atomic<int64_t> used{0}, most{0};

    void add(int64_t bytes) {
        const int64_t now = used += bytes;
        for (int64_t before = most; before < now && !most.compare_exchange_weak(before, now);) {}
    }
};
Usage on_devices, of_host;

// Zeros that take memory only where they are written.
struct Untouched {
    Usage& usage;
    const size_t size;
    const bool mapped = size > 1 << 16;
    void* const data = mapped ? mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0)
                              : calloc(size, 1);

    Untouched(Usage& counted, size_t bytes) : usage(counted), size(bytes) {
        TORCH_CHECK(data != MAP_FAILED, "sim cannot map ", size, " bytes");
        usage.add(int64_t(size));
    }
    ~Untouched() {
        usage.add(-int64_t(size));
        mapped ? void(munmap(data, size)) : free(data);
    }

    c10::DataPtr owned_by(c10::Device device) {
        return {data, this, [](void* owner) { delete static_cast<Untouched*>(owner); }, device};
    }
};

// The CPU's allocator.
struct HostMemory final : c10::Allocator {
    c10::DataPtr allocate(size_t size) override {
        if (computing || size <= 1 << 16) return c10::GetDefaultCPUAllocator()->allocate(size);
        return (new Untouched(of_host, size))->owned_by(c10::kCPU);
    }
    void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
};
const bool counts_host = (c10::SetCPUAllocator(new HostMemory), true);

struct Memory final : c10::Allocator {
    c10::DataPtr allocate(size_t size) override {
        return size ? (new Untouched(on_devices, size))->owned_by(kDevice) : c10::DataPtr(nullptr, kDevice);
    }
    void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
};
Memory memory;
REGISTER_ALLOCATOR(kType, &memory);

struct Hooks final : at::PrivateUse1HooksInterface {
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return true; }
    bool hasPrimaryContext(Index) const override { return true; }
    void init() const override {}
    at::Device getDeviceFromPtr(void*) const override { return kDevice; }
    at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
    const at::Generator& getDefaultGenerator(Index) const override { return at::detail::getDefaultCPUGenerator(); }
    at::Generator getNewGenerator(Index) const override { return at::detail::createCPUGenerator(); }
    void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override {
        c10::DataPtr data = memory.allocate(size);
        if (const size_t kept = std::min(size, storage.nbytes())) std::memcpy(data.get(), storage.data(), kept);
        storage.set_data_ptr_noswap(std::move(data));
        storage.set_nbytes(size);
    }
};
const bool hooked = (at::RegisterPrivateUse1HooksInterface(new Hooks), true);

// The same memory as a tensor of the CPU's, for as long as the call lasts.
at::Tensor on_host(const at::Tensor& tensor) {
    if (tensor.is_cpu()) return tensor;
    return at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(),
                         tensor.options().device(c10::kCPU));
}

// Operators -----------------------------------------------------------------------------------------------------------

// Returns a value with a function applied to each of its tensors.
template <class Change>
c10::IValue with_tensors(const c10::IValue& value, const Change& change) {
    if (value.isTensor()) return value.toTensor().defined() ? c10::IValue(change(value.toTensor())) : value;
    if (!value.isList()) return value;
    c10::impl::GenericList list(value.toList().elementType());
    for (const c10::IValue& each : value.toListRef()) list.push_back(with_tensors(each, change));
    return list;
}

at::Tensor alike(const at::Tensor& tensor, c10::Device device) {
    return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(device));
}

// If an operator has a hollow argument, gives it results of the right shapes without running it, and returns true.
bool pretend(const c10::OperatorHandle& op, torch::jit::Stack& stack) {
    const auto& schema = op.schema();
    const torch::jit::Stack given(stack.end() - ptrdiff_t(schema.arguments().size()), stack.end());
    bool hollow = false, resizes = false;
    torch::jit::Stack written;
    for (size_t i = 0; i < given.size(); i++) {
        const auto& argument = schema.arguments()[i];
        with_tensors(given[i], [&](const at::Tensor& tensor) {
            hollow |= is_hollow(tensor), resizes |= argument.is_out() && tensor.numel() == 0;
            return tensor;
        });
        if (argument.alias_info() && argument.alias_info()->isWrite()) written.push_back(given[i]);
    }
    if (!hollow) return false;
    stack.resize(stack.size() - given.size());
    if (schema.name() == "aten::equal") return stack.emplace_back(true), true;
    const bool in_place = schema.returns().empty() || schema.returns()[0].alias_info();
    torch::jit::Stack shapes;
    if (!in_place || resizes) {
        const auto to_meta = [](const at::Tensor& tensor) { return tensor.is_cpu() ? tensor : alike(tensor, c10::kMeta); };
        for (const auto& each : given) shapes.push_back(each.isDevice() ? c10::Device(c10::kMeta) : with_tensors(each, to_meta));
        const c10::DispatchKeySet modes({c10::DispatchKey::Python, c10::DispatchKey::PythonTLSSnapshot});
        const c10::impl::ExcludeDispatchKeyGuard no_modes(modes);
        op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::Meta), &shapes);
    }
    for (size_t i = 0; i < schema.returns().size(); i++) {
        if (in_place && resizes) written[i].toTensor().resize_(shapes[i].toTensor().sizes());
        const auto to_device = [](const at::Tensor& tensor) { return alike(tensor, kDevice); };
        stack.push_back(in_place ? written[i] : with_tensors(shapes[i], to_device));
    }
    return true;
}

void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    const Computing uncounted;
    if (!pretend(op, *stack) && !wide_product(op, *stack)) at::native::cpu_fallback(op, stack);
}

// Matrices, in float32 where they have fewer bits: the CPU's own products of bfloat16 would take ten times as long.
at::Tensor product(const at::Tensor& left, const at::Tensor& right) {
    const Computing uncounted;
    auto shape = left.sizes().vec();
    shape.back() = right.size(-1);
    if (is_hollow(left) || is_hollow(right)) return left.new_empty(shape);
    const auto type = left.element_size() < 4 ? at::kFloat : left.scalar_type();
    return on_host(left).to(type).matmul(on_host(right).to(type)).to(left.scalar_type()).to(kDevice);
}

at::Tensor& product_into(const at::Tensor& left, const at::Tensor& right, at::Tensor& out) {
    return out.copy_(product(left, right));
}

at::Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
                 std::optional<c10::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format) {
    constexpr c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
    return at::detail::empty_generic(size, &memory, keys, c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> type,
                         std::optional<at::Layout>, std::optional<c10::Device>, std::optional<bool>) {
    constexpr c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
    return at::detail::empty_strided_generic(size, stride, &memory, keys, c10::dtype_or_default(type));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool) {
    const Computing uncounted;
    if (from.numel() > 0 && !is_hollow(from) && !is_hollow(to)) on_host(to).copy_(on_host(from));
    return to;
}

at::Tensor copy_and_resize(const at::Tensor& from, const at::Tensor& to) {
    to.resize_(from.sizes());
    return copy_from(from, to, false);
}

at::Tensor& set_storage(at::Tensor& self, at::Storage storage, int64_t offset, c10::IntArrayRef size,
                        c10::IntArrayRef stride) {
    auto* tensor = self.unsafeGetTensorImpl();
    tensor->set_storage_keep_dtype(std::move(storage));
    if (stride.data() != nullptr || size.empty()) {
        tensor->set_sizes_and_strides(size, stride, offset);
    } else {
        tensor->set_storage_offset(offset);
        tensor->set_sizes_contiguous(size);
    }
    return self;
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&compute>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
    m.impl("empty.memory_format", empty);
    m.impl("empty_strided", empty_strided);
    m.impl("_copy_from", copy_from);
    for (const char* name : {"mm", "bmm"}) {
        m.impl(name, product);
        m.impl((std::string(name) + ".out").c_str(), product_into);
    }
    m.impl("_copy_from_and_resize", copy_and_resize);
    m.impl("set_.source_Storage_storage_offset", set_storage);
    m.impl("set_.source_Storage", [](at::Tensor& self, at::Storage storage) -> at::Tensor& {
        const int64_t size = int64_t(storage.nbytes() / self.itemsize());
        return set_storage(self, std::move(storage), 0, {size}, {});
    });
    m.impl("set_.source_Tensor", [](at::Tensor& self, const at::Tensor& other) -> at::Tensor& {
        return set_storage(self, other.storage(), other.storage_offset(), other.sizes(), other.strides());
    });
    // Views, and what changes a tensor's shape: the fallback would answer with copies.
    m.impl("as_strided", at::native::as_strided_tensorimpl);
    m.impl("view", at::native::view);
    m.impl("_reshape_alias", at::native::_reshape_alias);
    m.impl("unfold", at::native::unfold);
    m.impl("view_as_real", at::native::view_as_real);
    m.impl("view_as_complex", at::native::view_as_complex);
    m.impl("resize_", at::native::resize_);
    m.impl("record_stream", [](at::Tensor&, at::Stream) {});
    // The fused kernels of attention are chosen by the device; number 0 is made of other operators.
    m.impl("_fused_sdp_choice", [](const at::Tensor&, const at::Tensor&, const at::Tensor&,
                                   const std::optional<at::Tensor>&, double, bool, std::optional<double>,
                                   bool) -> int64_t { return 0; });
}

// A conjugated or negated source is resolved by a copy: by this one, without end, unless it is left as it is.
TORCH_LIBRARY_IMPL(aten, Conjugate, m) { m.impl("_copy_from", torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, Negative, m) { m.impl("_copy_from", torch::CppFunction::makeFallthrough()); }

// What device.py asks.
TORCH_LIBRARY(sim, m) {
    m.def("used_memory() -> int", [] { return int64_t(on_devices.used); });
    m.def("most_memory() -> int", [] { return int64_t(on_devices.most); });
    m.def("forget_most_memory() -> ()", [] { on_devices.most = int64_t(on_devices.used); });
    m.def("add_host_memory(int bytes) -> int", [](int64_t bytes) { return of_host.add(bytes), int64_t(of_host.used); });
    m.def("take_most_host_memory() -> int", [] { return of_host.most.exchange(of_host.used); });
}

}  // namespace
