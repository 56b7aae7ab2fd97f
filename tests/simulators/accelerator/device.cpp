// A simulated accelerator: devices that are made of the host's memory, and compute with the CPU's operators.
//
// To torch they are an accelerator's. Their tensors mix neither with the CPU's nor with those of another device, each
// thread has a device of its own that is the current one, streams finish later than the host goes on, and a process
// that was forked cannot use them where its parent has. Whoever gets one of these wrong gets an error, as on a GPU.
//
// With SIM_HOLLOW, large tensors have addresses that are never touched, and operators only work out their shapes. So a
// device holds hundreds of gigabytes, while counts, indices and flags keep their values. Its allocations are listed,
// and the bytes of the CPU's tensors are counted.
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
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <map>
#include <mutex>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "same_device.h"
#include "wide_product.h"

namespace {

constexpr auto kType = c10::DeviceType::PrivateUse1;
using Clock = std::chrono::steady_clock;
using Index = c10::DeviceIndex;

std::string variable(const char* name) { return std::getenv(name) ? std::getenv(name) : ""; }

// The names of this process's devices: those of CUDA_VISIBLE_DEVICES, or else the numbers below SIM_DEVICES.
std::vector<std::string> names() {
    std::vector<std::string> found;
    const std::string visible = variable("CUDA_VISIBLE_DEVICES");
    if (visible.empty()) {
        for (int i = 0; i < std::atoi(variable("SIM_DEVICES").c_str()); i++) found.push_back(std::to_string(i));
    } else {
        std::stringstream list(visible);
        for (std::string name; std::getline(list, name, ',');) found.push_back(name);
    }
    return found;
}

Index count() { return Index(names().size()); }

thread_local Index current = 0;

void select(int64_t index) {
    TORCH_CHECK(index >= 0 && index < count(), "sim has ", int(count()), " devices and no number ", index);
    current = Index(index);
}

const bool kHollow = !variable("SIM_HOLLOW").empty();

bool is_hollow(const at::Tensor& tensor) {
    if (!kHollow || !tensor.defined() || tensor.is_cpu()) return false;
    const bool routes = tensor.scalar_type() == at::kLong || tensor.scalar_type() == at::kBool;  // tokens to experts
    if (tensor.scalar_type() == at::kByte) return tensor.numel() > 1 << 18;  // as snapshots view a tensor of float32
    return tensor.numel() > (routes ? 1 << 22 : 1 << 16);
}

// The times that the host has waited for a default stream, and the bytes that were copied to and from the host. What an
// operator does in order to compute on the CPU is not counted.
std::atomic<int64_t> waits{0}, to_host{0}, from_host{0};
thread_local int computing = 0;

struct Computing {
    Computing() { computing++; }
    ~Computing() { computing--; }
};

void count_wait(int64_t stream) { waits += !computing && stream == 0; }

// The driver ------------------------------------------------------------------------------------------------------

std::atomic<bool> touched{false}, lost{false};

// What every call that needs the device begins with.
void touch() {
    TORCH_CHECK(!lost, "this process was forked from one that had used sim, and cannot use it");
    if (!touched.exchange(true)) pthread_atfork(nullptr, nullptr, [] { lost = true; });
}

// Takes a device for this process, where SIM_LOCKS names a folder for that. Whoever uses another rank's gets an error.
void claim(Index device) {
    static std::mutex claiming;
    static std::map<Index, int> claimed;
    const std::string folder = variable("SIM_LOCKS");
    std::lock_guard<std::mutex> lock(claiming);
    if (folder.empty() || claimed.count(device)) return;
    const std::string name = names().at(size_t(device));
    const int file = open((folder + "/" + name).c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    TORCH_CHECK(flock(file, LOCK_EX | LOCK_NB) == 0, "sim:", int(device), " (", name, ") is another process's");
    claimed[device] = file;
}

// Streams: each is no more than the time at which all that it was given will be done. ---------------------------------

std::mutex mutex;
std::map<std::pair<Index, int64_t>, Clock::time_point> ends;
thread_local std::map<Index, int64_t> chosen;

c10::Stream stream(Index device, int64_t id) { return c10::Stream(c10::Stream::UNSAFE, {kType, device}, id); }

Clock::time_point end_of(const c10::Stream& of) {
    std::lock_guard<std::mutex> lock(mutex);
    return ends[{of.device_index(), of.id()}];
}

void extend(const c10::Stream& of, Clock::time_point end) {
    std::lock_guard<std::mutex> lock(mutex);
    auto& known = ends[{of.device_index(), of.id()}];
    known = std::max(known, end);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
    static constexpr auto static_type = kType;
    Guard() = default;
    explicit Guard(c10::DeviceType) {}

    c10::DeviceType type() const override { return kType; }
    c10::Device getDevice() const override { return {kType, current}; }
    Index deviceCount() const noexcept override { return count(); }
    void setDevice(c10::Device device) const override { select(device.index()); }
    void uncheckedSetDevice(c10::Device device) const noexcept override { current = device.index(); }
    c10::Device exchangeDevice(c10::Device device) const override {
        const c10::Device before = getDevice();
        if (device.has_index()) select(device.index());
        return before;
    }

    c10::Stream getStream(c10::Device device) const override { return stream(device.index(), chosen[device.index()]); }
    c10::Stream getDefaultStream(c10::Device device) const override { return stream(device.index(), 0); }
    c10::Stream getNewStream(c10::Device device, int) const override {
        static std::atomic<int64_t> next{1};
        return stream(device.has_index() ? device.index() : current, next++);
    }
    c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override { return getNewStream(device, 0); }
    c10::Stream exchangeStream(c10::Stream next) const override {
        const c10::Stream before = getStream(next.device());
        chosen[next.device_index()] = next.id();
        return before;
    }
    bool queryStream(const c10::Stream& of) const override { return end_of(of) <= Clock::now(); }
    void synchronizeStream(const c10::Stream& of) const override {
        count_wait(of.id());
        std::this_thread::sleep_until(end_of(of));
    }
    void synchronizeDevice(const Index device) const override {
        count_wait(0);
        Clock::time_point last;
        {
            std::lock_guard<std::mutex> lock(mutex);
            for (const auto& [key, end] : ends)
                if (key.first == device) last = std::max(last, end);
        }
        std::this_thread::sleep_until(last);
    }

    // An event is the time at which its stream will have come to it.
    void record(void** event, const c10::Stream& of, const Index, const c10::EventFlag) const override {
        touch();
        if (*event == nullptr) *event = new Clock::time_point;
        time(*event) = std::max(end_of(of), Clock::now());
    }
    void block(void* event, const c10::Stream& of) const override {
        if (event != nullptr) extend(of, time(event));
    }
    bool queryEvent(void* event) const override { return event == nullptr || time(event) <= Clock::now(); }
    void synchronizeEvent(void* event) const override {
        count_wait(chosen[current]);
        if (event != nullptr) std::this_thread::sleep_until(time(event));
    }
    void destroyEvent(void* event, const Index) const noexcept override { delete static_cast<Clock::time_point*>(event); }
    double elapsedTime(void* from, void* to, const Index) const override {
        return std::chrono::duration<double, std::milli>(time(to) - time(from)).count();
    }

    static Clock::time_point& time(void* event) { return *static_cast<Clock::time_point*>(event); }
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

// Three numbers for each call of a hollow device's allocator: see ``tests/simulators/rehearsal/allocator.py``.
auto& calls = *new std::vector<int64_t>;

void note_call(const void* block, size_t size) {
    std::lock_guard<std::mutex> lock(mutex);
    calls.insert(calls.end(), {int64_t(block), int64_t(size), size ? chosen[current] : 0});
}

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
        if (&usage == &on_devices) note_call(this, size);
    }
    ~Untouched() {
        usage.add(-int64_t(size));
        if (&usage == &on_devices) note_call(this, 0);
        mapped ? void(munmap(data, size)) : free(data);
    }

    c10::DataPtr owned_by(c10::Device device) {
        return {data, this, [](void* owner) { delete static_cast<Untouched*>(owner); }, device};
    }
};

// The CPU's allocator beside a hollow device. What an operator needs to compute on the CPU is not the host's.
struct HostMemory final : c10::Allocator {
    c10::DataPtr allocate(size_t size) override {
        if (computing || size <= 1 << 16) return c10::GetDefaultCPUAllocator()->allocate(size);
        return (new Untouched(of_host, size))->owned_by(c10::kCPU);
    }
    void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
};
const bool counts_host = kHollow && (c10::SetCPUAllocator(new HostMemory), true);

struct Memory final : c10::Allocator {
    c10::DataPtr allocate(size_t size) override {
        touch();
        claim(current);
        if (kHollow && size > 0) return (new Untouched(on_devices, size))->owned_by({kType, current});
        void* data = size == 0 ? nullptr : c10::GetCPUAllocator()->raw_allocate(size);
        on_devices.add(int64_t(malloc_usable_size(data)));
        return {data, data, raw_deleter(), {kType, current}};
    }
    c10::DeleterFnPtr raw_deleter() const override {
        return [](void* data) {
            on_devices.used -= int64_t(malloc_usable_size(data));
            if (data != nullptr) c10::GetCPUAllocator()->raw_deallocate(data);
        };
    }
    void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
};
Memory memory;
REGISTER_ALLOCATOR(kType, &memory);

struct Hooks final : at::PrivateUse1HooksInterface {
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return count() > 0; }
    bool hasPrimaryContext(Index) const override { return touched && !lost; }
    void init() const override { touch(); }
    at::Device getDeviceFromPtr(void*) const override { return {kType, current}; }
    at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
    const at::Generator& getDefaultGenerator(Index) const override { return at::detail::getDefaultCPUGenerator(); }
    at::Generator getNewGenerator(Index) const override { return at::detail::createCPUGenerator(); }
    void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override {
        const c10::DeviceGuard guard(storage.device());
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

// Random numbers, as on a GPU, follow from a seed and from how many were drawn: DTensor sets both for each shard.
std::mutex drawing;
int64_t seed = 0, drawn = 0;

// Gives an operator that draws, and was given no generator, one of its own.
void provide_generator(const c10::OperatorHandle& op, torch::jit::Stack& stack) {
    const auto& arguments = op.schema().arguments();
    const size_t first = stack.size() - arguments.size();
    for (size_t i = 0; i < arguments.size(); i++) {
        const bool takes_one = arguments[i].type()->str().find("Generator") != std::string::npos;
        if (!takes_one || !stack[first + i].isNone()) continue;
        const int64_t numbers = stack[first].isTensor() ? stack[first].toTensor().numel() : 0;
        std::lock_guard<std::mutex> lock(drawing);
        stack[first + i] = at::detail::createCPUGenerator(uint64_t(seed) * 0x9e3779b97f4a7c15u + uint64_t(drawn));
        drawn += (numbers + 7) / 4 * 4;
    }
}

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
        const auto to_device = [](const at::Tensor& tensor) { return alike(tensor, {kType, current}); };
        stack.push_back(in_place ? written[i] : with_tensors(shapes[i], to_device));
    }
    return true;
}

