// quantize_pack: a tensor of any shape -> a wire buffer of segments (reduce-scatter, all-reduce; all-gather with one).
//
// In:    x, f32 or bf16 [numel], contiguous; segment w holds x[w * segment_numel ...] (format.Layout).
// Out:   wire, uint8 [segments, stride]: codes, scales, zeros. Every byte is written, but none between segments.
// Lanes: 8 per block, 16 adjacent elements each. One pass; amax by three exchanges between lanes.
//        A partial block is read element by element, and on NVIDIA also one that is not 16-byte aligned.
// Bytes per element: 5.03 from f32, 3.03 from bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct QuantizePack {
    const T* x;
    uint8_t* wire;
    uint64_t numel;
    uint64_t segment_numel;
    Segment segment;
    uint32_t blocks;  // total over all segments

    MT_METHOD void run(uint32_t block) const {
        const Position position = find_block(block, segment, segment_numel, numel);
        float values[kElements];
        load<kElements>(x + position.start, position.count, values);
        const float scale = block_scale<E>(values);
        const Codes codes = quantize<E>(values, scale);
        write_block<kElements>(wire + position.segment * segment.distance, segment, position.block, codes, scale);
    }
};

MT_KERNEL(quantize_pack_f32_e4m3, QuantizePack<float, E4M3>)
MT_KERNEL(quantize_pack_f32_int8, QuantizePack<float, I8>)
MT_KERNEL(quantize_pack_bf16_e4m3, QuantizePack<Bf16, E4M3>)
MT_KERNEL(quantize_pack_bf16_int8, QuantizePack<Bf16, I8>)
