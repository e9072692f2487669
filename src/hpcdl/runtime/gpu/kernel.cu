// All copies and reductions of collectives on a GPU, with the bits of kernel/arithmetic.py.
//
// kernels.py compiles this once for each ELEMENT, a type below, and each COMBINE, a function below.
// It includes no header, so it needs no CUDA toolkit.

#define INLINE __device__ __forceinline__

typedef signed char int8;
typedef short int16;
typedef int int32;
typedef long long int64;
typedef unsigned char uint8;
typedef unsigned short uint16;
typedef unsigned int uint32;
typedef unsigned long long uint64;
typedef float float32;
typedef double float64;
struct float16 { uint16 bits; };
struct bfloat16 { uint16 bits; };
template <class Real> struct Complex { Real re, im; };
typedef Complex<float> complex64;
typedef Complex<double> complex128;

// ---- arithmetic

// Integers wrap around, which C++ promises only for unsigned ones.
template <class T> INLINE T add(T a, T b) { return T(uint64(a) + uint64(b)); }
template <class T> INLINE T multiply(T a, T b) { return T(uint64(a) * uint64(b)); }
INLINE float add(float a, float b) { return a + b; }
INLINE float multiply(float a, float b) { return a * b; }
INLINE double add(double a, double b) { return a + b; }
INLINE double multiply(double a, double b) { return a * b; }
template <class Real> INLINE Complex<Real> add(Complex<Real> a, Complex<Real> b) { return {a.re + b.re, a.im + b.im}; }
template <class Real> INLINE Complex<Real> multiply(Complex<Real> a, Complex<Real> b) {
    return {a.re * b.re - a.im * b.im, a.re * b.im + a.im * b.re};
}
// A NaN wins. Of 0 and -0 the later one does.
template <class T> INLINE T minimum(T a, T b) { return a < b || a != a ? a : b; }
template <class T> INLINE T maximum(T a, T b) { return a > b || a != a ? a : b; }
template <class T> INLINE T bitwise_and(T a, T b) { return a & b; }
template <class T> INLINE T bitwise_or(T a, T b) { return a | b; }
template <class T> INLINE T bitwise_xor(T a, T b) { return a ^ b; }
template <class T> INLINE T logical_and(T a, T b) { return a && b; }
template <class T> INLINE T logical_or(T a, T b) { return a || b; }
template <class T> INLINE T logical_xor(T a, T b) { return !a != !b; }

// Integers have no mean. Complex numbers are multiplied by the reciprocal, as in NumPy.
template <class T> INLINE T divided(T a, uint32) { return a; }
INLINE float divided(float a, uint32 divisor) { return a / float(divisor); }
INLINE double divided(double a, uint32 divisor) { return a / double(divisor); }
template <class Real> INLINE Complex<Real> divided(Complex<Real> a, uint32 divisor) {
    Real reciprocal = divided(Real(1), divisor);
    return {a.re * reciprocal, a.im * reciprocal};
}

// ---- conversions: 16-bit floats are combined in float32, and every computed NaN is stored as the positive quiet one

template <class To, class From> INLINE To with_bits_of(From from) {
    union { From from; To to; } both = {from};
    return both.to;
}

#ifdef __CUDA_ARCH__
INLINE float widened(float16 a) {
    float wide;
    asm("cvt.f32.f16 %0, %1;" : "=f"(wide) : "h"(a.bits));
    return wide;
}
INLINE uint16 float16_bits(float wide) {
    uint16 bits;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(wide));
    return bits;
}
#else
INLINE float widened(float16 a) { return with_bits_of<_Float16>(a.bits); }
INLINE uint16 float16_bits(float wide) { return with_bits_of<uint16>(_Float16(wide)); }
#endif
INLINE float widened(bfloat16 a) { return with_bits_of<float>(uint32(a.bits) << 16); }
template <class T> INLINE T widened(T a) { return a; }

template <class T> INLINE void round_to(T &stored, T total) { stored = total; }
INLINE void round_to(float &stored, float total) { stored = total == total ? total : with_bits_of<float>(0x7fc00000u); }
INLINE void round_to(double &stored, double total) {
    stored = total == total ? total : with_bits_of<double>(0x7ff8000000000000ull);
}
INLINE void round_to(float16 &stored, float total) { stored.bits = total == total ? float16_bits(total) : 0x7e00; }
INLINE void round_to(bfloat16 &stored, float total) {
    uint32 bits = with_bits_of<uint32>(total);
    stored.bits = total == total ? (bits + 0x7fff + (bits >> 16 & 1)) >> 16 : 0x7fc0;  // to nearest, ties to even
}
template <class Real> INLINE void round_to(Complex<Real> &stored, Complex<Real> total) {
    round_to(stored.re, total.re);
    round_to(stored.im, total.im);
}

