// quantize_rows: tokens -> rows of codes and fp32 scales in one buffer (expert-parallel dispatch).
//
// In:    x, f32 or bf16 [rows, columns], contiguous; columns is a multiple of 128.
// Out:   out, uint8 [rows, columns + columns / 32]: a row's codes, then its scales.
// Lanes: 8 per block, 16 adjacent elements each. Rows are 4-byte aligned.
// Bytes per element: 5.03 from f32, 3.03 from bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct QuantizeRows {
    const T* x;
    uint8_t* out;
    uint32_t row_blocks;
    uint32_t blocks;  // total over all rows

    MT_METHOD void run(uint32_t block) const {
        const uint32_t row = block / row_blocks, at = block - row * row_blocks;
        float values[kElements];
        load<kElements>(x + uint64_t(block) * kBlock, kBlock, values);
        const float scale = block_scale<E>(values);
        uint8_t* start = out + row * (uint64_t(row_blocks) * (kBlock + 4));
        store_codes<kElements>(start + uint64_t(at) * kBlock, quantize<E>(values, scale));
        if (lane() == 0) write_scale(start + uint64_t(row_blocks) * kBlock, at, scale);
    }
};

MT_KERNEL(quantize_rows_f32_e4m3, QuantizeRows<float, E4M3>)
MT_KERNEL(quantize_rows_f32_int8, QuantizeRows<float, I8>)
MT_KERNEL(quantize_rows_bf16_e4m3, QuantizeRows<Bf16, E4M3>)
MT_KERNEL(quantize_rows_bf16_int8, QuantizeRows<Bf16, I8>)
