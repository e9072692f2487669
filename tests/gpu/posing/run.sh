#!/bin/sh
# run.sh GPUS COMMAND...: run a command for which the emulators pose as 1 to 4 real GPUs; see ../README.md.
set -e
here=$(cd "$(dirname "$0")" && pwd -P)
if [ -z "$POSING_GPUS" ]; then  # build and set up the emulators, and come back
  case $1 in [1-4]) ;; *) echo "usage: $0 GPUS COMMAND..., with 1 to 4 GPUs" >&2; exit 2 ;; esac
  export POSING_GPUS="$1" POSING_PATH="$PYTHONPATH"
  PYTHON=${PYTHON:-$here/../../../.venv/bin/python} \
    exec "$here/../fakecuda/run.sh" "$here/../torchdevice/run.sh" "$here/../fakenccl/run.sh" "$0" "$@"
fi
[ "$TORCHDEVICE_LIBRARY" ] || { echo "Posing as GPUs needs torch" >&2; exit 1; }
shift
export PYTHONPATH="$here:$FAKECUDA_BUILT/python:$FAKENCCL_BUILT/python${POSING_PATH:+:$POSING_PATH}" PATH="$here:$PATH"
unset FAKECUDA_BUILT FAKECUDA_ORDER FAKENCCL_BUILT TORCHDEVICE_LIBRARY POSING_PATH
# PYTHON stays set: make would install another torch for this driver, and the emulator is built for that Python's.
export MPIEXEC="${MPIEXEC:-$(dirname "$PYTHON")/mpiexec}"
exec "$@"
