// dequantize_rows: the rows of quantize_rows -> tokens.
//
// In:    rows, uint8 [rows, columns + columns / 32].
// Out:   out, f32 or bf16 [rows, columns].
// Lanes: 8 per block, runs of 4 (f32) or 8 (bf16) elements. Rows are 4-byte aligned.
// Bytes per element: 5.03 to f32, 3.03 to bf16.
// Speed, write requests and waves: see README.md.
#include "block.h"

template <class T, class E>
struct DequantizeRows {
    const uint8_t* rows;
    T* out;
    uint32_t row_blocks;
    uint32_t blocks;  // total over all rows

    MT_METHOD void run(uint32_t block) const {
        const uint32_t row = block / row_blocks, at = block - row * row_blocks;
        const uint8_t* start = rows + row * (uint64_t(row_blocks) * (kBlock + 4));
        const float scale = read_scale(start + uint64_t(row_blocks) * kBlock, at);
        float values[kElements];
        dequantize<E>(load_codes<kRun<T>>(start + uint64_t(at) * kBlock), scale, values);
        store(out + uint64_t(block) * kBlock, uint64_t(blocks - 1 - block) * kBlock + kBlock, values);
    }
};

MT_KERNEL(dequantize_rows_f32_e4m3, DequantizeRows<float, E4M3>)
MT_KERNEL(dequantize_rows_f32_int8, DequantizeRows<float, I8>)
MT_KERNEL(dequantize_rows_bf16_e4m3, DequantizeRows<Bf16, E4M3>)
MT_KERNEL(dequantize_rows_bf16_int8, DequantizeRows<Bf16, I8>)
