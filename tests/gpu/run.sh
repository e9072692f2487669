#!/bin/sh
# Run a command on the GPU that is here or, where there is none, with CuPy and torch on emulated ones; see README.md.
set -e
vendor=$("$(dirname "$0")/vendor.sh")
if [ "$vendor" ]; then
  count=$("$(dirname "$0")/count_gpus.sh")
  if [ "$count" = 0 ]; then
    echo "This machine has a GPU ($vendor), but none is visible: check the driver, the job's request for GPUs, and" \
      "the variables *_VISIBLE_DEVICES. FAKECUDA_ORDER=late takes the emulators instead" >&2
    exit 1
  fi
  if [ "$vendor" = amd ]; then echo "AMD GPUs: $count"; else nvidia-smi -L 2>/dev/null || echo "NVIDIA GPUs: $count"; fi
  exec "$@"
fi
# salloc's shell stays on the login node by default, and its ranks would take the emulators to the allocated GPUs.
if [ "$SLURM_JOB_ID" ] && [ -z "$SLURMD_NODENAME$FAKECUDA_ORDER" ]; then
  echo "This shell has an allocation of SLURM, but is not on its nodes and sees no GPU. Submit jobs/gpu.sbatch (with" \
    "--report FILE for the acceptance run), or start a shell there by srun --pty bash." \
    "FAKECUDA_ORDER=late takes the emulators instead" >&2
  exit 1
fi
if [ "$(uname -sm)" != "Linux x86_64" ] || ! command -v "${CXX:-g++}" >/dev/null; then
  echo "No GPU, and the emulators need x86-64 Linux and g++" >&2
  exec "$@"
fi
[ "$FAKECUDA_ORDER" ] || export FAKECUDA_CHOSEN_ON="$(uname -n)"  # ranks on other hosts look for GPUs themselves
echo "No GPU: emulating four, order ${FAKECUDA_ORDER:=late}, CUDA-aware MPI ${FAKECUDA_AWARE:=0}"
export FAKECUDA_ORDER FAKECUDA_AWARE
here=$(dirname "$0")
if [ "$EMULATE" = cupy ]; then  # torch's emulator takes long to build
  exec "$here/fakecuda/run.sh" "$here/fakenccl/run.sh" "$@"
fi
exec "$here/fakecuda/run.sh" "$here/torchdevice/run.sh" "$here/fakenccl/run.sh" "$@"
