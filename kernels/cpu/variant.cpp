// All operations for one instruction set, MT_VARIANT, which the compiler's options choose.
//
// Do not use the standard library here: the linker keeps one copy of each inline function, possibly one with
// instructions that the CPU lacks.
#include "../dequantize_rows.hip"
#include "../quantize_pack.hip"
#include "../quantize_pack_ef.hip"
#include "../quantize_rows.hip"
#include "../reduce_requant.hip"
#include "../reduce_segments.hip"
#include "../unpack.hip"
