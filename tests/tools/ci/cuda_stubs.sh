#!/usr/bin/env bash
# cuda_stubs.sh VENV: let PyPI's torch, installed without its dependencies, load on a machine without a GPU.
# On x86_64 it is linked with 3 GB of CUDA's libraries, none of which is called there. Stubs with their names do.
set -eu
cd "$("$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')/torch/lib"
rm -f libtorch_nvshmem.so
nm -D --undefined-only libtorch_{cuda,cpu,python}.so 2>/dev/null |
    sed -nE '/ U cuda/d; s/^ +U ((cu|nccl|nvrtc|_Z.*nvshmem)[^@]*).*/int \1(void) { return 0; }/p' | sort -u > stubs.c
for name in $(ldd libtorch_python.so | sed -n 's/ => not found//p' | sort -u); do
    gcc -shared -w -fno-builtin stubs.c -o "$name" -Wl,-soname,"$name" -Wl,--default-symver
done
