#!/bin/sh
# Run a command in which torch has four emulated CUDA devices; see README.md.
set -e
here=$(cd "$(dirname "$0")" && pwd -P)
[ "$FAKECUDA_BUILT$POSING_GPUS" ] || exec "$here/../fakecuda/run.sh" "$0" "$@"  # which has the driver
torch=$("${PYTHON:-python3}" -c 'from importlib.util import find_spec as f; print(*f("torch").submodule_search_locations if f("torch") else "")')
if [ -z "$torch" ]; then
  echo "torch's devices are not emulated: torch is not installed" >&2
  exec "$@"
fi

# Named after what it is built from, so environments with the same torch share it.
built=${EMULATORS_BUILT:-$(cd "$here/../../.." && pwd)/build}/torchdevice
folder=$built/$(cat "$here/device.cpp" "$here/../fakecuda/fault_switch.h" "$torch/version.py" | cksum | cut -d' ' -f1)
library=$folder/libtorchdevice.so
mkdir -p "$folder"
[ -e "$library" ] || (
  flock 9
  [ ! -e "$library" ] || exit 0
  "${CXX:-g++}" -std=c++20 -DNDEBUG -Wall -Wextra -Werror -fPIC -shared -fvisibility-inlines-hidden -Wl,-soname,libtorchdevice.so \
    -isystem "$torch/include" -o "$library.new" "$here/device.cpp" -L"$torch/lib" -lc10 -ltorch_cpu
  mv "$library.new" "$library"
) 9>"$built/lock"

if [ -e "$torch/lib/libtorch_cuda.so" ]; then
  stubs=$built/stubs-$(cat "$here/stubs.sh" "$here/stubs.h" "$torch/version.py" | cksum | cut -d' ' -f1)
  [ -e "$stubs" ] || flock "$built/lock" "$here/stubs.sh" "$torch" "$stubs"
  folder=$folder:$stubs
fi

export TORCHDEVICE_LIBRARY="$library" PYTHONPATH="$here${PYTHONPATH:+:$PYTHONPATH}:$here/../fakecuda"  # for fault_switch.py
export LD_LIBRARY_PATH="$folder${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
export HPCDL_CUDA_AWARE="${HPCDL_CUDA_AWARE:-${FAKECUDA_AWARE:-0}}"
exec "$@"
