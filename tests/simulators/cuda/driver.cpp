// The calls of NVIDIA's driver and of NVML that torch, NCCL and the package make.
#include <cuda.h>
#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>

#include "nccl_kernels.h"
#include "streams.h"

EXPORT int cudaGetDeviceCount(int* count);
EXPORT int cudaDeviceSynchronize();
EXPORT int cudaDeviceGetAttribute(int* value, int attribute, int device);

#pragma GCC visibility push(default)

namespace {

// A kernel of the package's CPU library, which is compiled from the same source as the PTX that it stands in for.
using Float8Kernel = void (*)(const void* operation, uint32_t begin, uint32_t end);

std::string arguments_in(void** extra) { return {static_cast<char*>(extra[1]), *static_cast<size_t*>(extra[3])}; }

CUcontext context() { return reinterpret_cast<CUcontext>(&context); }

}  // namespace

// Devices and contexts ------------------------------------------------------------------------------------------------

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }
CUresult cuDeviceGet(CUdevice* out, int index) { return *out = index, CUDA_SUCCESS; }
CUresult cuDeviceGetUuid(CUuuid* out, CUdevice device) { return *out = {{char(device)}}, CUDA_SUCCESS; }
CUresult cuGetErrorString(CUresult, const char** text) { return *text = "refused by the stand-in", CUDA_SUCCESS; }
CUresult cuGetErrorName(CUresult error, const char** text) { return cuGetErrorString(error, text); }
CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* active) { return *flags = 0, *active = 1, CUDA_SUCCESS; }
CUresult cuDevicePrimaryCtxRetain(CUcontext* out, CUdevice) { return *out = context(), CUDA_SUCCESS; }
CUresult cuCtxGetCurrent(CUcontext* out) { return *out = context(), CUDA_SUCCESS; }
CUresult cuCtxSetCurrent(CUcontext) { return CUDA_SUCCESS; }
CUresult cuCtxPushCurrent(CUcontext) { return CUDA_SUCCESS; }
CUresult cuCtxPopCurrent(CUcontext* out) { return cuCtxGetCurrent(out); }

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
    return CUresult(cudaDeviceGetAttribute(value, attribute, device));
}

EXPORT int cudaGetDriverEntryPointByVersion(const char* name, void** out, unsigned, uint64_t, int* status) {
    static void* const library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
    *out = dlsym(library, (std::string(name) + "_v2").c_str());
    if (*out == nullptr) *out = dlsym(library, name);
    // Torch looks up dozens of functions before it reports a lack of memory, and calls none of them.
    if (*out == nullptr) *out = reinterpret_cast<void*>(+[] { return CUDA_ERROR_NOT_SUPPORTED; });
    if (status) *status = CU_GET_PROC_ADDRESS_SUCCESS;
    return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationGranularity(size_t* out, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
    return *out = 1 << 21, CUDA_SUCCESS;
}

// The package's kernels -----------------------------------------------------------------------------------------------

// As on a GPU, it waits for all streams, and no event can be queried meanwhile.
CUresult cuModuleLoadData(CUmodule* out, const void*) {
    const std::lock_guard lock(context_lock());
    cudaDeviceSynchronize();
    *out = static_cast<CUmodule>(dlopen(std::getenv("STAND_IN_KERNELS"), RTLD_NOW));
    return *out ? CUDA_SUCCESS : CUDA_ERROR_FILE_NOT_FOUND;
}

CUresult cuModuleGetFunction(CUfunction* out, CUmodule module, const char* name) {
    *out = static_cast<CUfunction>(dlsym(module, (std::string("portable_") + name).c_str()));
    return *out ? CUDA_SUCCESS : CUDA_ERROR_NOT_FOUND;
}

CUresult cuLaunchKernel(CUfunction function, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned,
                        CUstream stream, void**, void** extra) {
    stream_of(stream).enqueue([function, operation = arguments_in(extra)] {
        uint32_t tail[2];  // the number of blocks is the last field, and padding may follow it
        std::memcpy(tail, operation.data() + operation.size() - sizeof tail, sizeof tail);
        reinterpret_cast<Float8Kernel>(function)(operation.data(), 0, tail[1] ? tail[1] : tail[0]);
    });
    return CUDA_SUCCESS;
}

// NCCL's kernels ------------------------------------------------------------------------------------------------------

CUresult cuLaunchKernelEx(const CUlaunchConfig* launch, CUfunction, void**, void** extra) {
    stream_of(launch->hStream).enqueue([arguments = arguments_in(extra)] { run_nccl_kernel(arguments.data()); });
    return CUDA_SUCCESS;
}

// NVML: a handle is the index of the device plus 1 --------------------------------------------------------------------

EXPORT int nvmlInit() { return 0; }
EXPORT int nvmlInit_v2() { return 0; }
EXPORT const char* nvmlErrorString() { return "refused by the stand-in"; }
EXPORT int nvmlDeviceGetCount_v2(int* count) { return *count = std::atoi(std::getenv("STAND_IN_GPUS")), 0; }
EXPORT int nvmlDeviceGetHandleByIndex(unsigned index, uintptr_t* out) { return *out = index + 1, 0; }
EXPORT int nvmlDeviceGetIndex(uintptr_t device, unsigned* index) { return *index = device - 1, 0; }
EXPORT int nvmlDeviceGetCudaComputeCapability(uintptr_t, int* major, int* minor) { return *major = 9, *minor = 0, 0; }
EXPORT int nvmlDeviceGetP2PStatus(uintptr_t, uintptr_t, int, int* status) { return *status = 5, 0; }  // unsupported

EXPORT int nvmlDeviceGetHandleByPciBusId_v2(const char* name, uintptr_t* out) {
    return nvmlDeviceGetHandleByIndex(std::strtoul(std::strchr(name, ':') + 1, nullptr, 16) - 0xe0, out);
}

EXPORT int nvmlDeviceGetHandleByPciBusId(const char* name, uintptr_t* out) {
    return nvmlDeviceGetHandleByPciBusId_v2(name, out);
}

EXPORT int nvmlDeviceGetComputeRunningProcesses(uintptr_t, unsigned* count) { return *count = 0, 0; }

// NCCL and torch need these to exist, and do without their answers.
constexpr int kNotSupported = 3;
EXPORT int nvmlDeviceGetPciInfo_v3() { return kNotSupported; }
EXPORT int nvmlDeviceGetPciInfoExt() { return kNotSupported; }
EXPORT int nvmlDeviceGetPcieLinkMaxSpeed() { return kNotSupported; }
EXPORT int nvmlDeviceGetCurrPcieLinkGeneration() { return kNotSupported; }
EXPORT int nvmlDeviceGetCurrPcieLinkWidth() { return kNotSupported; }
EXPORT int nvmlDeviceGetNvLinkRemoteDeviceType() { return kNotSupported; }
EXPORT int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNotSupported; }
EXPORT int nvmlSystemGetCudaDriverVersion_v2() { return kNotSupported; }
