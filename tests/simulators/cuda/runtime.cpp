// The CUDA runtime for devices that are made of the host's memory. It is preloaded, so torch finds it first.
#include <driver_types.h>
#include <execinfo.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <string>
#include <vector>

#include "streams.h"

struct CUevent_st {
    std::shared_ptr<Mark> last() {
        const std::lock_guard lock(mutex);
        return mark;
    }
    std::mutex mutex;
    std::shared_ptr<Mark> mark;  // null until it is recorded
};

namespace {

size_t limit(const char* variable, size_t otherwise) {
    const char* given = std::getenv(variable);
    return given ? std::strtoull(given, nullptr, 10) : otherwise;
}

size_t device_bytes() { return limit("STAND_IN_MEMORY", size_t(16) << 30); }

constexpr int kMaxDevices = 16;

struct Allocation {
    size_t size;
    cudaMemoryType type;
    int device;
};

// Never destroyed: threads still use it while the process exits.
struct State {
    std::mutex mutex, context;
    CUstream_st defaults[kMaxDevices];
    std::vector<CUstream_st*> streams;
    std::map<const char*, Allocation> memory;
    size_t used[kMaxDevices] = {};
};
State& state() {
    static State& state = *new State;
    return state;
}

thread_local int current = 0;
thread_local cudaError_t last_error = cudaSuccess;

int refuse(cudaError_t error) { return last_error = error; }

int remember(const void* address, size_t size, cudaMemoryType type) {
    const std::lock_guard lock(state().mutex);
    const auto* first = static_cast<const char*>(address);
    auto after = state().memory.lower_bound(first + size);
    if (after != state().memory.begin() && (--after, first < after->first + after->second.size))
        return refuse(cudaErrorHostMemoryAlreadyRegistered);
    if (type == cudaMemoryTypeDevice) {
        if (state().used[current] + size > device_bytes()) return refuse(cudaErrorMemoryAllocation);
        state().used[current] += size;
    }
    state().memory.insert({first, {size, type, current}});
    return cudaSuccess;
}

size_t forget(const void* address) {
    const std::lock_guard lock(state().mutex);
    const auto removed = state().memory.extract(static_cast<const char*>(address));
    if (!removed) fail("memory was freed that is not allocated");
    const auto [size, type, device] = removed.mapped();
    if (type == cudaMemoryTypeDevice) state().used[device] -= size;
    return size;
}

Allocation allocation_of(const void* address) {
    const std::lock_guard lock(state().mutex);
    const auto* byte = static_cast<const char*>(address);
    auto after = state().memory.upper_bound(byte);
    if (after != state().memory.begin() && (--after, byte < after->first + after->second.size)) return after->second;
    return {0, cudaMemoryTypeUnregistered, -1};
}

int allocate(void** out, size_t size, cudaMemoryType type) {
    size = std::max<size_t>(size, 1);
    *out = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (*out == MAP_FAILED) return refuse(cudaErrorMemoryAllocation);
    const int error = remember(*out, size, type);
    if (error) munmap(*out, size);
    return error;
}

bool is_pinned_in_part(const void* address, size_t size) {
    return size && allocation_of(address).type != allocation_of(static_cast<const char*>(address) + size - 1).type;
}

}  // namespace

CUstream_st& stream_of(cudaStream_t handle) {
    return uintptr_t(handle) <= uintptr_t(cudaStreamPerThread) ? state().defaults[current] : *handle;
}

std::mutex& context_lock() { return state().context; }

void fail(const char* message) {
    std::fprintf(stderr, "CUDA stand-in: %s\n", message);
    void* frames[24];
    backtrace_symbols_fd(frames, backtrace(frames, std::size(frames)), STDERR_FILENO);
    std::abort();
}

// NCCL and torch wait by spinning, with a core for each thread in mind. Here all processes of a test share two.
EXPORT int sched_yield() { return usleep(200); }

EXPORT int accept(int listener, sockaddr* address, socklen_t* size) {
    const int connection = accept4(listener, address, size, 0), error = errno;
    if (connection < 0 && error == EAGAIN) usleep(1000);
    return errno = error, connection;
}

// Devices -------------------------------------------------------------------------------------------------------------

EXPORT int cudaGetDeviceCount(int* count) {
    const char *visible = std::getenv("CUDA_VISIBLE_DEVICES"), *all = std::getenv("STAND_IN_GPUS");
    if (const char* of_hip = std::getenv("HIP_VISIBLE_DEVICES")) visible = of_hip;
    if (visible == nullptr) *count = all ? std::atoi(all) : 0;
    else *count = *visible == '\0' || *visible == '-' ? 0 : 1 + std::count(visible, visible + std::strlen(visible), ',');
    return *count ? cudaSuccess : refuse(cudaErrorNoDevice);
}

EXPORT int cudaSetDevice(int device) {
    int count;
    cudaGetDeviceCount(&count);
    if (device < 0 || device >= count) return refuse(cudaErrorInvalidDevice);
    current = device;
    return cudaSuccess;
}

