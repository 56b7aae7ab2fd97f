// Emulates the GPU's conversions between fp32 and e4m3 by searching the codes: OCP (gfx950), or with MT_FNUZ the FNUZ
// variant (gfx942).
#pragma once
#include <math.h>
#include <stdint.h>

namespace conversions {

#if defined(MT_FNUZ)
constexpr bool kFnuz = true;
#else
constexpr bool kFnuz = false;
#endif

struct Pair {
    float values[2];
    float operator[](int index) const { return values[index]; }
};

inline float decode(uint8_t code) {
    constexpr int bias = kFnuz ? 8 : 7;
    const int size = code & 0x7f, exponent = size >> 3, fraction = size & 7;
    if (kFnuz ? code == 0x80 : size == 0x7f) return NAN;
    const float value = float(exponent ? (fraction + 8) << exponent : fraction << 1) / float(8 << bias);
    return code & 0x80 ? -value : value;
}

// Rounds to nearest, ties to even. Kernels must stay in range, so other values become NaN and fail the test.
inline uint8_t encode(float value) {
    constexpr int last = kFnuz ? 0x7f : 0x7e;
    constexpr uint8_t nan = kFnuz ? 0x80 : 0x7f;
    const double size = fabs(double(value));
    int low = 0, high = last + 1;  // codes are in the order of their values
    while (high - low > 1) {
        const int middle = (low + high) / 2;
        (decode(uint8_t(middle)) <= size ? low : high) = middle;
    }
    const double below = decode(uint8_t(low));
    // The distance to the next code, extrapolated at the end of the range.
    const double step = low < last ? decode(uint8_t(low + 1)) - below : below - decode(uint8_t(low - 1));
    const double over = size - below;
    if (over > step / 2 || (over == step / 2 && low % 2)) low++;
    if (low > last || isnan(value)) return nan;
    if (kFnuz && low == 0) return 0;
    return uint8_t(low | (signbit(value) ? 0x80 : 0));
}

inline uint32_t encode4(float a, float b, float c, float d) {
    return uint32_t(encode(a)) | uint32_t(encode(b)) << 8 | uint32_t(encode(c)) << 16 | uint32_t(encode(d)) << 24;
}

// The low two codes of a word.
inline Pair decode2(uint32_t word) {
    return Pair{{decode(uint8_t(word)), decode(uint8_t(word >> 8))}};
}

}  // namespace conversions