void compute(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
    touch();
    check_devices(op, *stack);
    for (const char* name : {"aten::_local_scalar_dense", "aten::equal", "aten::nonzero"})
        if (op.schema().name() == name) count_wait(chosen[current]);
    const Computing uncounted;
    if (kHollow && pretend(op, *stack)) return;
    if (wide_product(op, *stack)) return;
    provide_generator(op, *stack);
    at::native::cpu_fallback(op, stack);
}

// SIM_WRONG and SIM_SLOW name a device that multiplies wrongly or takes ten times as long.
bool ill(const std::string& name) { return !name.empty() && names().at(size_t(current)) == name; }

// Matrices, in float32 where they have fewer bits: the CPU's own products of bfloat16 would take ten times as long.
at::Tensor product(const at::Tensor& left, const at::Tensor& right) {
    static const std::string wrong = variable("SIM_WRONG"), slow = variable("SIM_SLOW");
    touch();
    TORCH_CHECK(left.device() == right.device(), "matrices on ", left.device(), " and ", right.device());
    const Computing uncounted;
    auto shape = left.sizes().vec();
    shape.back() = right.size(-1);
    if (is_hollow(left) || is_hollow(right)) return left.new_empty(shape);
    const auto begin = Clock::now();
    const auto type = left.element_size() < 4 ? at::kFloat : left.scalar_type();
    at::Tensor result = on_host(left).to(type).matmul(on_host(right).to(type)).to(left.scalar_type());
    if (ill(wrong)) result.view(-1)[0] += 2;
    if (ill(slow)) {
        const Guard guard;
        const c10::Stream own = guard.getStream(guard.getDevice());
        extend(own, std::max(end_of(own), Clock::now()) + 9 * (Clock::now() - begin));
    }
    return result.to(left.device());
}

