// Quantizing one block, and its place in the wire format (monarch_titan/float8/format.py).
#pragma once
#include "access.h"

// The layout of a segment: codes, then scales, then zero padding to a multiple of 16 bytes.
struct Segment {
    uint64_t distance;  // bytes from its start to the next segment's; those after its padding are not touched
    uint32_t blocks;

    MT_METHOD uint64_t used_bytes() const { return uint64_t(blocks) * (kBlock + 4); }
    MT_METHOD uint64_t padded_bytes() const { return (used_bytes() + 15) & ~uint64_t(15); }
};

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

// Writes one block of a segment, and the padding after the last block. On a GPU, segments are 4-byte aligned.
template <uint32_t run>
MT_DEVICE void write_block(uint8_t* wire, Segment segment, uint32_t block, const Codes& codes, float scale) {
    store_codes<run>(wire + uint64_t(block) * kBlock, codes);
    if (lane() != 0) return;
    write_scale(wire + uint64_t(segment.blocks) * kBlock, block, scale);
    if (block + 1 < segment.blocks) return;
    for (uint64_t at = segment.used_bytes(); at < segment.padded_bytes(); at++) wire[at] = 0;
}

template <class E, uint32_t run>
MT_DEVICE void read_block(const uint8_t* wire, Segment segment, uint32_t block, float (&values)[kElements]) {
    const float scale = read_scale(wire + uint64_t(segment.blocks) * kBlock, block);
    dequantize<E>(load_codes<run>(wire + uint64_t(block) * kBlock), scale, values);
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
template <class E, uint32_t run>
MT_DEVICE void sum_ranks(const uint8_t* wire, uint32_t ranks, Segment segment, uint32_t block,
                         float (&total)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) total[i] = 0.0f;
    for (uint32_t rank = 0; rank < ranks; rank++) {
        float values[kElements];
        read_block<E, run>(wire + rank * segment.distance, segment, block, values);
        MT_UNROLL for (uint32_t i = 0; i < kElements; i++) total[i] += values[i];
    }
}

// Quantizes values + residual and stores the rounding error in the residual, or 0 for a non-finite block.
template <class E>
MT_DEVICE Codes quantize_with_feedback(float (&values)[kElements], float* residual, uint64_t count, float& scale) {
    float error[kElements];
    load<kRun<float>>(residual, count, error);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) values[i] += error[i];
    scale = block_scale<E>(values);
    const Codes codes = quantize<E>(values, scale);
    dequantize<E>(codes, scale, error);
    const bool poisoned = is_nan(scale);
    MT_UNROLL for (uint32_t i = 0; i < kElements; i++) error[i] = poisoned ? 0.0f : values[i] - error[i];
    store(residual, count, error);
    return codes;
}
