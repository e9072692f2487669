#!/bin/sh
# Install CuPy and NCCL for a CUDA version that the driver and all GPUs support, and print the environment that has them.
# That is $PYTHON's, unless its torch or CuPy is for another version. For make run-gpu, check-gpu and test-gpu;
# the last passes further extras, for a second environment.
set -e
exec 3>&1 >&2
LAST_TORCH_FOR_CUDA_12=2.10.0  # on PyPI

venv=$(dirname "$(dirname "$PYTHON")")
if [ "$("$(dirname "$0")/vendor.sh")" = amd ]; then
  "$PYTHON" -c 'import cupy' 2>/dev/null && echo "$venv" >&3 && exit
  echo "This machine has AMD GPUs, and CuPy for ROCm is not installed for you. Load your site's, and name its Python and" \
    "launcher: make ... PYTHON=python3 MPIEXEC=srun (docs/collectives/gpu.md). FAKECUDA_ORDER=late takes the emulators instead"
  exit 1
fi
if "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 15))'; then
  echo "The extras for GPUs need Python 3.14, as nccl4py does. Run python3.14 -m venv --clear $venv, and make again"
  exit 1
fi

driver=$(nvidia-smi | sed -n 's/.*CUDA[A-Z ]* Version: *\([0-9][0-9]*\).*/\1/p' | head -n 1)
capability=$(nvidia-smi --query-gpu=compute_cap --format=csv,noheader 2>/dev/null | grep -E '^[0-9]+\.[0-9]$' | sort -n | head -n 1)
facts="the driver supports up to CUDA ${driver:-(unknown)}, and the oldest GPU has compute capability ${capability:-(unknown)}"
tenths=$(echo "${capability:-5.0}" | tr -d .)  # in doubt CUDA 12, which serves more GPUs
if [ "${driver:-0}" -lt 12 ] || [ "$tenths" -lt 50 ]; then
  echo "CuPy needs CUDA 12, so driver 525 or newer and compute capability 5.0; but $facts"
  exit 1
fi
cuda=12
if [ "$driver" -ge 13 ] && [ "$tenths" -ge 75 ]; then cuda=13; fi

torch=$("$PYTHON" -c 'import torch; print((torch.version.cuda or "").partition(".")[0])' 2>/dev/null || true)
cupy_of() { "$1" -c '
from importlib.metadata import distributions
print(*(cuda for cuda in (12, 13) if any(distributions(name=f"cupy-cuda{cuda}x"))))' 2>/dev/null || true; }
installed=${torch:-$(cupy_of "$PYTHON")}
why="CUDA 13 needs driver 580 and compute capability 7.5"
if [ "$installed$cuda" = 1213 ]; then cuda=12 why="that is what is installed"; fi
echo "Taking CUDA $cuda: $facts; $why"

extras=cuda$cuda modules="cupy, nccl${1:+, pytest, ml_dtypes}" pins=constraints.txt other_torch=
if [ "${installed:-$cuda}" != $cuda ]; then  # the two versions of NCCL's library would overwrite each other
  echo "$venv has packages for CUDA $installed, which cannot run here. Using .venv-${MPI:-mpich}-cuda$cuda"
  venv=.venv-${MPI:-mpich}-cuda$cuda extras=$extras,${MPI:-mpich},train${1:+,$1} modules="$modules, torch" torch=
  [ -d "$venv" ] || "$PYTHON" -m venv --without-pip "$venv"
  if [ $cuda = 12 ]; then  # with ===, pip takes no build for the CPU, such as 2.10.0+cpu
    pins=build/constraints-cuda12.txt other_torch=torch===$LAST_TORCH_FOR_CUDA_12
    mkdir -p build && sed '/^torch==/d' constraints.txt >$pins
  fi
fi
if [ "$(cupy_of "$venv/bin/python")" != $cuda ] || ! "$venv/bin/python" -c "import $modules" 2>/dev/null; then
  echo "Installing CuPy and NCCL${other_torch:+, and $other_torch}; some minutes, once"
  library=nvidia-nccl-cu$cuda
  [ -z "$torch" ] || library=  # a CUDA build of torch has brought it
  "$PYTHON" -m pip install --quiet 'pip>=22.3'  # for --python
  "$PYTHON" -m pip --python "$venv/bin/python" install --quiet --constraint $pins --editable ".[$extras]" \
    $library $other_torch ${1:+ml-dtypes}
fi
echo "$venv" >&3
