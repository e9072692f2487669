#!/bin/sh
# Install CuPy and NCCL into $PYTHON's environment, for torch's CUDA version, or else the driver's. For make run-gpu.
set -e
if "$PYTHON" -c 'import cupy, nccl' 2>/dev/null; then
  exit
fi
cuda=$("$PYTHON" -c 'import torch; print((torch.version.cuda or "").partition(".")[0])' 2>/dev/null || true)
library=
if [ -z "$cuda" ]; then  # a CUDA build of torch would have brought NCCL's library
  cuda=$(nvidia-smi | sed -n 's/.*CUDA[A-Z ]* Version: *\([0-9]*\).*/\1/p')
  [ "${cuda:-0}" -le 13 ] || cuda=13  # a driver serves earlier versions too
  library=nvidia-nccl-cu$cuda
fi
if [ "$cuda" != 12 ] && [ "$cuda" != 13 ]; then
  echo "CuPy needs CUDA 12 or 13; torch or nvidia-smi reports '$cuda'" >&2
  exit 1
fi
echo "Installing CuPy and NCCL for CUDA $cuda; some minutes, once"
"$PYTHON" -m pip install --quiet --constraint constraints.txt --editable ".[cuda$cuda]" $library
