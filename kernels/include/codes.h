// Conversions between fp32 or bf16 and one-byte codes, one lane's elements at a time.
//
// Codes are OCP on every device. gfx942 converts to the FNUZ variant (MT_FNUZ), in which every code has half its OCP
// value. The caller compensates by folding kEncode and kDecode into the block's scale.
#pragma once
#include "target.h"

#if defined(MT_FNUZ)
constexpr float kEncode = 0.5f, kDecode = 2.0f;
#else
constexpr float kEncode = 1.0f, kDecode = 1.0f;
#endif

struct E4M3 {
    static constexpr bool integer = false;
    static constexpr int mantissa = 3, bias = 7;
    static constexpr float max = 448.0f, encode = kEncode, decode = kDecode;
};

struct I8 {
    static constexpr bool integer = true;
    static constexpr float max = 127.0f, encode = 1.0f, decode = 1.0f;
};

// Adding this to a value of up to 2^22 rounds it to an integer (ties to even) in the low bits of the sum.
constexpr float kIntegers = 12582912.0f;

MT_DEVICE uint32_t encode_integer(float value) { return bit_cast<uint32_t>(value + kIntegers) & 0xffu; }

// A code is its binade's first code plus a number of steps. A binade has 2^mantissa steps, and the lowest one extends
// down to zero. Adding a constant `dropped` binades above the value makes the sum's ulp equal to one step. The addition
// then rounds (ties to even), and the sum's bits minus `magic` are the signed number of steps.
template <class E>
struct Rounding {
    static constexpr int32_t dropped = 23 - E::mantissa;
    static constexpr int32_t lowest = (127 - E::bias + 1) << 23;
    static constexpr int32_t magic = (dropped << 23) + (1 << 22);
};

// Decodes a sign-extended code.
template <class E>
MT_DEVICE float decode_float(int32_t code) {
    constexpr uint32_t rebias = 127 - E::bias;
    const uint32_t size = uint32_t(code) << (23 - E::mantissa) & (0x7fu << (23 - E::mantissa));
    // Decode as normal and as subnormal. The wrong reading is never the smaller one, so take the minimum.
    const int32_t normal = int32_t(size + (rebias << 23));
    const int32_t subnormal =
        bit_cast<int32_t>(bit_cast<float>(size + ((rebias + 1) << 23)) - bit_cast<float>((rebias + 1) << 23));
    const int32_t value = normal < subnormal ? normal : subnormal;  // non-negative floats sort like integers
    return bit_cast<float>(uint32_t(value) | (uint32_t(code) & 0x80000000u));
}

struct Bf16 {
    uint16_t bits;
};

MT_DEVICE float to_float(float value) { return value; }
MT_DEVICE float to_float(Bf16 value) { return bit_cast<float>(uint32_t(value.bits) << 16); }

MT_DEVICE void from_float(float value, float& out) { out = value; }
MT_DEVICE void from_float(float value, Bf16& out) {
    const uint32_t bits = bit_cast<uint32_t>(value);
    const uint32_t rounded = (bits + 0x7fffu + (bits >> 16 & 1u)) >> 16;  // to nearest, ties to even
    out.bits = uint16_t(int(bits & 0x7fffffffu) > 0x7f800000 ? 0x7fc0u : rounded);
}

// A lane's codes: words for the GPU's conversion instructions, bytes for the CPU's vectors.
#if defined(MT_GPU)
struct alignas(16) Codes {
    uint32_t words[kElements / 4];
};
#else
struct __attribute__((may_alias)) Codes {
    uint8_t bytes[kElements];
};
#endif

#if defined(MT_GPU)

struct Pair {
    float low, high;
    MT_METHOD float operator[](int index) const { return index ? high : low; }
};

MT_DEVICE uint32_t encode4(I8, float a, float b, float c, float d) {
    return encode_integer(a) | encode_integer(b) << 8 | encode_integer(c) << 16 | encode_integer(d) << 24;
}
template <bool high>
MT_DEVICE Pair decode2(I8, uint32_t word) {
    const uint32_t two = high ? word : word << 16;  // in the upper half
    return Pair{float(int(two << 8) >> 24), float(int(two) >> 24)};
}

