#!/bin/sh
# Print how many NVIDIA GPUs a program would see. nvidia-smi ignores CUDA_VISIBLE_DEVICES.
installed=$(nvidia-smi -L 2>/dev/null | grep -c '^GPU')
if [ -z "${CUDA_VISIBLE_DEVICES+set}" ] || [ "$installed" = 0 ]; then
  echo "$installed"
  exit
fi
# An entry is an index or a UUID. CUDA stops at the first invalid one, such as -1.
echo "$CUDA_VISIBLE_DEVICES" | tr , '\n' | awk -v installed="$installed" '
  !(/^ *(GPU|MIG)-/ || (/^ *[0-9]+ *$/ && $1 < installed)) { exit }
  { visible++ }
  END { print visible + 0 }'
