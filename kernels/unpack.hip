// unpack: a wire buffer of segments -> the tensor (all-gather, the end of an all-reduce).
//
// In:    wire, uint8 [segments, stride].
// Out:   out, f32 or bf16 [numel]; code * scale rounded to f32, and then to bf16 if needed.
// Lanes: 8 per block, runs of 4 (f32) or 8 (bf16) elements. A partial block is written element by element.
// Bytes per element: 5.03 to f32, 3.03 to bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct Unpack {
    const uint8_t* wire;
    T* out;
    uint64_t numel;
    uint64_t segment_numel;
    Segment segment;
    uint32_t blocks;  // total over all segments

    MT_METHOD void run(uint32_t block) const {
        const Position position = find_block(block, segment, segment_numel, numel);
        float values[kElements];
        read_block<E, kRun<T>>(wire + position.segment * segment.distance, segment, position.block, values);
        store(out + position.start, position.count, values);
    }
};

MT_KERNEL(unpack_f32_e4m3, Unpack<float, E4M3>)
MT_KERNEL(unpack_f32_int8, Unpack<float, I8>)
MT_KERNEL(unpack_bf16_e4m3, Unpack<Bf16, E4M3>)
MT_KERNEL(unpack_bf16_int8, Unpack<Bf16, I8>)
