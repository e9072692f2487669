#!/bin/bash
# Train for longer than one job may last: sbatch train.sbatch [arguments of hpcdl train]
# Two minutes before the limit all ranks write a checkpoint at the same step; the job is queued again, and resumes.
#SBATCH --job-name=hpcdl-train
##SBATCH --account=NAME           # edit: who pays, where SLURM asks for it; it counts with one # only
##SBATCH --partition=NAME         # edit: where to run, if not in the default partition
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each; the global batch is ranks x 32
#SBATCH --cpus-per-task=1         # cores for each rank, which are torch's threads
##SBATCH --gpus-per-node=2        # edit: as many as ranks on each node, to train on GPUs
#SBATCH --time=01:00:00           # the limit after which SLURM ends the job
#SBATCH --signal=B:USR1@120       # this many seconds before it, SIGUSR1 to this script: a step and a checkpoint must fit in
#SBATCH --requeue                 # SLURM may restart the job: for this script, or when a node fails
#SBATCH --open-mode=append        # and then continue the log
#SBATCH --output=%x-%j.log        # its log, in the folder it was submitted from

CHECKPOINTS=${CHECKPOINTS:-checkpoints-$SLURM_JOB_ID}   # a folder that all nodes see; another job can resume from it
EVERY=${EVERY:-100}               # steps between checkpoints: the most that a failed node costs

# SLURM runs a copy of this file. env.sh lies beside the original, or in the folder HPCDL_JOBS.
this=$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s/^ *Command=//;s/\.sbatch.*//;p;q}')
source "${HPCDL_JOBS:-$(dirname "$this")}/env.sh" || exit 1

# 32 samples for each rank, unless the arguments give another --batch-size, or a mode, which has its own default.
batch=(--batch-size $((32 * ranks)))
if [[ " $*" = *" --mode"[\ =]* && " $* " != *" --mode"[\ =]"sync "* ]]; then batch=(); fi

run_ranks -m hpcdl train "${batch[@]}" --checkpoint "$CHECKPOINTS" --checkpoint-every "$EVERY" --resume "$@"
status=$?

# 75: stopped before its end, with a checkpoint. Above 128: by the signal itself, in a rank that had only just begun.
if [ "$asked" ] && { [ "$status" -eq 75 ] || [ "$status" -gt 128 ]; }; then
    echo "Stopped (status $status): job $SLURM_JOB_ID is queued again."
    scontrol requeue "$SLURM_JOB_ID" && exit 0
fi
exit "$status"