at::Tensor& product_into(const at::Tensor& left, const at::Tensor& right, at::Tensor& out) {
    return out.copy_(product(left, right));
}

c10::Device device_or_current(std::optional<c10::Device> device) {
    return device && device->has_index() ? *device : c10::Device(kType, current);
}

at::Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
                 std::optional<c10::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
    const c10::DeviceGuard guard(device_or_current(device));
    constexpr c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
    return at::detail::empty_generic(size, &memory, keys, c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> type,
                         std::optional<at::Layout>, std::optional<c10::Device> device, std::optional<bool>) {
    const c10::DeviceGuard guard(device_or_current(device));
    constexpr c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
    return at::detail::empty_strided_generic(size, stride, &memory, keys, c10::dtype_or_default(type));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
    touch();
    if (from.is_cpu() != to.is_cpu() && !non_blocking) count_wait(chosen[current]);
    if (to.is_cpu() && !computing) to_host += int64_t(to.nbytes());
    if (from.is_cpu() && !computing) from_host += int64_t(from.nbytes());
    const Computing uncounted;
    const Guard guard;
    for (const at::Tensor& each : {from, to})
        if (!each.is_cpu() && from.device() != to.device()) guard.synchronizeStream(guard.getStream(each.device()));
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
    m.def("device_count() -> int", [] { return int64_t(count()); });
    m.def("current_device() -> int", [] { return int64_t(current); });
    m.def("set_device(int index) -> ()", [](int64_t index) {
        touch();
        select(index);
    });
    m.def("init() -> ()", [] { touch(); });
    m.def("is_initialized() -> bool", [] { return touched && !lost; });
    m.def("is_in_bad_fork() -> bool", [] { return lost.load(); });
    m.def("random_state() -> int[]", [] { return std::vector<int64_t>{seed, drawn}; });
    m.def("set_random_state(int seed, int drawn) -> ()", [](int64_t new_seed, int64_t new_drawn) {
        std::lock_guard<std::mutex> lock(drawing);
        seed = new_seed, drawn = new_drawn;
    });
    m.def("used_memory() -> int", [] { return int64_t(on_devices.used); });
    m.def("bytes_from_host() -> int", [] { return int64_t(from_host); });
    m.def("most_memory() -> int", [] { return int64_t(on_devices.most); });
    m.def("waits_and_bytes_to_host() -> int[]", [] { return std::vector<int64_t>{waits, to_host}; });
    m.def("forget_most_memory() -> ()", [] { on_devices.most = int64_t(on_devices.used); });
    m.def("add_host_memory(int bytes) -> int", [](int64_t bytes) { return of_host.add(bytes), int64_t(of_host.used); });
    m.def("take_most_host_memory() -> int", [] { return of_host.most.exchange(of_host.used); });
    m.def("empty_cache() -> ()", [] { if (kHollow) note_call(nullptr, 0); });
    m.def("take_allocator_calls() -> int[]", [] {
        std::lock_guard<std::mutex> lock(mutex);
        return std::exchange(calls, {});
    });
    m.def("busy(float seconds) -> ()", [](double seconds) {
        const Guard guard;
        const auto work = std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(seconds));
        const c10::Stream own = guard.getStream(guard.getDevice());
        extend(own, std::max(end_of(own), Clock::now()) + work);
    });
}

}  // namespace
