// Small kernels for test_interpreters.py. Each thread has one word of `in` and of `out`.
#include "target.h"

enum Kind { kMaximum, kScatter, kLoadBeyond, kStoreBefore, kStoreToInput, kLaneLeaves, kUnknown };

template <Kind kind>
struct Sample {
    uint32_t* in;
    uint32_t* out;
    uint32_t blocks;

    MT_METHOD void run(uint32_t block) const {
        const uint32_t at = block * kLanes + lane();
        if constexpr (kind == kMaximum) out[at] = team_max(in[at]);
        if constexpr (kind == kScatter) out[at % 16 * 16 + at / 16] = in[lane()];
        if constexpr (kind == kLoadBeyond) out[at] = in[at + 1];
        if constexpr (kind == kStoreBefore) (out - 1)[at] = 0;
        if constexpr (kind == kStoreToInput) in[at] = 0;
        if constexpr (kind == kLaneLeaves) {
            if (lane() != 5) out[at] = team_max(in[at]);
        }
        if constexpr (kind == kUnknown) out[at] = bit_cast<uint32_t>(__builtin_floorf(bit_cast<float>(in[at])));
    }
};

MT_KERNEL(maximum, Sample<kMaximum>)
MT_KERNEL(scatter, Sample<kScatter>)
MT_KERNEL(load_beyond, Sample<kLoadBeyond>)
MT_KERNEL(store_before, Sample<kStoreBefore>)
MT_KERNEL(store_to_input, Sample<kStoreToInput>)
MT_KERNEL(lane_leaves, Sample<kLaneLeaves>)
MT_KERNEL(unknown, Sample<kUnknown>)
