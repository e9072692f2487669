/* Single-pass reductions on vectors of WIDTH bytes. arithmetic.c includes this once for each instruction set, with
   TARGET as its function attribute and NAME() to keep the names apart. Any alignment will do. */

#define INLINE static inline __attribute__((always_inline)) TARGET
#define VECTOR(T) T __attribute__((vector_size(WIDTH)))
#define Floats NAME(Floats)
#define Bits NAME(Bits)
#define Halves NAME(Halves)
typedef VECTOR(float) Floats;
typedef VECTOR(uint32_t) Bits;
typedef uint16_t Halves __attribute__((vector_size(WIDTH / 2)));

#define SELECT(mask, a, b) ((__typeof__(a))(((__typeof__(mask))(a) & (mask)) | ((__typeof__(mask))(b) & ~(mask))))
#define LOAD(V, at, bytes) ({ V loaded = {0}; memcpy(&loaded, at, bytes); loaded; })

/* Whole vectors, then the rest as one that is padded with zeros. */
#define EACH_VECTOR(step, lanes, r, ...) do { \
    size_t i = 0; \
    if (r.divisor == 1) /* known to the compiler in this loop */ \
        for (; i + (lanes) <= r.length; i += (lanes)) step(r, i, lanes, ##__VA_ARGS__); \
    for (; i + (lanes) <= r.length; i += (lanes)) step(r, i, lanes, ##__VA_ARGS__); \
    if (i < r.length) step(r, i, r.length - i, ##__VA_ARGS__); \
} while (0)

/* The branches are equal, but in the first two the compiler knows the common case and drops the tests in the loop. */
#define SPECIALISED(step, lanes, r, ...) do { \
    if (r.op == SUM && r.count == 2) { \
        const Array pair[] = {r.sources[0], r.sources[1]}; \
        Reduction two = {r.target, pair, 2, r.length, r.divisor, r.type, SUM, r.reciprocal}; \
        EACH_VECTOR(step, lanes, two, ##__VA_ARGS__); \
    } else if (r.op == SUM) { \
        Reduction sum = {r.target, r.sources, r.count, r.length, r.divisor, r.type, SUM, r.reciprocal}; \
        EACH_VECTOR(step, lanes, sum, ##__VA_ARGS__); \
    } else EACH_VECTOR(step, lanes, r, ##__VA_ARGS__); \
} while (0)

/* ---- float32 and float64 */

INLINE VECTOR(double) NAME(one_nan_double)(VECTOR(double) x) { return SELECT(x != x, (VECTOR(double)){0} + NAN, x); }

INLINE Floats NAME(one_nan_float)(Floats x) {
    Floats nan = (Floats){0} + NAN;
#if WIDTH == 64
    return _mm512_mask_mov_ps(x, _mm512_cmp_ps_mask(x, x, _CMP_UNORD_Q), nan);
#else
    return SELECT(x != x, nan, x);
#endif
}

#define FLOATING(T) \
    INLINE VECTOR(T) NAME(combine_##T)(Op op, VECTOR(T) a, VECTOR(T) b) { \
        if (op == SUM) return a + b; \
        if (op == PROD) return a * b; \
        VECTOR(T) chosen = op == MIN ? SELECT(a < b, a, b) : SELECT(a > b, a, b); \
        return SELECT(a != a, a, chosen); \
    } \
    INLINE VECTOR(T) NAME(finish_##T)(VECTOR(T) total, Reduction r) { \
        if (r.divisor != 1) total = r.reciprocal ? total * (T)r.reciprocal : total / (T)(int64_t)r.divisor; \
        return NAME(one_nan_##T)(total); \
    } \
    INLINE void NAME(step_##T)(Reduction r, size_t i, size_t lanes) { \
        size_t at = i * sizeof(T), bytes = lanes * sizeof(T); \
        VECTOR(T) total = LOAD(VECTOR(T), r.sources[0].at + at, bytes); \
        for (int s = 1; s < r.count; s++) \
            total = NAME(combine_##T)(r.op, total, LOAD(VECTOR(T), r.sources[s].at + at, bytes)); \
        total = NAME(finish_##T)(total, r); \
        memcpy(r.target.at + at, &total, bytes); \
    }

FLOATING(float)
FLOATING(double)

/* ---- integers and bool. Unsigned arithmetic wraps as NumPy's does; flipping the sign bit orders signed numbers. */

#define INTEGRAL(T) \
    INLINE void NAME(step_##T)(Reduction r, size_t i, size_t lanes) { \
        size_t at = i * sizeof(T), bytes = lanes * sizeof(T); \
        T sign = r.type < U8 ? (T)((T)1 << (8 * sizeof(T) - 1)) : 0; \
        VECTOR(T) a = LOAD(VECTOR(T), r.sources[0].at + at, bytes); \
        for (int s = 1; s < r.count; s++) { \
            VECTOR(T) b = LOAD(VECTOR(T), r.sources[s].at + at, bytes); \
            if (sizeof(T) == 1 && r.type == BOOL) a = (VECTOR(T))(a != 0) & 1, b = (VECTOR(T))(b != 0) & 1; \
            switch (r.op) { \
            case SUM: a += b; break; \
            case PROD: a *= b; break; \
            case MIN: a = SELECT((a ^ sign) < (b ^ sign), a, b); break; \
            case MAX: a = SELECT((a ^ sign) > (b ^ sign), a, b); break; \
            case AND: a &= b; break; \
            case OR: a |= b; break; \
            case XOR: a ^= b; break; \
            case LOGICAL_AND: a = (VECTOR(T))((a != 0) & (b != 0)) & 1; break; \
            case LOGICAL_OR: a = (VECTOR(T))((a | b) != 0) & 1; break; \
            case LOGICAL_XOR: a = (VECTOR(T))((a != 0) ^ (b != 0)) & 1; break; \
            } \
        } \
        memcpy(r.target.at + at, &a, bytes); \
    }

INTEGRAL(uint8_t)
INTEGRAL(uint16_t)
INTEGRAL(uint32_t)
INTEGRAL(uint64_t)

/* ---- 16-bit floats: widened in registers, and rounded once to nearest, ties to even */

INLINE Floats NAME(from_float16)(Halves halves) {
#if WIDTH == 64
    return (Floats)_mm512_cvtph_ps((__m256i)halves);
#elif WIDTH == 32
    return (Floats)_mm256_cvtph_ps((__m128i)halves);
#else
    Bits bits = __builtin_convertvector(halves, Bits), magnitude = bits & 0x7fff;
    Bits normal = (magnitude << 13) + ((127 - 15) << 23), special = normal | 0x7f800000;
    Bits denormal = (Bits)(__builtin_convertvector((VECTOR(int32_t))magnitude, Floats) * 0x1p-24f);
    Bits finite = SELECT(magnitude < 0x400, denormal, normal);
    return (Floats)(SELECT(magnitude >= 0x7c00, special, finite) | (bits & 0x8000) << 16);
#endif
}

INLINE Halves NAME(to_float16)(Floats floats) {
#if WIDTH == 64
    return (Halves)_mm512_maskz_cvtps_ph(0xffff, (__m512)floats, _MM_FROUND_TO_NEAREST_INT);
#elif WIDTH == 32
    return (Halves)_mm256_cvtps_ph((__m256)floats, _MM_FROUND_TO_NEAREST_INT);
#else
    Bits bits = (Bits)floats, magnitude = bits & 0x7fffffff;
    Bits normal = (magnitude - ((127 - 15) << 23) + 0xfff + (magnitude >> 13 & 1)) >> 13;
    /* The last bit of 0.5 in float32 is worth the smallest float16, so the addition does the rounding. */
    Bits denormal = (Bits)((Floats)magnitude + 0.5f) & 0x7ff;
    Bits special = 0x7c00 | ((Bits)(magnitude > 0x7f800000) & 0x200);
    Bits finite = SELECT(magnitude < (127 - 14) << 23, denormal, normal);
    Bits half = SELECT(magnitude >= (127 + 16) << 23, special, finite);
    return __builtin_convertvector(half | (bits >> 16 & 0x8000), Halves);
#endif
}

/* The result is in the high half of each lane. */
INLINE Bits NAME(to_bfloat16)(Floats floats) { return (Bits)floats + 0x7fff + ((Bits)floats >> 16 & 1); }

/* With this much arithmetic between two loads, the processor does not look far enough ahead by itself. */
#define PREFETCH_AFTER(at) __builtin_prefetch((const void *)((uintptr_t)(at) + 1024))

INLINE Floats NAME(widened)(Array array, size_t i, size_t lanes, Type type, bool mixed) {
    if (mixed && array.wide) return LOAD(Floats, array.at + 4 * i, 4 * lanes);
    PREFETCH_AFTER(array.at + 2 * i);
    Halves halves = LOAD(Halves, array.at + 2 * i, 2 * lanes);
    return type == F16 ? NAME(from_float16)(halves) : (Floats)(__builtin_convertvector(halves, Bits) << 16);
}

INLINE void NAME(step_halves)(Reduction r, size_t i, size_t lanes, Type type, bool mixed) {
    Floats total = NAME(widened)(r.sources[0], i, lanes, type, mixed);
    for (int s = 1; s < r.count; s++)
        total = NAME(combine_float)(r.op, total, NAME(widened)(r.sources[s], i, lanes, type, mixed));
    total = NAME(finish_float)(total, r);
    if (mixed && r.target.wide) {
        memcpy(r.target.at + 4 * i, &total, 4 * lanes);
        return;
    }
    Halves halves =
        type == F16 ? NAME(to_float16)(total) : __builtin_convertvector(NAME(to_bfloat16)(total) >> 16, Halves);
    memcpy(r.target.at + 2 * i, &halves, 2 * lanes);
}

/* A lane holds two bfloat16, each the high half of a float32: a shift and a mask widen them, without shuffles. */
INLINE void NAME(step_bfloat16)(Reduction r, size_t i, size_t lanes) {
    for (int s = 0; s < r.count; s++) PREFETCH_AFTER(r.sources[s].at + 2 * i);
    Bits pairs = LOAD(Bits, r.sources[0].at + 2 * i, 2 * lanes);
    Floats low = (Floats)(pairs << 16), high = (Floats)(pairs & 0xffff0000);
    for (int s = 1; s < r.count; s++) {
        pairs = LOAD(Bits, r.sources[s].at + 2 * i, 2 * lanes);
        low = NAME(combine_float)(r.op, low, (Floats)(pairs << 16));
        high = NAME(combine_float)(r.op, high, (Floats)(pairs & 0xffff0000));
    }
    pairs = NAME(to_bfloat16)(NAME(finish_float)(low, r)) >> 16;
    pairs |= NAME(to_bfloat16)(NAME(finish_float)(high, r)) & 0xffff0000;
    memcpy(r.target.at + 2 * i, &pairs, 2 * lanes);
}

/* ---- the entry points */

static TARGET void NAME(reduce)(Reduction r) {
    bool mixed = r.target.wide;
    for (int s = 0; s < r.count; s++) mixed |= r.sources[s].wide;
    switch (r.type) {
    case F16:
        if (mixed) SPECIALISED(NAME(step_halves), WIDTH / 4, r, F16, true);
        else SPECIALISED(NAME(step_halves), WIDTH / 4, r, F16, false);
        break;
    case BF16:
        if (mixed) SPECIALISED(NAME(step_halves), WIDTH / 4, r, BF16, true);
        else SPECIALISED(NAME(step_bfloat16), WIDTH / 2, r);
        break;
    case F32: case C64: SPECIALISED(NAME(step_float), WIDTH / 4, r); break;
    case F64: case C128: SPECIALISED(NAME(step_double), WIDTH / 8, r); break;
    case I8: case U8: case BOOL: EACH_VECTOR(NAME(step_uint8_t), WIDTH, r); break;
    case I16: case U16: EACH_VECTOR(NAME(step_uint16_t), WIDTH / 2, r); break;
    case I32: case U32: SPECIALISED(NAME(step_uint32_t), WIDTH / 4, r); break;
    case I64: case U64: SPECIALISED(NAME(step_uint64_t), WIDTH / 8, r); break;
    }
}

/* For long copies that do not overlap. The processor's own prefetching stops at the end of each page. */
static TARGET void NAME(copy)(char *target, const char *source, size_t bytes) {
    enum { LINE = 64, AHEAD = 2048 };
    size_t done = 0;
    for (; done + AHEAD < bytes; done += LINE) {
        __builtin_prefetch(source + done + AHEAD, 0, 2);
        __builtin_prefetch(target + done + AHEAD, 1);
#pragma GCC unroll 4
        for (size_t i = 0; i < LINE; i += WIDTH) {
            Bits bits = LOAD(Bits, source + done + i, WIDTH);
            memcpy(target + done + i, &bits, WIDTH);
        }
    }
    memmove(target + done, source + done, bytes - done);
}

#undef WIDTH
#undef TARGET
#undef NAME
