// Loading, quantizing and storing one block in the wire format (monarch_titan/float8/format.py).
#pragma once
#include "codes.h"

// The layout of a segment: codes, then scales, then zero padding to a multiple of 16 bytes.
struct Segment {
    uint32_t blocks;
    uint32_t reserved;  // always 0, so that a library built from older sources still reads the same arguments

    MT_METHOD uint64_t used_bytes() const { return uint64_t(blocks) * (kBlock + 4); }
    MT_METHOD uint64_t stride() const { return (used_bytes() + 15) & ~uint64_t(15); }
};

MT_DEVICE uint32_t first_element() { return lane() * kElements; }

#if defined(MT_GPU)

template <class T>
MT_DEVICE bool is_aligned(const T* address) {
    return (uint64_t(address) & 15u) == 0;
}

// Copies 16 bytes at a time; both addresses must be aligned.
MT_DEVICE void copy(void* to, const void* from, uint32_t bytes) {
#if defined(__CUDACC__)
    MT_UNROLL for (uint32_t i = 0; i < bytes / 16; i++) static_cast<uint4*>(to)[i] = static_cast<const uint4*>(from)[i];
#else
    __builtin_memcpy(__builtin_assume_aligned(to, 16), __builtin_assume_aligned(from, 16), bytes);
#endif
}

template <class T>
MT_DEVICE void load_all(const T* x, float (&values)[kElements]) {
    alignas(16) T raw[kElements];
    copy(raw, x, sizeof raw);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) values[i] = to_float(raw[i]);
}

template <class T>
MT_DEVICE void store_all(T* x, const float (&values)[kElements]) {
    alignas(16) T raw[kElements];
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) from_float(values[i], raw[i]);
    copy(x, raw, sizeof raw);
}

#else

template <class T>
MT_DEVICE bool is_aligned(const T*) {
    return true;  // CPUs need no alignment
}

template <class T>
MT_DEVICE void load_all(const T* x, float (&values)[kElements]) {
    // Prefetch 16 blocks ahead: one block takes more instructions than the CPU's out-of-order window holds.
    const uintptr_t ahead = uintptr_t(x) + 16 * kBlock * sizeof(T);
    for (uint32_t i = 0; i < kBlock * sizeof(T); i += 64) __builtin_prefetch(reinterpret_cast<const void*>(ahead + i));
    for (uint32_t i = 0; i < kElements; i++) values[i] = to_float(x[i]);
}

template <class T>
MT_DEVICE void store_all(T* x, const float (&values)[kElements]) {
    for (uint32_t i = 0; i < kElements; i++) from_float(values[i], x[i]);
}

#endif

// Loads the lane's elements of the block at `x`. Elements from `count` on are zero; `count` may exceed a block.
template <class T>
MT_DEVICE void load(const T* x, uint64_t count, float (&values)[kElements]) {
    if (count >= kBlock && is_aligned(x)) {
        load_all(x + first_element(), values);
    } else {
        MT_UNROLL for (uint32_t i = 0; i < kElements; i++) {
            const uint32_t at = first_element() + i;
            values[i] = at < count ? to_float(x[at]) : 0.0f;
        }
    }
}

template <class T>
MT_DEVICE void store(T* x, uint64_t count, const float (&values)[kElements]) {
    if (count >= kBlock && is_aligned(x)) {
        store_all(x + first_element(), values);
    } else {
        MT_UNROLL for (uint32_t i = 0; i < kElements; i++) {
            const uint32_t at = first_element() + i;
            if (at < count) from_float(values[i], x[at]);
        }
    }
}

// Returns the block's scale on all lanes of the team, or NaN if an element is not finite.
//
// amax / max <= scale, so a scaled element exceeds max only by fp32 rounding error, which rounding to a code removes.
// No clamping is needed.
template <class E>
MT_DEVICE float block_scale(const float (&values)[kElements]) {
    uint32_t amax = 0;  // unsigned bit patterns sort like magnitudes, with NaN above all
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) {
        const uint32_t size = bit_cast<uint32_t>(values[i]) & 0x7fffffffu;
        amax = amax > size ? amax : size;
    }
    amax = team_max(amax);
    constexpr uint32_t smallest = 1u << 23;  // 2^-126, whose inverse is finite
    uint32_t bits = bit_cast<uint32_t>(bit_cast<float>(amax) / E::max);
    bits = bits < smallest ? smallest : bits;
    if (amax == 0) bits = 0x3f800000u;            // 1
    if (amax >= 0x7f800000u) bits = 0x7fc00000u;  // NaN
    return bit_cast<float>(bits);
}

MT_DEVICE bool is_nan(float scale) { return (bit_cast<uint32_t>(scale) & 0x7fffffffu) > 0x7f800000u; }

template <class E>
MT_DEVICE Codes quantize(const float (&values)[kElements], float scale) {
    return encode<E>(values, E::encode / scale, !is_nan(scale));
}

template <class E>
MT_DEVICE void dequantize(const Codes& codes, float scale, float (&values)[kElements]) {
    decode<E>(codes, scale * E::decode, values);
}

// On a GPU, segments and rows are 4-byte aligned, and so are their scales. nvcc needs this hint.
template <class T>
MT_DEVICE T* as_word(T* address) {
#if defined(MT_GPU)
    return static_cast<T*>(__builtin_assume_aligned(address, 4));
#else
    return address;
#endif
}

