// Loads and stores of one block's values and codes.
//
// On a GPU, the lanes of a team take turns: each has `run` adjacent elements, then the next lane follows. Caches merge
// scattered loads, but each store instruction makes one write request per 64 bytes that it touches. So an operation
// chooses the run with which a lane stores 16 bytes and the team 128 adjacent ones: kRun of the type that it writes.
#pragma once
#include "codes.h"

#if defined(MT_GPU)

template <class T>
constexpr uint32_t kRun = 16 / sizeof(T);

// Returns the index in the block of the lane's element `i`.
template <uint32_t run>
MT_DEVICE uint32_t element(uint32_t i) {
    return i / run * run * kLanes + lane() * run + i % run;
}

#if defined(__CUDACC__)

// NVIDIA's GPUs need an access to be aligned to its width.
MT_DEVICE bool allows_wide(const void* address) { return (uint64_t(address) & 15u) == 0; }

template <uint32_t bytes>
MT_DEVICE void copy(void* to, const void* from) {
    if constexpr (bytes == 4) {
        *static_cast<uint32_t*>(to) = *static_cast<const uint32_t*>(from);
    } else if constexpr (bytes == 8) {
        *static_cast<uint2*>(to) = *static_cast<const uint2*>(from);
    } else {
        MT_UNROLL for (uint32_t i = 0; i < bytes / 16; i++)
            static_cast<uint4*>(to)[i] = static_cast<const uint4*>(from)[i];
    }
}

// In assembly, because nvcc splits a plain store of 16 bytes to share its parts with the stores of other branches.
MT_DEVICE void store_wide(void* to, const void* from) {
    const uint4 words = *static_cast<const uint4*>(from);
    asm volatile("st.global.v4.u32 [%0], {%1, %2, %3, %4};" ::"l"(__cvta_generic_to_global(to)), "r"(words.x),
                 "r"(words.y), "r"(words.z), "r"(words.w)
                 : "memory");
}

#else

// AMD's GPUs need no alignment: see README.md. The compiler is promised none, and chooses the instructions.
MT_DEVICE bool allows_wide(const void*) { return true; }

template <uint32_t bytes>
MT_DEVICE void copy(void* to, const void* from) {
    __builtin_memcpy(to, from, bytes);
}

MT_DEVICE void store_wide(void* to, const void* from) { copy<16>(to, from); }

#endif

template <uint32_t run, class T>
MT_DEVICE void load_whole(const T* x, float (&values)[kElements]) {
    alignas(16) T raw[kElements];
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += run) copy<run * sizeof(T)>(raw + i, x + element<run>(i));
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) values[i] = to_float(raw[i]);
}

template <class T>
MT_DEVICE void store_whole(T* x, const float (&values)[kElements]) {
    alignas(16) T raw[kElements];
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) from_float(values[i], raw[i]);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += kRun<T>) store_wide(x + element<kRun<T>>(i), raw + i);
}

// Loads the lane's codes of the block at `from`, which is 4-byte aligned.
template <uint32_t run>
MT_DEVICE Codes load_codes(const uint8_t* from) {
    Codes codes;
    if (allows_wide(from)) {
        MT_UNROLL for (uint32_t i = 0; i < kElements; i += run) copy<run>(codes.words + i / 4, from + element<run>(i));
    } else {
        MT_UNROLL for (uint32_t i = 0; i < kElements; i += 4) copy<4>(codes.words + i / 4, from + element<run>(i));
    }
    return codes;
}

// One of the two steps that transpose the 4 x 4 words of four neighbouring lanes.
template <uint32_t mask>
MT_DEVICE Codes swap_words(const Codes& codes) {
    Codes swapped;
    MT_UNROLL for (uint32_t i = 0; i < 4; i++) {
        const uint32_t theirs = from_lane<mask>(codes.words[i ^ mask]);
        swapped.words[i] = (lane() & mask) == (i & mask) ? codes.words[i] : theirs;
    }
    return swapped;
}

// Stores the lane's codes in the block at `to`, which is 4-byte aligned. All lanes of a team must call it together.
template <uint32_t run>
MT_DEVICE void store_codes(uint8_t* to, Codes codes) {
    static_assert(run == kElements || run == 4, "no operation writes codes from other runs");
    uint32_t first = lane() * kElements;
    if constexpr (run == 4) {  // collect 16 adjacent codes in each lane
        codes = swap_words<2>(swap_words<1>(codes));
        first = (lane() % 4 * 2 + lane() / 4) * kElements;
    }
    if (allows_wide(to)) {
        store_wide(to + first, &codes);
    } else {
        MT_UNROLL for (uint32_t i = 0; i < 4; i++) copy<4>(to + first + 4 * i, codes.words + i);
    }
}

