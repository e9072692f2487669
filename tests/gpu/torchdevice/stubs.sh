#!/bin/sh
# stubs.sh TORCH FOLDER: build a libtorch_cuda.so and a libc10_cuda.so that register nothing, for a CUDA build of torch.
# They have only the symbols that torch's Python bindings need in order to load; stubs.h says what each becomes.
set -e
here=$(dirname "$0") lib=$1/lib folder=$2.new
[ ! -e "$2" ] || exit 0  # another start has built them meanwhile
mkdir -p "$folder"
symbols() { nm --dynamic --format=just-symbols "$@" | sort -u; }
build() { name=$1; shift; "${CXX:-g++}" -Wall -Wextra -Werror -fPIC -shared -Wl,-soname,"$name" -o "$folder/$name" "$@"; }

symbols --undefined-only "$lib/libtorch_python.so" >"$folder/needed"
symbols --defined-only "$lib/libtorch_cuda.so" "$lib/libc10_cuda.so" "$lib/libtorch_nvshmem.so" |
  comm -12 - "$folder/needed" | while read -r symbol; do
  case $symbol in
    _ZNSt*) ;;  # libstdc++ has these too
    *get_gil_checker* | *getNcclVersionTuple* | *shmem_ops* | _ZN4c10d11NCCLOptionsC1Eb) ;;  # written out in stubs.h
    _ZTI*) echo "TYPE_INFO($symbol)" ;;
    _ZTV* | *CUDACachingAllocator9allocatorE) echo "DATA($symbol)" ;;
    *) echo "FUNCTION($symbol)" ;;
  esac
done >"$folder/stubs.cpp"
build libtorch_cuda.so -std=c++20 -DNDEBUG -isystem "$lib/../include" -include "$here/stubs.h" "$folder/stubs.cpp" -L"$lib" -lc10 -ltorch_cpu
build libc10_cuda.so -x c++ /dev/null
mv "$folder" "$2"
