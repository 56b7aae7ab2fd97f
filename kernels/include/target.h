// Hides the differences between compilers, so that each operation is written once.
//
// A team processes one block of 128 elements. On a GPU it is 8 lanes of 16 elements each. On a CPU it is one thread,
// with loops that the compiler vectorizes.
//
// Targets: hipcc with ROCm's headers; plain clang (MT_BARE: no ROCm, no headers); nvcc; any C++17 compiler for a CPU.
// Nothing here depends on torch.
#pragma once

#if defined(__HIP__) || defined(__CUDACC__)
#define MT_GPU
#endif
#if defined(__gfx942__)
#define MT_FNUZ  // the conversion instructions use the FNUZ variant
#endif

#if defined(__gfx90a__) || (defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 890)
#define MT_SOFT  // no instructions for FP8
#endif

#define MT_EXPORT __attribute__((visibility("default")))

#define MT_JOIN_(first, second) first##_##second
#define MT_JOIN(first, second) MT_JOIN_(first, second)

#if defined(MT_GPU)
#if defined(MT_BARE)
#define __global__ __attribute__((global))
#define __device__ __attribute__((device))
typedef int int32_t;
typedef unsigned char uint8_t;
typedef unsigned short uint16_t;
typedef unsigned int uint32_t;
typedef unsigned long uint64_t;
#elif defined(__CUDACC__)
#include <stdint.h>
#else
#include <hip/hip_runtime.h>
#endif
#if defined(__CUDACC__)
#define MT_TEAM_THREADS __launch_bounds__(256)
#define MT_THREAD threadIdx.x
#define MT_GROUP blockIdx.x
#else  // builtins, with or without ROCm
#define MT_TEAM_THREADS __attribute__((amdgpu_flat_work_group_size(256, 256)))
#define MT_THREAD __builtin_amdgcn_workitem_id_x()
#define MT_GROUP __builtin_amdgcn_workgroup_id_x()
#endif
#define MT_DEVICE static __device__ inline __attribute__((always_inline))
#define MT_METHOD __device__ inline __attribute__((always_inline))
#define MT_UNROLL _Pragma("unroll")
#define MT_ENTRY(NAME, OPERATION) \
    extern "C" __global__ void MT_TEAM_THREADS NAME(const OPERATION operation) { run_block(operation); }

#else
#include <stdint.h>
#define MT_DEVICE static inline __attribute__((always_inline))
#define MT_METHOD inline __attribute__((always_inline))
#define MT_UNROLL
// Defines <MT_VARIANT>_<NAME>, which processes the blocks from begin to end.
#define MT_ENTRY(NAME, OPERATION)                                                                    \
    extern "C" MT_EXPORT void MT_JOIN(MT_VARIANT, NAME)(const void* operation, uint32_t begin, uint32_t end) { \
        const OPERATION copy = *static_cast<const OPERATION*>(operation);                                      \
        for (uint32_t block = begin; block < end; block++) copy.run(block);                                    \
    }
#endif

// Defines the entry point <NAME>_<MT_ABI> (see build.py) for an operation type. Variadic because template arguments may
// contain commas.
#define MT_KERNEL(NAME, ...)              \
    typedef __VA_ARGS__ NAME##_operation; \
    MT_ENTRY(MT_JOIN(NAME, MT_ABI), NAME##_operation)

#if defined(MT_GPU)
constexpr uint32_t kLanes = 8;
constexpr uint32_t kTeams = 256 / kLanes;  // per workgroup

// Each team has one block. A loop over more would keep its invariants in registers, and fewer waves would fit.
template <class Operation>
MT_DEVICE void run_block(const Operation& operation) {
    const uint32_t block = MT_GROUP * kTeams + MT_THREAD / kLanes;
    if (block < operation.blocks) operation.run(block);
}
#else
constexpr uint32_t kLanes = 1;
#endif

constexpr uint32_t kBlock = 128;
constexpr uint32_t kElements = kBlock / kLanes;  // per lane

template <class To, class From>
MT_DEVICE To bit_cast(From from) {
    static_assert(sizeof(To) == sizeof(From), "a bit cast keeps the size");
    To to;
    __builtin_memcpy(&to, &from, sizeof to);
    return to;
}

MT_DEVICE uint32_t lane() {
#if defined(MT_GPU)
    return MT_THREAD % kLanes;
#else
    return 0;
#endif
}

#if defined(MT_GPU)
// Returns the value of lane `lane() ^ mask`. All lanes of a team must call it together.
template <uint32_t mask>
MT_DEVICE uint32_t from_lane(uint32_t value) {
#if defined(__CUDACC__)
    const uint32_t team = 0xffu << (MT_THREAD % 32 / kLanes * kLanes);  // the team's lanes in the warp
    return __shfl_xor_sync(team, value, mask);
#else
    // DPP needs no memory and no waiting: quad_perm [1, 0, 3, 2], quad_perm [2, 3, 0, 1] or row_half_mirror.
    static_assert(mask == 1 || mask == 2 || mask == 7, "DPP has no other exchange within 8 lanes");
    constexpr int control = mask == 1 ? 0xb1 : mask == 2 ? 0x4e : 0x141;
    return uint32_t(__builtin_amdgcn_update_dpp(0, int(value), control, 0xf, 0xf, true));
#endif
}
#endif

MT_DEVICE uint32_t larger(uint32_t a, uint32_t b) { return a > b ? a : b; }

// Returns the team's maximum on all of its lanes. All lanes of a team must call it together.
MT_DEVICE uint32_t team_max(uint32_t value) {
#if defined(MT_GPU)
    value = larger(value, from_lane<1>(value));
    value = larger(value, from_lane<2>(value));
    value = larger(value, from_lane<7>(value));
#endif
    return value;
}
