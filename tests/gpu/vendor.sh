#!/bin/sh
# Print whose GPUs this machine has, nvidia or amd, even if they are hidden or broken. Print nothing if it has none, or if
# FAKECUDA_ORDER asks for the emulators. NVIDIA comes first: SLURM sets AMD's variables for its GPUs too.
if [ "$FAKECUDA_ORDER" ]; then
  exit
elif nvidia-smi -L 2>/dev/null | grep -q '^GPU' || ls /dev/nvidia[0-9]* >/dev/null 2>&1; then
  echo nvidia
elif [ -e /dev/kfd ] || echo "$ROCR_VISIBLE_DEVICES$HIP_VISIBLE_DEVICES" | grep -qE '^([0-9]|GPU-)' ||
  { rocm-smi --showid; amd-smi list; } 2>/dev/null | grep -qE '^GPU(\[|: *)[0-9]'; then
  echo amd
fi