// ---- memory: a block takes a tile of the vector at a time, and each of its threads 16 bytes of that

typedef ELEMENT Element;
typedef decltype(widened(Element())) Total;
constexpr int PACKED = 16 / sizeof(Element);
constexpr uint64 WIDE = 1ull << 63;  // marks the address of float32 sums of 16-bit floats

template <class T> struct alignas(16) Pack { T at[PACKED]; };

// A thread's elements. Where all addresses are aligned they are adjacent, and one instruction moves them.
// Elsewhere they lie a block's width apart, so that the threads of a warp still touch adjacent ones.
struct Share {
    int64 first, end;
    bool is_adjacent;
};

template <class T> INLINE Pack<T> load(uint64 address, Share share) {
    const T *first = (const T *)address + share.first;
    if (share.is_adjacent) return *(const Pack<T> *)first;
    Pack<T> pack = {};
#pragma unroll
    for (int k = 0; k < PACKED; k++)
        if (share.first + k * blockDim.x < share.end) pack.at[k] = first[k * blockDim.x];
    return pack;
}

template <class T> INLINE void store(uint64 address, Share share, const Pack<T> &pack) {
    T *first = (T *)address + share.first;
    if (share.is_adjacent) {
        *(Pack<T> *)first = pack;
        return;
    }
#pragma unroll
    for (int k = 0; k < PACKED; k++)
        if (share.first + k * blockDim.x < share.end) first[k * blockDim.x] = pack.at[k];
}

INLINE bool is_wide(uint64 address) { return sizeof(Total) != sizeof(Element) && address & WIDE; }

INLINE Pack<Total> load_term(uint64 address, Share share) {
    if (is_wide(address)) return load<Total>(address ^ WIDE, share);
    Pack<Element> stored = load<Element>(address, share);
    Pack<Total> term;
#pragma unroll
    for (int k = 0; k < PACKED; k++) term.at[k] = widened(stored.at[k]);
    return term;
}

template <class T> INLINE Pack<T> rounded(const Pack<Total> &total) {
    Pack<T> pack;
#pragma unroll
    for (int k = 0; k < PACKED; k++) round_to(pack.at[k], total.at[k]);
    return pack;
}

// ---- the kernel

// Independent moves, one after the other, up to one of length 0. Each has a word for its length, one for its divisor
// and the numbers of its sources and targets, and one for the address of each of those. kernels.py writes them.
struct Moves { uint64 words[WORDS]; };

extern "C" __global__ void hpcdl_moves(const Moves moves) {
    for (int move = 0; moves.words[move];) {
        const int64 length = moves.words[move];
        const uint64 counts = moves.words[move + 1];
        const uint32 divisor = counts >> 32;
        const int sources = move + 2;
        const int targets = sources + uint16(counts >> 16);
        const int end = targets + uint16(counts);
        move = end;

        uint64 address_bits = 0;
        for (int operand = sources; operand < end; operand++) address_bits |= moves.words[operand];
        const bool is_copy = targets == sources + 1 && divisor == 1 && !is_wide(address_bits);

        const int64 tile = PACKED * blockDim.x;
        for (int64 start = blockIdx.x * tile; start < length; start += gridDim.x * tile) {
            const bool is_adjacent = address_bits % 16 == 0 && start + tile <= length;
            const Share share = {start + threadIdx.x * (is_adjacent ? PACKED : 1), length, is_adjacent};
            Pack<Element> result;
            if (is_copy) {
                result = load<Element>(moves.words[sources], share);
            } else {
                Pack<Total> total = load_term(moves.words[sources], share);
                for (int source = sources + 1; source < targets; source++) {
                    const Pack<Total> term = load_term(moves.words[source], share);
#pragma unroll
                    for (int k = 0; k < PACKED; k++) total.at[k] = COMBINE(total.at[k], term.at[k]);
                }
                if (divisor != 1) {
#pragma unroll
                    for (int k = 0; k < PACKED; k++) total.at[k] = divided(total.at[k], divisor);
                }
                if (is_wide(moves.words[targets])) {  // then all targets are
                    const Pack<Total> wide = rounded<Total>(total);
                    for (int target = targets; target < end; target++) store(moves.words[target] ^ WIDE, share, wide);
                    continue;
                }
                result = rounded<Element>(total);
            }
            for (int target = targets; target < end; target++) store(moves.words[target], share, result);
        }
    }
}