#endif

#if defined(MT_GPU) && defined(MT_SOFT)

// The same algorithm as encode_floats on the CPU.
template <class E>
MT_DEVICE uint32_t encode_float(float value) {
    typedef Rounding<E> R;
    const int32_t exponent = int32_t(bit_cast<uint32_t>(value) & 0x7f800000u);
    const int32_t binade = exponent > R::lowest ? exponent : R::lowest;
    const uint32_t magic = uint32_t(binade) + uint32_t(R::magic);
    const int32_t step = int32_t(bit_cast<uint32_t>(value + bit_cast<float>(magic)) - magic);
    const uint32_t size = uint32_t((binade - R::lowest) >> R::dropped) + uint32_t(step < 0 ? -step : step);
    return (size | (step < 0 ? 0x80u : 0u)) & 0xffu;
}
template <class E>
MT_DEVICE uint32_t encode4(E, float a, float b, float c, float d) {
    return encode_float<E>(a) | encode_float<E>(b) << 8 | encode_float<E>(c) << 16 | encode_float<E>(d) << 24;
}
template <bool high, class E>
MT_DEVICE Pair decode2(E, uint32_t word) {
    const uint32_t two = high ? word : word << 16;
    return Pair{decode_float<E>(int32_t(two << 8) >> 24), decode_float<E>(int32_t(two) >> 24)};
}

#elif defined(__AMDGCN__)

MT_DEVICE uint32_t encode4(E4M3, float a, float b, float c, float d) {
    const int low = __builtin_amdgcn_cvt_pk_fp8_f32(a, b, 0, false);
    return uint32_t(__builtin_amdgcn_cvt_pk_fp8_f32(c, d, low, true));
}
template <bool high>
MT_DEVICE auto decode2(E4M3, uint32_t word) {
    return __builtin_amdgcn_cvt_pk_f32_fp8(int(word), high);
}

#elif defined(__CUDACC__)

// The instructions put their first operand in the upper half. Decoding through fp16 is exact.
MT_DEVICE uint32_t encode4(E4M3, float a, float b, float c, float d) {
    uint16_t low, high;
    asm("cvt.rn.satfinite.e4m3x2.f32 %0, %1, %2;" : "=h"(low) : "f"(b), "f"(a));
    asm("cvt.rn.satfinite.e4m3x2.f32 %0, %1, %2;" : "=h"(high) : "f"(d), "f"(c));
    return uint32_t(high) << 16 | low;
}
template <bool high>
MT_DEVICE Pair decode2(E4M3, uint32_t word) {
    Pair pair;
    asm("{.reg .b32 both; .reg .b16 low, high; cvt.rn.f16x2.e4m3x2 both, %2; mov.b32 {low, high}, both;"
        "cvt.f32.f16 %0, low; cvt.f32.f16 %1, high;}"
        : "=f"(pair.low), "=f"(pair.high)
        : "h"(uint16_t(high ? word >> 16 : word)));
    return pair;
}

#endif

#if defined(MT_GPU)

// Clears the sign of zeros in four OCP codes; FNUZ has no negative zero.
MT_DEVICE uint32_t canonical(uint32_t word) {
#if defined(MT_FNUZ)
    return word;
#else
    const uint32_t not_zero = (word & 0x7f7f7f7fu) + 0x7f7f7f7fu;  // bit 7 of each byte; no byte carries into the next
    return word & (not_zero | 0x7f7f7f7fu);
#endif
}

// values * inverse must be within the element's range unless `keep` is false, which makes all codes zero.
template <class E>
MT_DEVICE Codes encode(const float (&values)[kElements], float inverse, bool keep) {
    Codes codes;
    MT_UNROLL for (uint32_t i = 0; i < kElements / 4; i++) {
        const float* v = values + 4 * i;
        const uint32_t word = encode4(E{}, v[0] * inverse, v[1] * inverse, v[2] * inverse, v[3] * inverse);
        codes.words[i] = keep ? canonical(word) : 0u;
    }
    return codes;
}

