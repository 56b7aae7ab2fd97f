// The arithmetic of NCCL's reductions.
#pragma once
#include <bit>
#include <cstdint>
#include <cstring>
#include <type_traits>

#include "streams.h"

struct BFloat16 {
    BFloat16() = default;
    BFloat16(float value) {
        const uint32_t wide = std::bit_cast<uint32_t>(value);
        bits = value != value ? 0x7fff : (wide + 0x7fff + (wide >> 16 & 1)) >> 16;
    }
    operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
    uint16_t bits;
};

class Reduction {
  public:
    // In the order of NCCL's table of functions.
    enum Operator { kSum, kProduct, kMinOrMax, kScaledSum, kMean, kOperators };
    enum Type { kI8, kU8, kI32, kU32, kI64, kU64, kF16, kF32, kF64, kBF16, kE4M3, kE5M2, kTypes };

    // Copies bytes.
    Reduction() = default;
    explicit Reduction(int index) : operator_(Operator(index / kTypes)), type_(Type(index % kTypes)) {}

    bool reduces() const { return operator_ != kOperators; }
    size_t element_bytes() const { return "\1\1\4\4\10\10\2\4\10\2\1\1"[type_]; }

    // Combines this rank's input with what it has received, if anything.
    void apply(char* result, const char* input, const char* received, size_t bytes) const {
        switch (type_) {
            case kU8: return apply_as<uint8_t>(result, input, received, bytes);
            case kU32: return apply_as<uint32_t>(result, input, received, bytes);
            case kU64: return apply_as<uint64_t>(result, input, received, bytes);
            case kF32: return apply_as<float>(result, input, received, bytes);
            case kF64: return apply_as<double>(result, input, received, bytes);
            case kBF16: return apply_as<BFloat16>(result, input, received, bytes);
            default: fail("a reduction has a type that is not modelled");
        }
    }

    // The factor of a scaled sum. For kMinOrMax, the bits that make the wanted value the smallest unsigned integer.
    uint64_t argument = 0;

  private:
    template <class T>
    void apply_as(char* result, const char* input, const char* received, size_t bytes) const {
        if (operator_ == kMean) fail("the mean of integers is not modelled");
        T constant;
        std::memcpy(&constant, &argument, sizeof constant);
        for (size_t index = 0; index < bytes / sizeof(T); index++) {
            T value = reinterpret_cast<const T*>(input)[index];
            if (operator_ == kScaledSum) value = value * constant;
            if (received) value = combine(value, reinterpret_cast<const T*>(received)[index], constant);
            reinterpret_cast<T*>(result)[index] = value;
        }
    }

    template <class T>
    T combine(T one, T other, T constant) const {
        if (operator_ != kMinOrMax) return operator_ == kProduct ? one * other : one + other;
        if constexpr (std::is_integral_v<T>) return T(one ^ constant) < T(other ^ constant) ? one : other;
        else return (one < other) == (argument % 2 == 0) ? one : other;
    }

    Operator operator_ = kOperators;
    Type type_ = kU8;
};
