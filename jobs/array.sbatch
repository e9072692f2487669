#!/bin/bash
# A sweep, with one run for each value of one option: sbatch array.sbatch [more arguments of hpcdl train]
# Over algorithms: OPTION=--algorithm VALUES="ring halving" sbatch --array=0-1 array.sbatch
#SBATCH --job-name=hpcdl-array
##SBATCH --account=NAME           # who pays; remove one # to use such a line
##SBATCH --partition=NAME         # where to run
#SBATCH --array=0-3%2             # the numbers of the values, from 0; %2: at most two at a time
#SBATCH --nodes=4                 # nodes for each run
#SBATCH --ntasks-per-node=2       # ranks on each node
#SBATCH --cpus-per-task=1         # cores, and so torch's threads, for each rank
#SBATCH --time=00:30:00           # the limit of each run
#SBATCH --signal=B:USR1@1         # ask SLURM for SIGUSR1 before it preempts the job, or ends it at a shortened limit
#SBATCH --requeue                 # start again after status 75, or when a node is lost
#SBATCH --open-mode=append        # and continue the log then
#SBATCH --output=%x-%A_%a.log     # a log for each run, in the folder where you call sbatch
set -eo pipefail

# Your environment. Edit it here, or set it when you submit, as in PYTHON=~/env/bin/python sbatch ...
PYTHON=${PYTHON:-python3}         # a Python that has hpcdl
export PYTHON LAUNCH=${LAUNCH-}   # what starts the ranks, such as "srun --mpi=pmix"; if empty, it is chosen for the MPI
MODULES=${MODULES-}               # what to module load. Loading one twice would undo your exports
for name in $MODULES; do
    command -v module >/dev/null || . "$MODULESHOME/init/bash"
    [[ :${LOADEDMODULES-}: = *":$name"[:/]* ]] || module load "$name"
done
OPTION=${OPTION:---lr}            # what is varied
export VALUES=${VALUES:-0.02 0.05 0.1 0.2}   # each run's value replaces {} below
RESULTS=${RESULTS:-results/$SLURM_JOB_NAME-$SLURM_ARRAY_JOB_ID}   # gets a folder with log.jsonl for each value

# exec lets signals reach the command. To add an EXIT trap, a pipe or lines below, remove it and the B: of --signal.
exec "$PYTHON" -m hpcdl start --batch-per-rank 32 \
    -m hpcdl train "$OPTION" {} --log-dir "$RESULTS/${OPTION#--}={}" "$@"
