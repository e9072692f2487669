#!/bin/sh
# Print how many GPUs a program would see. The vendors' tools ignore the variables that hide some.
case $("$(dirname "$0")/vendor.sh") in
  nvidia)
    installed=$(nvidia-smi -L 2>/dev/null | grep -c '^GPU')
    command -v nvidia-smi >/dev/null || installed=$(ls /dev/nvidia[0-9]* | wc -l)  # as in some containers
    visible=${CUDA_VISIBLE_DEVICES-all} ;;
  amd)
    installed=$(cat /sys/class/kfd/kfd/topology/nodes/*/properties 2>/dev/null | grep -c '^simd_count [1-9]')
    [ "$installed" != 0 ] || installed=$({ rocm-smi --showid || amd-smi list; } 2>/dev/null | grep -oE '^GPU(\[|: *)[0-9]+' | sort -u | wc -l)
    visible=${HIP_VISIBLE_DEVICES-${ROCR_VISIBLE_DEVICES-${CUDA_VISIBLE_DEVICES-all}}} ;;
esac
if [ "${installed:=0}" = 0 ] || [ "$visible" = all ]; then
  echo "$installed"
  exit
fi
# An entry is an index or a UUID. The runtime stops at the first invalid one, such as -1.
echo "$visible" | tr , '\n' | awk -v installed="$installed" '
  !(/^ *(GPU|MIG)-/ || (/^ *[0-9]+ *$/ && $1 < installed)) { exit }
  { visible++ }
  END { print visible + 0 }'
