// What CUDA C++ has and C++ has not, so that g++ can compile a kernel. Included ahead of every kernel's source.
#pragma once

#include <cassert>
#include <math.h>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <functional>
#include <initializer_list>
#include <tuple>
#include <type_traits>

#define __host__
#define __device__
#define __global__
#define __constant__ static
#define __forceinline__ inline
#define __noinline__ __attribute__((noinline))
#define __align__(n) alignas(n)

struct dim3 {
    unsigned x = 1, y = 1, z = 1;
};
typedef dim3 uint3;
// Kernels stride by the size of the grid, so any grid will do. Its threads run one after the other, the last one first.
#ifndef FAKECUDA_THREADS
#define FAKECUDA_THREADS 1
#endif
static const dim3 gridDim = {FAKECUDA_THREADS}, blockDim = {FAKECUDA_THREADS};
static dim3 blockIdx = {0, 0, 0}, threadIdx = {0, 0, 0};

template <class A, class B, class = std::enable_if_t<std::is_arithmetic_v<A> && std::is_arithmetic_v<B>>>
static std::common_type_t<A, B> min(A a, B b) {
    using T = std::common_type_t<A, B>;
    if constexpr (std::is_floating_point_v<T>) return std::fmin(T(a), T(b));
    return T(a) < T(b) ? T(a) : T(b);
}
template <class A, class B, class = std::enable_if_t<std::is_arithmetic_v<A> && std::is_arithmetic_v<B>>>
static std::common_type_t<A, B> max(A a, B b) {
    using T = std::common_type_t<A, B>;
    if constexpr (std::is_floating_point_v<T>) return std::fmax(T(a), T(b));
    return T(a) < T(b) ? T(b) : T(a);
}

template <class To, class From>
static To fakecuda_bits(From from) {
    static_assert(sizeof(To) == sizeof(From));
    To to;
    std::memcpy(&to, &from, sizeof to);
    return to;
}
static inline int __float_as_int(float x) { return fakecuda_bits<int>(x); }
static inline float __int_as_float(int x) { return fakecuda_bits<float>(x); }
static inline int __double2hiint(double x) { return int(fakecuda_bits<long long>(x) >> 32); }
static inline int __double2loint(double x) { return int(fakecuda_bits<long long>(x)); }
static inline double __hiloint2double(int hi, int lo) {
    return fakecuda_bits<double>((long long)((unsigned long long)(unsigned)hi << 32 | (unsigned)lo));
}
static inline int __popc(unsigned x) { return __builtin_popcount(x); }
static inline int __popcll(unsigned long long x) { return __builtin_popcountll(x); }
static inline long long clock64() { return (long long)__builtin_ia32_rdtsc(); }

template <class... P, size_t... I>
static std::function<void()> fakecuda_bind(void (*kernel)(P...), void **params, std::index_sequence<I...>) {
    // The caller's arguments do not outlive the launch.
    return [kernel, kept = std::tuple<P...>(*static_cast<P *>(params[I])...)] {
        for (int block = gridDim.x - 1; block >= 0; block--)
            for (int thread = blockDim.x - 1; thread >= 0; thread--)
                blockIdx.x = block, threadIdx.x = thread, std::apply(kernel, kept);
    };
}
template <class... P>
static std::function<void()> fakecuda_bind(void (*kernel)(P...), void **params) {
    return fakecuda_bind(kernel, params, std::index_sequence_for<P...>());
}
template <class... P>
static size_t fakecuda_bytes(void (*)(P...)) {
    size_t bytes[] = {sizeof(P)..., 0};
    return bytes[0];
}
#define FAKECUDA_KERNEL(name)                                                                     \
    extern "C" __attribute__((visibility("default"))) size_t fakecuda_bytes_##name() { return fakecuda_bytes(name); } \
    extern "C" __attribute__((visibility("default"))) std::function<void()> fakecuda_##name(void **params) { \
        return fakecuda_bind(name, params);                                                       \
    }
