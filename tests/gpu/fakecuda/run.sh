#!/bin/sh
# Run a command in which CuPy has four emulated CUDA devices; see README.md.
set -e
here=$(cd "$(dirname "$0")" && pwd -P)
built=${EMULATORS_BUILT:-$(cd "$here/../../.." && pwd)/build}/fakecuda  # git ignores it, and `make clean` removes it
libraries=$built/$( (echo "$here" "$built"; cat "$here"/run.sh "$here"/*.cpp "$here"/*.h) | cksum | cut -d' ' -f1)
mkdir -p "$built"
(
  flock 9
  # Not in the user's environment, where CuPy would wait for a real GPU, and torch wants the bindings of CUDA 13.
  suffix=$("${PYTHON:-python3}" -c 'import sysconfig; print(sysconfig.get_config_var("EXT_SUFFIX"))')
  if [ ! -e "$built/python/cuda/bindings/runtime$suffix" ]; then  # also if another version of Python was here
    "${PYTHON:-python3}" -m pip install --quiet --constraint "$here/../../../constraints.txt" --no-deps --upgrade \
      --target "$built/python.new" cupy-cuda12x cuda-bindings==12.9.11 cuda-pathfinder ml-dtypes
    rm -rf "$built/python"
    mv "$built/python.new" "$built/python"
  fi
  if [ ! -e "$libraries" ]; then
    mkdir -p "$libraries.new"
    "${CXX:-g++}" -std=c++17 -O2 -Wall -Wextra -Werror -fPIC -shared -fvisibility=hidden -Wl,-Bsymbolic \
      -DINCLUDE="\"$here/include\"" -DBUILT="\"$built\"" -o "$libraries.new/libfakecuda.so" "$here"/*.cpp -ldl -pthread
    for name in libcuda.so.1 libcudart.so.12 libnvrtc.so.12; do ln -sf libfakecuda.so "$libraries.new/$name"; done
    mv "$libraries.new" "$libraries"
  fi
) 9>"$built/lock"

export FAKECUDA_BUILT="$built"
export HPCDL_CUDA_AWARE="${HPCDL_CUDA_AWARE:-${FAKECUDA_AWARE:-0}}"
export LD_LIBRARY_PATH="$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
export PYTHONPATH="$here:$built/python${PYTHONPATH:+:$PYTHONPATH}"  # sitecustomize.py, CuPy
export CUDA_PATH="$here"         # CuPy looks for CUDA's headers
export CUPY_ACCELERATORS=""      # CUB's reductions need a real device
export CUPY_CACHE_DIR="$built/cupy"
exec "$@"