EXPORT int cudaGetDevice(int* device) { return *device = current, cudaSuccess; }
EXPORT int cudaDriverGetVersion(int* version) { return *version = 13020, cudaSuccess; }
EXPORT int cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }
EXPORT int cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
EXPORT int cudaPeekAtLastError() { return last_error; }
EXPORT int cudaDeviceCanAccessPeer(int* can, int, int) { return *can = 0, cudaSuccess; }
EXPORT int cudaDeviceGetStreamPriorityRange(int* low, int* high) { return *low = 0, *high = -5, cudaSuccess; }
EXPORT int cudaDeviceSetLimit() { return cudaSuccess; }

EXPORT int cudaMemGetInfo(size_t* free, size_t* total) {
    const std::lock_guard lock(state().mutex);
    *total = device_bytes(), *free = *total - std::min(*total, state().used[current]);
    return cudaSuccess;
}

EXPORT int cudaDeviceGetPCIBusId(char* name, int size, int device) {
    std::snprintf(name, size, "0000:%02x:00.0", 0xe0 + device);
    return cudaSuccess;
}

EXPORT int cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
    *out = {};
    std::strcpy(out->name, "stand-in");
    out->major = 9, out->totalGlobalMem = device_bytes(), out->pciBusID = 0xe0 + device, out->uuid.bytes[0] = char(device);
    out->multiProcessorCount = 132, out->warpSize = 32, out->regsPerMultiprocessor = 65536;
    out->maxThreadsPerBlock = 1024, out->maxThreadsPerMultiProcessor = 2048;
    return cudaSuccess;
}

// A device of compute capability 9.0 without any optional feature.
EXPORT int cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
    switch (attribute) {
        case cudaDevAttrComputeCapabilityMajor: *value = 9; break;
        case cudaDevAttrMultiProcessorCount: *value = 132; break;
        case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = 227 << 10; break;
        default: *value = 0;
    }
    return cudaSuccess;
}

// Streams and events --------------------------------------------------------------------------------------------------

EXPORT int cudaStreamCreateWithFlags(cudaStream_t* out) {
    const std::lock_guard lock(state().mutex);
    state().streams.push_back(*out = new CUstream_st);
    return cudaSuccess;
}

EXPORT int cudaStreamCreateWithPriority(cudaStream_t* out) { return cudaStreamCreateWithFlags(out); }
EXPORT int cudaStreamDestroy() { return cudaSuccess; }
EXPORT int cudaStreamGetPriority(cudaStream_t, int* priority) { return *priority = 0, cudaSuccess; }
EXPORT int cudaStreamGetId(cudaStream_t stream, uint64_t* id) { return *id = uint64_t(&stream_of(stream)), cudaSuccess; }
EXPORT int cudaStreamQuery(cudaStream_t stream) { return stream_of(stream).idle() ? cudaSuccess : cudaErrorNotReady; }
EXPORT int cudaStreamSynchronize(cudaStream_t stream) { return stream_of(stream).mark()->wait(), cudaSuccess; }

EXPORT int cudaDeviceSynchronize() {
    std::vector<std::shared_ptr<Mark>> ends{stream_of(nullptr).mark()};
    {
        const std::lock_guard lock(state().mutex);
        for (CUstream_st* stream : state().streams)
            if (!stream->idle()) ends.push_back(stream->mark());
    }
    for (const auto& end : ends) end->wait();
    return cudaSuccess;
}

EXPORT int cudaLaunchHostFunc(cudaStream_t stream, void (*function)(void*), void* data) {
    stream_of(stream).enqueue([=] { function(data); });
    return cudaSuccess;
}

EXPORT int cudaEventCreateWithFlags(cudaEvent_t* out) { return *out = new CUevent_st, cudaSuccess; }
EXPORT int cudaEventCreate(cudaEvent_t* out) { return cudaEventCreateWithFlags(out); }
EXPORT int cudaEventDestroy(cudaEvent_t event) { return delete event, cudaSuccess; }

EXPORT int cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
    const std::lock_guard lock(event->mutex);
    event->mark = stream_of(stream).mark();
    return cudaSuccess;
}

EXPORT int cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream) { return cudaEventRecord(event, stream); }

EXPORT int cudaEventQuery(cudaEvent_t event) {
    const std::lock_guard lock(context_lock());
    const auto mark = event->last();
    return !mark || mark->reached() ? cudaSuccess : cudaErrorNotReady;
}

EXPORT int cudaEventSynchronize(cudaEvent_t event) {
    if (const auto mark = event->last()) mark->wait();
    return cudaSuccess;
}

EXPORT int cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event) {
    if (const auto mark = event->last(); mark && !mark->reached()) stream_of(stream).enqueue([mark] { mark->wait(); });
    return cudaSuccess;
}

