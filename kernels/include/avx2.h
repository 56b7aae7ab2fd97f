// The E4M3 conversions of codes.h with AVX2, which includes this file.
#pragma once
#include <immintrin.h>

// 32 codes at a time, and 10% faster than compiled code: four vectors are packed into one with a single permutation.
template <class E>
MT_DEVICE Codes encode_floats(const float (&values)[kElements], float inverse, bool keep) {
    typedef Rounding<E> R;
    Codes codes;
    for (uint32_t i = 0; i < kElements; i += 32) {
        __m256i steps[4], binades[4];
        MT_UNROLL for (uint32_t j = 0; j < 4; j++) {
            const __m256 scaled = _mm256_mul_ps(_mm256_loadu_ps(values + i + 8 * j), _mm256_set1_ps(inverse));
            const __m256i exponent = _mm256_and_si256(_mm256_castps_si256(scaled), _mm256_set1_epi32(0x7f800000));
            const __m256i binade = _mm256_max_epi32(exponent, _mm256_set1_epi32(R::lowest));
            const __m256i magic = _mm256_add_epi32(binade, _mm256_set1_epi32(R::magic));
            const __m256 sum = _mm256_add_ps(scaled, _mm256_castsi256_ps(magic));
            steps[j] = _mm256_sub_epi32(_mm256_castps_si256(sum), magic);
            binades[j] = _mm256_srli_epi32(binade, R::dropped);
        }
        const __m256i step = _mm256_packs_epi16(_mm256_packs_epi32(steps[0], steps[1]),
                                                _mm256_packs_epi32(steps[2], steps[3]));
        const __m256i lowest = _mm256_set1_epi16(R::lowest >> R::dropped);
        const __m256i binade = _mm256_packus_epi16(
            _mm256_sub_epi16(_mm256_packus_epi32(binades[0], binades[1]), lowest),
            _mm256_sub_epi16(_mm256_packus_epi32(binades[2], binades[3]), lowest));
        const __m256i size = _mm256_add_epi8(_mm256_abs_epi8(step), binade);
        const __m256i code = _mm256_or_si256(size, _mm256_and_si256(step, _mm256_set1_epi8(char(0x80))));
        const __m256i kept = _mm256_and_si256(code, _mm256_set1_epi8(keep ? char(0xff) : 0));
        const __m256i order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(codes.bytes + i), _mm256_permutevar8x32_epi32(kept, order));
    }
    return codes;
}

// Multiplies the fp16 of each code (see kHalfScale) by one factor and then by the other.
MT_DEVICE void decode_halves(const Codes& codes, float first, float second, float (&values)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += 16) {
        const __m256i wide = _mm256_cvtepi8_epi16(_mm_loadu_si128(reinterpret_cast<const __m128i*>(codes.bytes + i)));
        const __m256i half = _mm256_and_si256(_mm256_slli_epi16(wide, 7), _mm256_set1_epi16(kHalfBits));
        _mm256_storeu_ps(values + i, _mm256_cvtph_ps(_mm256_castsi256_si128(half)) * first * second);
        _mm256_storeu_ps(values + i + 8, _mm256_cvtph_ps(_mm256_extracti128_si256(half, 1)) * first * second);
    }
}