#else

template <class T>
constexpr uint32_t kRun = kElements;

template <uint32_t run>
MT_DEVICE uint32_t element(uint32_t i) {
    return i;
}

MT_DEVICE bool allows_wide(const void*) { return true; }

// Prefetches 16 blocks ahead: one block takes more instructions than the CPU's out-of-order window holds.
MT_DEVICE void prefetch(const void* block, uint32_t item_bytes) {
    const uintptr_t ahead = uintptr_t(block) + 16 * kBlock * item_bytes;
    for (uint32_t i = 0; i < kBlock * item_bytes; i += 64) __builtin_prefetch(reinterpret_cast<const void*>(ahead + i));
}

template <uint32_t run, class T>
MT_DEVICE void load_whole(const T* x, float (&values)[kElements]) {
    prefetch(x, sizeof(T));
    for (uint32_t i = 0; i < kElements; i++) values[i] = to_float(x[i]);
}

template <class T>
MT_DEVICE void store_whole(T* x, const float (&values)[kElements]) {
    if constexpr (sizeof(T) == 4) prefetch(x, sizeof(T));  // bf16 is bound by its rounding, and gains nothing
    for (uint32_t i = 0; i < kElements; i++) from_float(values[i], x[i]);
}

template <uint32_t run>
MT_DEVICE const Codes& load_codes(const uint8_t* from) {
    prefetch(from, 1);
    return *reinterpret_cast<const Codes*>(from);
}

template <uint32_t run>
MT_DEVICE void store_codes(uint8_t* to, const Codes& codes) {
    for (uint32_t i = 0; i < kElements; i++) to[i] = codes.bytes[i];
}

#endif

#if defined(__CUDACC__)
// Stores the four blocks of a warp if they are whole, adjacent and misaligned, and returns whether it has. They pass
// through shared memory, so that each instruction writes 32 adjacent elements from an aligned address.
template <class T>
MT_DEVICE bool store_realigned(T* x, uint64_t count, const float (&values)[kElements]) {
    constexpr uint32_t kWarp = 32, kSpan = kWarp * kElements;
    __shared__ alignas(16) T staged[kTeams * kBlock];
    const uint32_t before = MT_THREAD % kWarp / kLanes * kBlock;  // elements of the warp's earlier teams
    if (__ballot_sync(~0u, !allows_wide(x) && before + count >= kSpan) != ~0u) return false;
    T* const from = staged + MT_THREAD / kWarp * kSpan;
    T* const to = x - before;
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) from_float(values[i], from[before + element<kRun<T>>(i)]);
    __syncwarp();
    const int32_t first = int32_t(MT_THREAD % kWarp) - int32_t(uint64_t(to) / sizeof(T) % kWarp);
    MT_UNROLL for (int32_t i = 0; i <= int32_t(kSpan); i += kWarp) {
        if (uint32_t(first + i) < kSpan) to[first + i] = from[first + i];
    }
    return true;
}
#endif

// Loads the lane's elements of the block at `x`. Elements from `count` on are zero; `count` may exceed a block.
template <uint32_t run, class T>
MT_DEVICE void load(const T* x, uint64_t count, float (&values)[kElements]) {
    if (count >= kBlock && allows_wide(x)) return load_whole<run>(x, values);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) {
        const uint32_t at = element<run>(i);
        values[i] = at < count ? to_float(x[at]) : 0.0f;
    }
}

// Stores the lane's elements, in runs of kRun<T>, in the block at `x`. `count` elements follow from `x` on, in this
// block and the next ones of its segment. All teams that have a block must call it together.
template <class T>
MT_DEVICE void store(T* x, uint64_t count, const float (&values)[kElements]) {
#if defined(__CUDACC__)
    if (store_realigned(x, count, values)) return;
#endif
    if (count >= kBlock && allows_wide(x)) return store_whole(x, values);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) {
        const uint32_t at = element<kRun<T>>(i);
        if (at < count) from_float(values[i], x[at]);
    }
}
