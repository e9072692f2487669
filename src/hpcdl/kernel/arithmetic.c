/* Reductions, by the widest vector instructions that the processor has. arithmetic.py gives the same bits. */
#include "arithmetic.h"

#define WIDTH 16
#define TARGET
#define NAME(name) name##_baseline
#include "vectors.h"

#ifdef __x86_64__
#include <cpuid.h>
#include <immintrin.h>

#define WIDTH 32
#define TARGET __attribute__((target("avx2,f16c")))
#define NAME(name) name##_avx2
#include "vectors.h"

#define WIDTH 64
#define TARGET __attribute__((target("avx512f,avx512bw,avx512dq,avx512vl")))
#define NAME(name) name##_avx512
#include "vectors.h"
#endif

enum { AVX512 = 2, MIN_AVX512_LENGTH = 8000 };

const InstructionSet instruction_sets[] = {
    {"baseline", reduce_baseline, copy_baseline},
#ifdef __x86_64__
    {"avx2", reduce_avx2, copy_avx2},
    {"avx512", reduce_avx512, copy_avx512},
#endif
};
const InstructionSet *instruction_set = instruction_sets;

/* How many of them, from the first, this processor has. */
int supported_instruction_sets(void) {
#ifdef __x86_64__
    unsigned a, b, c, d;
    if (!__builtin_cpu_supports("avx2") || !__get_cpuid(1, &a, &b, &c, &d) || !(c & bit_F16C)) return 1;
    return 2 + (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
                __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl"));
#else
    return 1;
#endif
}

/* volatile keeps the compiler from fusing a product with the sum, which would round differently. */
#define COMPLEX_PRODUCT(T) \
    static void complex_product_##T(Reduction r) { \
        for (size_t i = 0; i < r.length; i++) { \
            T a[2], b[2]; \
            memcpy(a, r.sources[0].at + i * sizeof a, sizeof a); \
            for (int s = 1; s < r.count; s++) { \
                memcpy(b, r.sources[s].at + i * sizeof b, sizeof b); \
                volatile T rr = a[0] * b[0], ii = a[1] * b[1], ri = a[0] * b[1], ir = a[1] * b[0]; \
                a[0] = rr - ii, a[1] = ri + ir; \
            } \
            for (int part = 0; part < 2; part++) a[part] = isnan(a[part]) ? (T)NAN : a[part]; \
            memcpy(r.target.at + i * sizeof a, a, sizeof a); \
        } \
    }

COMPLEX_PRODUCT(float)
COMPLEX_PRODUCT(double)

void reduce(Reduction r) {
    bool is_complex = r.type == C64 || r.type == C128;
    /* That is how NumPy divides complex numbers; and for a power of two it is exact, and faster. */
    if (r.divisor > 1 && (is_complex || !(r.divisor & (r.divisor - 1)))) r.reciprocal = 1 / (double)r.divisor;
    if (is_complex) {
        if (r.op == PROD) {
            (r.type == C64 ? complex_product_float : complex_product_double)(r);
            return;
        }
        r.length *= 2;
    }
    if (r.type == BOOL && r.op == SUM) r.op = OR;
    /* After AVX-512 some processors run slower for a while, which costs more than a short reduction gains. */
    bool too_short = instruction_set - instruction_sets == AVX512 && r.length < MIN_AVX512_LENGTH;
    (instruction_set - too_short)->reduce(r);
}

/* For long copies that do not overlap. Non-temporal stores neither read the target first nor keep it in the cache. That
   is faster on AMD's EPYC, and slower on Intel's Skylake. */
void streaming_copy(char *target, const char *source, size_t bytes) {
    size_t done = 0;
#ifdef __x86_64__
    enum { LINE = 64 };
    if (__builtin_cpu_is("amd") && bytes >= LINE) {
        done = -(uintptr_t)target % LINE;
        memcpy(target, source, done);
        for (; done + LINE <= bytes; done += LINE)
#pragma GCC unroll 4
            for (size_t i = done; i < done + LINE; i += sizeof(__m128i))
                _mm_stream_si128((__m128i *)(target + i), _mm_loadu_si128((const __m128i *)(source + i)));
        _mm_sfence(); /* such stores are not ordered before a later flag */
    }
#endif
    instruction_set->prefetching_copy(target + done, source + done, bytes - done);
}