EXPORT int cudaEventElapsedTime(float* milliseconds, cudaEvent_t from, cudaEvent_t to) {
    if (cudaEventQuery(from) || cudaEventQuery(to)) return refuse(cudaErrorNotReady);
    *milliseconds = std::chrono::duration<float, std::milli>(to->last()->time - from->last()->time).count();
    return cudaSuccess;
}

// There are no graphs.
EXPORT int cudaThreadExchangeStreamCaptureMode() { return cudaSuccess; }
EXPORT int cudaStreamIsCapturing(cudaStream_t, int* status) { return *status = cudaStreamCaptureStatusNone, cudaSuccess; }
EXPORT int cudaStreamGetCaptureInfo(cudaStream_t stream, int* status) { return cudaStreamIsCapturing(stream, status); }
EXPORT int cudaStreamBeginCapture() { return refuse(cudaErrorStreamCaptureUnsupported); }

// Memory --------------------------------------------------------------------------------------------------------------

EXPORT int cudaMalloc(void** out, size_t size) { return allocate(out, size, cudaMemoryTypeDevice); }
EXPORT int cudaHostAlloc(void** out, size_t size) { return allocate(out, size, cudaMemoryTypeHost); }
EXPORT int cudaMallocHost(void** out, size_t size) { return cudaHostAlloc(out, size); }

// As on a GPU, it waits for all streams. The pages are unmapped, so any later access is a segmentation fault.
EXPORT int cudaFree(void* address) {
    if (address == nullptr) return cudaSuccess;
    cudaDeviceSynchronize();
    munmap(address, forget(address));
    return cudaSuccess;
}

EXPORT int cudaFreeHost(void* address) { return cudaFree(address); }
EXPORT int cudaHostUnregister(void* address) { return forget(address), cudaSuccess; }
EXPORT int cudaHostGetDevicePointer(void** out, void* address) { return *out = address, cudaSuccess; }

EXPORT int cudaHostRegister(void* address, size_t size) {
    if (size > limit("STAND_IN_LARGEST_PIN", SIZE_MAX)) return refuse(cudaErrorInvalidValue);
    return remember(address, size, cudaMemoryTypeHost);
}

// NCCL creates a pool for each communicator, and takes nothing from it for the collectives that are modelled.
EXPORT int cudaMemPoolCreate(cudaMemPool_t* pool) { return *pool = nullptr, cudaSuccess; }
EXPORT int cudaMemPoolSetAttribute() { return cudaSuccess; }
EXPORT int cudaMemPoolDestroy() { return cudaSuccess; }

EXPORT int cudaPointerGetAttributes(cudaPointerAttributes* out, void* address) {
    const Allocation found = allocation_of(address);
    *out = {found.type, found.device, address, address};
    return cudaSuccess;
}

// Memory that is not pinned is read before the call returns, and written before it returns.
EXPORT int cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t stream) {
    if (is_pinned_in_part(to, size) || is_pinned_in_part(from, size)) return refuse(cudaErrorInvalidValue);
    if (allocation_of(from).type == cudaMemoryTypeUnregistered) {
        const auto staged = std::make_shared<std::string>(static_cast<const char*>(from), size);
        stream_of(stream).enqueue([=] { std::memcpy(to, staged->data(), size); });
    } else {
        stream_of(stream).enqueue([=] { std::memmove(to, from, size); });
    }
    return allocation_of(to).type == cudaMemoryTypeUnregistered ? cudaStreamSynchronize(stream) : cudaSuccess;
}

EXPORT int cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
    cudaMemcpyAsync(to, from, size, kind, nullptr);
    return cudaStreamSynchronize(nullptr);
}

EXPORT int cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size, cudaStream_t stream) {
    return cudaMemcpyAsync(to, from, size, cudaMemcpyDeviceToDevice, stream);
}

EXPORT int cudaMemsetAsync(void* address, int value, size_t size, cudaStream_t stream) {
    stream_of(stream).enqueue([=] { std::memset(address, value, size); });
    return cudaSuccess;
}

EXPORT int cudaMemset(void* address, int value, size_t size) {
    cudaMemsetAsync(address, value, size, nullptr);
    return cudaStreamSynchronize(nullptr);
}

// Kernels: torch's own are never skipped silently. operators.cpp replaces the operators that launch them. --------------

EXPORT int cudaLaunchKernel() { return refuse(cudaErrorNoKernelImageForDevice); }
EXPORT int cudaLaunchKernelExC() { return cudaLaunchKernel(); }
EXPORT int __cudaLaunchKernel() { return cudaLaunchKernel(); }
EXPORT int __cudaGetKernel() { return cudaSuccess; }
EXPORT int cudaFuncGetAttributes(cudaFuncAttributes* out) { return out->sharedSizeBytes = out->localSizeBytes = 0, cudaSuccess; }
EXPORT int cudaFuncSetAttribute() { return cudaSuccess; }
EXPORT int cudaGetFuncBySymbol(const void** function, const void* symbol) { return *function = symbol, cudaSuccess; }
