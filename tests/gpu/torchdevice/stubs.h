// What stands in for each kind of symbol of torch's CUDA libraries; see stubs.sh.
#include <cxxabi.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <array>
#include <stdexcept>
#include <string>
#include <tuple>

[[noreturn]] static void not_emulated(const char* symbol) {
    const char* name = abi::__cxa_demangle(symbol, nullptr, nullptr, nullptr);
    throw std::runtime_error(std::string("torchdevice does not emulate ") + (name ? name : symbol));
}

#define FUNCTION(symbol) \
    extern "C" void symbol() { not_emulated(#symbol); }

// pybind11 tells classes apart by this name, which is the symbol without _ZTI.
#define TYPE_INFO(symbol) \
    extern "C" { abi::__class_type_info symbol(#symbol + 4); }

#define DATA(symbol) \
    extern "C" { void* symbol; }

// ---- what torch calls while it is imported

namespace c10d {
std::tuple<int, int, int> getNcclVersionTuple() { return {}; }

void*& get_gil_checker() {
    static void* checker;
    return checker;
}

namespace nvshmem_extension {
std::array<int64_t, 8> shmem_ops() { return {}; }  // the eight numbers of ShmemOps
}

// NCCLOptions(bool), for a default argument. Its base class is enough, and needs none of NCCL's headers.
extern "C" void _ZN4c10d11NCCLOptionsC1Eb(void* self) { new (self) Backend::Options("nccl"); }
}  // namespace c10d
