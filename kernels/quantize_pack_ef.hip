// quantize_pack_ef: quantize_pack with error feedback (DiLoCo's outer gradients).
//
// In:    x, f32 or bf16 [numel]; residual, f32 [numel]: the rounding error of earlier rounds, added to x.
// Out:   wire as in quantize_pack; residual, in place: (x + residual) - its quantized value; 0 in a non-finite block.
// Lanes: 8 per block, runs of 4 elements, for the residual's stores. The lanes exchange their codes to store 16 each.
// Bytes per element: 13.03 from f32, 11.03 from bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct QuantizePackEf {
    const T* x;
    float* residual;
    uint8_t* wire;
    uint64_t numel;
    uint64_t segment_numel;
    Segment segment;
    uint32_t blocks;

    MT_METHOD void run(uint32_t block) const {
        const Position position = find_block(block, segment, segment_numel, numel);
        float values[kElements], scale;
        load<kRun<float>>(x + position.start, position.count, values);
        const Codes codes = quantize_with_feedback<E>(values, residual + position.start, position.count, scale);
        write_block<kRun<float>>(wire + position.segment * segment.distance, segment, position.block, codes, scale);
    }
};

MT_KERNEL(quantize_pack_ef_f32_e4m3, QuantizePackEf<float, E4M3>)
MT_KERNEL(quantize_pack_ef_f32_int8, QuantizePackEf<float, I8>)
MT_KERNEL(quantize_pack_ef_bf16_e4m3, QuantizePackEf<Bf16, E4M3>)
MT_KERNEL(quantize_pack_ef_bf16_int8, QuantizePackEf<Bf16, I8>)
