// The E4M3 and bf16 conversions of codes.h with AVX-512, which includes this file. Compilers narrow one vector at a
// time, with two operations each; here two or four vectors are packed at once.
#pragma once
#pragma GCC diagnostic push
#if !defined(__clang__)  // GCC 12 warns about its own header: https://gcc.gnu.org/bugzilla/show_bug.cgi?id=105593
#pragma GCC diagnostic ignored "-Wmaybe-uninitialized"
#pragma GCC diagnostic ignored "-Wuninitialized"
#endif
#include <immintrin.h>
#pragma GCC diagnostic pop

template <class E>
MT_DEVICE Codes encode_floats(const float (&values)[kElements], float inverse, bool keep) {
    typedef Rounding<E> R;
    Codes codes;
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += 64) {
        __m512i steps[4], binades[4];
        MT_UNROLL for (uint32_t j = 0; j < 4; j++) {
            const __m512 scaled = _mm512_mul_ps(_mm512_loadu_ps(values + i + 16 * j), _mm512_set1_ps(inverse));
            const __m512i exponent = _mm512_and_si512(_mm512_castps_si512(scaled), _mm512_set1_epi32(0x7f800000));
            const __m512i binade = _mm512_max_epi32(exponent, _mm512_set1_epi32(R::lowest));
            const __m512i magic = _mm512_add_epi32(binade, _mm512_set1_epi32(R::magic));
            steps[j] = _mm512_sub_epi32(_mm512_castps_si512(_mm512_add_ps(scaled, _mm512_castsi512_ps(magic))), magic);
            binades[j] = _mm512_srli_epi32(binade, R::dropped);
        }
        const __m512i step =
            _mm512_packs_epi16(_mm512_packs_epi32(steps[0], steps[1]), _mm512_packs_epi32(steps[2], steps[3]));
        const __m512i lowest = _mm512_set1_epi16(R::lowest >> R::dropped);
        const __m512i binade =
            _mm512_packus_epi16(_mm512_sub_epi16(_mm512_packus_epi32(binades[0], binades[1]), lowest),
                                _mm512_sub_epi16(_mm512_packus_epi32(binades[2], binades[3]), lowest));
        const __m512i size = _mm512_add_epi8(_mm512_abs_epi8(step), binade);
        const __m512i code = _mm512_or_si512(size, _mm512_and_si512(step, _mm512_set1_epi8(char(0x80))));
        const __m512i order = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
        _mm512_storeu_si512(codes.bytes + i, _mm512_maskz_permutexvar_epi32(keep ? 0xffff : 0, order, code));
    }
    return codes;
}

// Multiplies the fp16 of each code (see kHalfScale) by one factor and then by the other.
MT_DEVICE void decode_halves(const Codes& codes, float first, float second, float (&values)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += 32) {
        const __m512i wide = _mm512_cvtepi8_epi16(_mm256_loadu_si256(reinterpret_cast<const __m256i*>(codes.bytes + i)));
        const __m512i half = _mm512_and_si512(_mm512_slli_epi16(wide, 7), _mm512_set1_epi16(kHalfBits));
        _mm512_storeu_ps(values + i, _mm512_cvtph_ps(_mm512_castsi512_si256(half)) * first * second);
        _mm512_storeu_ps(values + i + 16, _mm512_cvtph_ps(_mm512_extracti64x4_epi64(half, 1)) * first * second);
    }
}

// Returns what from_float does, in the lower half of each element.
MT_DEVICE __m512i round_to_bf16(__m512 value) {
    const __m512i bits = _mm512_castps_si512(value), down = _mm512_add_epi32(bits, _mm512_set1_epi32(0x7fff));
    const __mmask16 odd = _mm512_test_epi32_mask(bits, _mm512_set1_epi32(0x10000));
    const __m512i rounded = _mm512_mask_add_epi32(down, odd, down, _mm512_set1_epi32(1));
    return _mm512_mask_srli_epi32(_mm512_set1_epi32(0x7fc0), _mm512_cmp_ps_mask(value, value, _CMP_ORD_Q), rounded, 16);
}

MT_DEVICE void store_whole(Bf16* x, const float (&values)[kElements]) {
    MT_UNROLL for (uint32_t i = 0; i < kElements; i += 32) {
        const __m512i packed = _mm512_packus_epi32(round_to_bf16(_mm512_loadu_ps(values + i)),
                                                   round_to_bf16(_mm512_loadu_ps(values + i + 16)));
        _mm512_storeu_si512(x + i, _mm512_permutexvar_epi64(_mm512_setr_epi64(0, 2, 4, 6, 1, 3, 5, 7), packed));
    }
}
