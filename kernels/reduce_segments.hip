// reduce_segments: one segment from each rank -> their sum (FSDP's reduce-scatter).
//
// In:    wire, uint8 [ranks, stride].
// Out:   out, f32 or bf16 [numel]. Added in f32 in rank order, each product rounded, nothing fused: the same bits
//        everywhere. The sum is then rounded to bf16 if needed.
// Lanes: 8 per block, runs of 4 (f32) or 8 (bf16) elements, which stay in registers over all ranks.
// Bytes per element: 1.031 per rank + 4 to f32, or + 2 to bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct ReduceSegments {
    const uint8_t* wire;
    T* out;
    uint64_t numel;
    Segment segment;
    uint32_t ranks;
    uint32_t blocks;  // per segment

    MT_METHOD void run(uint32_t block) const {
        float total[kElements];
        sum_ranks<E, kRun<T>>(wire, ranks, segment, block, total);
        const uint64_t start = uint64_t(block) * kBlock;
        store(out + start, numel - start, total);
    }
};

MT_KERNEL(reduce_segments_f32_e4m3, ReduceSegments<float, E4M3>)
MT_KERNEL(reduce_segments_f32_int8, ReduceSegments<float, I8>)
MT_KERNEL(reduce_segments_bf16_e4m3, ReduceSegments<Bf16, E4M3>)
MT_KERNEL(reduce_segments_bf16_int8, ReduceSegments<Bf16, I8>)