MT_DEVICE void write_scale(uint8_t* scales, uint32_t block, float scale) {
    __builtin_memcpy(as_word(scales + uint64_t(block) * 4), &scale, 4);
}

MT_DEVICE float read_scale(const uint8_t* scales, uint32_t block) {
    float scale;
    __builtin_memcpy(&scale, as_word(scales + uint64_t(block) * 4), 4);
    return scale;
}

#if defined(MT_GPU) && !defined(__CUDACC__)
// A 16-byte access. AMD GPUs need only 4-byte alignment for it, which is all that rows have.
typedef uint32_t CodeWords __attribute__((vector_size(16), aligned(4), may_alias));
#endif

// Loads the lane's codes of the block at `from`.
#if defined(MT_GPU)
MT_DEVICE Codes load_codes(const uint8_t* from) {
#if defined(__CUDACC__)
    const uint32_t* words = reinterpret_cast<const uint32_t*>(from + first_element());
    if (is_aligned(from)) return *reinterpret_cast<const Codes*>(words);
    return Codes{{words[0], words[1], words[2], words[3]}};  // rows are only 4-byte aligned
#else
    const CodeWords words = *reinterpret_cast<const CodeWords*>(from + first_element());
    return Codes{{words[0], words[1], words[2], words[3]}};
#endif
}
#else
MT_DEVICE const Codes& load_codes(const uint8_t* from) {
    const uintptr_t ahead = uintptr_t(from) + 16 * kBlock;  // as in load_all
    for (uint32_t i = 0; i < kBlock; i += 64) __builtin_prefetch(reinterpret_cast<const void*>(ahead + i));
    return *reinterpret_cast<const Codes*>(from);
}
#endif

MT_DEVICE void store_codes(uint8_t* to, const Codes& codes) {
#if defined(__CUDACC__)
    uint32_t* words = reinterpret_cast<uint32_t*>(to + first_element());
    if (is_aligned(to)) {
        *reinterpret_cast<Codes*>(words) = codes;
    } else {
        MT_UNROLL for (uint32_t i = 0; i < kElements / 4; i++) words[i] = codes.words[i];
    }
#elif defined(MT_GPU)
    const CodeWords words = {codes.words[0], codes.words[1], codes.words[2], codes.words[3]};
    *reinterpret_cast<CodeWords*>(to + first_element()) = words;
#else
    for (uint32_t i = 0; i < kElements; i++) to[i] = codes.bytes[i];
#endif
}

// Writes one block of a segment, and the padding after the last block. On a GPU, segments are 4-byte aligned.
MT_DEVICE void write_block(uint8_t* wire, Segment segment, uint32_t block, const Codes& codes, float scale) {
    store_codes(wire + uint64_t(block) * kBlock, codes);
    if (lane() != 0) return;
    write_scale(wire + uint64_t(segment.blocks) * kBlock, block, scale);
    if (block + 1 < segment.blocks) return;
    for (uint64_t at = segment.used_bytes(); at < segment.stride(); at++) wire[at] = 0;
}

template <class E>
MT_DEVICE void read_block(const uint8_t* wire, Segment segment, uint32_t block, float (&values)[kElements]) {
    const float scale = read_scale(wire + uint64_t(segment.blocks) * kBlock, block);
    dequantize<E>(load_codes(wire + uint64_t(block) * kBlock), scale, values);
}

// The position of a block in a segmented tensor (format.Layout).
struct Position {
    uint32_t segment;
    uint32_t block;  // index within the segment
    uint64_t start;  // index of its first element in the tensor
    uint64_t count;  // elements from start to the end of the segment
};

MT_DEVICE Position find_block(uint32_t block, Segment segment, uint64_t segment_numel, uint64_t numel) {
    Position position;
    position.segment = block / segment.blocks;
    position.block = block - position.segment * segment.blocks;
    position.start = position.segment * segment_numel + uint64_t(position.block) * kBlock;
    const uint64_t segment_end = (position.segment + uint64_t(1)) * segment_numel;
    const uint64_t end = segment_end < numel ? segment_end : numel;
    position.count = end > position.start ? end - position.start : 0;
    return position;
}

// Sums one block over all ranks' segments, in rank order.
template <class E>
MT_DEVICE void sum_ranks(const uint8_t* wire, uint32_t ranks, Segment segment, uint32_t block,
                         float (&total)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) total[i] = 0.0f;
    for (uint32_t rank = 0; rank < ranks; rank++) {
        float values[kElements];
        read_block<E>(wire + rank * segment.stride(), segment, block, values);
        MT_UNROLL for (uint32_t i = 0; i < kElements; i++) total[i] += values[i];
    }
}

// Quantizes values + residual and stores the rounding error in the residual, or 0 for a non-finite block.
template <class E>
MT_DEVICE Codes quantize_with_feedback(float (&values)[kElements], float* residual, uint64_t count, float& scale) {
    float error[kElements];
    load(residual, count, error);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) values[i] += error[i];
    scale = block_scale<E>(values);
    const Codes codes = quantize<E>(values, scale);
    dequantize<E>(codes, scale, error);
    const bool poisoned = is_nan(scale);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) error[i] = poisoned ? 0.0f : values[i] - error[i];
    store(residual, count, error);
    return codes;
}
