// reduce_requant: one segment from each rank -> their sum as a segment (the middle of an all-reduce).
//
// In:    wire, uint8 [ranks, stride].
// Out:   out, uint8 [stride]: the sum of reduce_segments, quantized as by quantize_pack.
// Lanes: 8 per block, 16 elements each, in registers throughout; 32 blocks per workgroup.
// Bytes per element: 1.031 per rank + 1.031.
// VGPRs: at most 64, for 8 waves per SIMD; no scratch, no spills.
// Speed: see README.md for CPUs; not measured on a GPU.
#include "block.h"

template <class E>
struct ReduceRequant {
    const uint8_t* wire;
    uint8_t* out;
    Segment segment;
    uint32_t ranks;
    uint32_t blocks;  // per segment

    MT_METHOD void run(uint32_t block) const {
        float total[kElements];
        sum_ranks<E>(wire, ranks, segment, block, total);
        const float scale = block_scale<E>(total);
        write_block(out, segment, block, quantize<E>(total, scale), scale);
    }
};

MT_KERNEL(reduce_requant_e4m3, ReduceRequant<E4M3>)
MT_KERNEL(reduce_requant_int8, ReduceRequant<I8>)
