// reduce_requant: one segment from each rank -> their sum as a segment (the middle of an all-reduce).
//
// In:    wire, uint8 [ranks, stride].
// Out:   out, uint8 [stride]: the sum of reduce_segments, quantized as by quantize_pack.
// Lanes: 8 per block, 16 adjacent elements each, in registers throughout.
// Bytes per element: 1.031 per rank + 1.031.
// Speed, write requests and waves: see README.md.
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
        sum_ranks<E, kElements>(wire, ranks, segment, block, total);
        const float scale = block_scale<E>(total);
        write_block<kElements>(out, segment, block, quantize<E>(total, scale), scale);
    }
};

MT_KERNEL(reduce_requant_e4m3, ReduceRequant<E4M3>)
MT_KERNEL(reduce_requant_int8, ReduceRequant<I8>)
