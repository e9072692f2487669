#!/bin/sh
# Run a command in which the real nccl4py finds a stand-in for NCCL; see README.md. It needs the emulators around it.
set -e
here=$(cd "$(dirname "$0")" && pwd -P)
if "${PYTHON:-python3}" -c 'import sys; sys.exit(sys.version_info < (3, 15))'; then
  echo "Without NCCL: nccl4py needs Python 3.14. For it, run python3.14 -m venv --clear .venv, and make again" >&2
  exec "$@"
fi
built=${EMULATORS_BUILT:-$(cd "$here/../../.." && pwd)/build}/fakenccl
libraries=$built/$(cat "$here/run.sh" "$here/nccl.cpp" "$here/../fakecuda/fault_switch.h" | cksum | cut -d' ' -f1)
mkdir -p "$built"
(
  flock 9
  if [ ! -e "$built/python" ]; then
    "${PYTHON:-python3}" -m pip install --quiet --constraint "$here/../../../constraints.txt" --no-deps --upgrade \
      --target "$built/python.new" nccl4py
    mv "$built/python.new" "$built/python"
  fi
  if [ ! -e "$libraries" ]; then
    mkdir -p "$libraries.new"
    "${CXX:-g++}" -std=c++17 -O1 -Wall -Wextra -Werror -fPIC -shared -fvisibility=hidden \
      -o "$libraries.new/libfakenccl.so" "$here/nccl.cpp" -ldl -pthread
    mv "$libraries.new" "$libraries"
  fi
) 9>"$built/lock"

export FAKENCCL_BUILT="$built"
export LD_LIBRARY_PATH="$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
export PYTHONPATH="${PYTHONPATH:+$PYTHONPATH:}$here:$built/python"
exec "$@"
