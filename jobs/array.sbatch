#!/bin/bash
# A sweep: one run for each value of one argument: sbatch array.sbatch [more arguments of hpcdl train]
# Over algorithms: OPTION=--algorithm VALUES="ring halving" sbatch --array=0-1 array.sbatch
#SBATCH --job-name=hpcdl-array
##SBATCH --account=NAME           # edit: who pays, where SLURM asks for it; it counts with one # only
##SBATCH --partition=NAME         # edit: where to run, if not in the usual partition
#SBATCH --array=0-3%2             # edit: the numbers of the values, from 0; %2: at most two at a time
#SBATCH --nodes=4                 # nodes for each of them
#SBATCH --ntasks-per-node=2       # ranks on each; the global batch is ranks x 32
#SBATCH --cpus-per-task=1         # cores for each rank, which are torch's threads
#SBATCH --time=00:30:00           # the limit after which SLURM ends each of them
#SBATCH --output=%x-%A_%a.log     # a log each, in the folder it was submitted from

OPTION=${OPTION:---lr}            # edit: what is varied
VALUES=${VALUES:-0.02 0.05 0.1 0.2}
RESULTS=${RESULTS:-results/$SLURM_JOB_NAME-$SLURM_ARRAY_JOB_ID}   # holds a folder with log.jsonl for each value

# SLURM runs a copy of this file. env.sh lies beside the original, or in the folder HPCDL_JOBS.
this=$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s/^ *Command=//;s/\.sbatch.*//;p;q}')
source "${HPCDL_JOBS:-$(dirname "$this")}/env.sh" || exit 1

read -ra values <<<"$VALUES"
value=${values[SLURM_ARRAY_TASK_ID]:-}
[ "$value" ] || fail "there is no value number $SLURM_ARRAY_TASK_ID in \"$VALUES\": --array=0-$((${#values[@]} - 1))"
set -- "$OPTION" "$value" --log-dir "$RESULTS/${OPTION#--}=$value" "$@"

# 32 samples for each rank, unless the arguments give another --batch-size, or a mode, which has its own default.
batch=(--batch-size $((32 * ranks)))
if [[ " $*" = *" --mode"[\ =]* && " $* " != *" --mode"[\ =]"sync "* ]]; then batch=(); fi
run_ranks -m hpcdl train "${batch[@]}" "$@"