template <class E>
MT_DEVICE void decode(const Codes& codes, float scale, float (&values)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements / 4; i++) {
        const auto low = decode2<false>(E{}, codes.words[i]);
        const auto high = decode2<true>(E{}, codes.words[i]);
        values[4 * i] = low[0] * scale;
        values[4 * i + 1] = low[1] * scale;
        values[4 * i + 2] = high[0] * scale;
        values[4 * i + 3] = high[1] * scale;
    }
}

#else

// Written for the vectorizer: no branches, and no selects whose condition and values differ in width.

// A sign-extended code, shifted left by 7 and masked with kHalfBits, is an fp16 of its value / kHalfScale, also if it is
// subnormal. x86 converts 8 or 16 of these in one instruction. Folding kHalfScale into the scale changes no product.
constexpr int16_t kHalfBits = int16_t(0xbf80);
constexpr float kHalfScale = 256.0f;

#if defined(__AVX512F__)
#include "avx512.h"
#elif defined(__AVX2__)
#include "avx2.h"
#else

template <class E>
MT_DEVICE Codes encode_floats(const float (&values)[kElements], float inverse, bool keep) {
    typedef Rounding<E> R;
    Codes codes;
    int8_t steps[kElements];
    for (uint32_t i = 0; i < kElements; i++) {
        const float scaled = values[i] * inverse;
        const int32_t exponent = int32_t(bit_cast<uint32_t>(scaled) & 0x7f800000u);
        const int32_t binade = exponent > R::lowest ? exponent : R::lowest;
        const uint32_t magic = uint32_t(binade) + uint32_t(R::magic);  // may overflow if `keep` is false
        steps[i] = int8_t(bit_cast<uint32_t>(scaled + bit_cast<float>(magic)) - magic);
        codes.bytes[i] = uint8_t((binade - R::lowest) >> R::dropped);
    }
    const uint8_t mask = keep ? 0xff : 0;
    for (uint32_t i = 0; i < kElements; i++) {
        const uint8_t size = uint8_t(codes.bytes[i] + uint8_t(steps[i] < 0 ? -steps[i] : steps[i]));
        codes.bytes[i] = uint8_t((size | (steps[i] & 0x80)) & mask);
    }
    return codes;
}

#endif

template <class E>
MT_DEVICE void decode_floats(const Codes& codes, float scale, float (&values)[kElements]) {
#if defined(__AVX2__)
    const bool overflows = (bit_cast<uint32_t>(scale) & 0x7fffffffu) >= (255u - 8) << 23;  // times kHalfScale
    if (__builtin_expect(overflows, 0)) {
        decode_halves(codes, kHalfScale, scale, values);
    } else {
        decode_halves(codes, kHalfScale * scale, 1.0f, values);
    }
#else
    for (uint32_t i = 0; i < kElements; i++) values[i] = decode_float<E>(int8_t(codes.bytes[i])) * scale;
#endif
}

template <class E>
MT_DEVICE Codes encode(const float (&values)[kElements], float inverse, bool keep) {
    if constexpr (E::integer) {
        Codes codes;
        const uint32_t mask = keep ? 0xff : 0;
        for (uint32_t i = 0; i < kElements; i++) codes.bytes[i] = uint8_t(encode_integer(values[i] * inverse) & mask);
        return codes;
    } else {
        return encode_floats<E>(values, inverse, keep);
    }
}

template <class E>
MT_DEVICE void decode(const Codes& codes, float scale, float (&values)[kElements]) {
    if constexpr (E::integer) {
        for (uint32_t i = 0; i < kElements; i++) values[i] = float(int8_t(codes.bytes[i])) * scale;
    } else {
        decode_floats<E>(codes, scale, values);
    }
}

#endif
