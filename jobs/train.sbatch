#!/bin/bash
# Train for longer than one job may last: sbatch train.sbatch [arguments of hpcdl train]
#SBATCH --job-name=hpcdl-train
##SBATCH --account=NAME           # who pays; remove one # to use such a line
##SBATCH --partition=NAME         # where to run
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each node
#SBATCH --cpus-per-task=1         # cores, and so torch's threads, for each rank
##SBATCH --gpus-per-node=2        # one for each rank, to train on GPUs
#SBATCH --time=01:00:00           # the limit; two minutes before it the ranks save, and the job is queued again
#SBATCH --signal=B:USR1@1         # ask SLURM for SIGUSR1 before it preempts the job, or ends it at a shortened limit
#SBATCH --requeue                 # start again after status 75, or when a node is lost
#SBATCH --open-mode=append        # and continue the log then
#SBATCH --output=%x-%j.log        # the log, in the folder where you call sbatch
set -eo pipefail

# Your environment. Edit it here, or set it when you submit, as in PYTHON=~/env/bin/python sbatch ...
PYTHON=${PYTHON:-python3}         # a Python that has hpcdl
export PYTHON LAUNCH=${LAUNCH-}   # what starts the ranks, such as "srun --mpi=pmix"; if empty, it is chosen for the MPI
MODULES=${MODULES-}               # what to module load. Loading one twice would undo your exports
for name in $MODULES; do
    command -v module >/dev/null || . "$MODULESHOME/init/bash"
    [[ :${LOADEDMODULES-}: = *":$name"[:/]* ]] || module load "$name"
done
CHECKPOINTS=${CHECKPOINTS:-checkpoints-$SLURM_JOB_ID}   # a folder that all nodes see; another job can resume from it
EVERY=${EVERY:-100}               # steps between checkpoints: the most that a failed node costs

# exec lets signals reach the command. To add an EXIT trap, a pipe or lines below, remove it and the B: of --signal.
exec "$PYTHON" -m hpcdl start --batch-per-rank 32 \
    -m hpcdl train --checkpoint "$CHECKPOINTS" --checkpoint-every "$EVERY" --resume "$@"
