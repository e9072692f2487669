#!/bin/bash
# Time all-reduce algorithms over all nodes: sbatch allreduce.sbatch [arguments of hpcdl bench]
# Join several jobs' times: hpcdl bench --join results/*.json --plot times.pdf
#SBATCH --job-name=hpcdl-allreduce
##SBATCH --account=NAME           # who pays; remove one # to use such a line
##SBATCH --partition=NAME         # where to run
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each node
#SBATCH --cpus-per-task=1         # cores for each rank; 2 to have one for the overlap
##SBATCH --gpus-per-node=2        # one for each rank, for --buffers device
#SBATCH --exclusive               # other jobs on the nodes would disturb the times
#SBATCH --time=00:30:00           # SLURM ends the job after this
#SBATCH --signal=B:USR1@1         # ask SLURM for SIGUSR1 before it preempts the job, or ends it at a shortened limit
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
FORMAT=${FORMAT:-json}            # json, csv or table
RESULTS=${RESULTS:-results}       # the folder for the times
mkdir -p "$RESULTS"
name=$SLURM_JOB_NAME-$SLURM_JOB_ID${SLURM_RESTART_COUNT:+-$SLURM_RESTART_COUNT}  # a requeued job keeps its earlier times

# exec lets signals reach the command. To add an EXIT trap, a pipe or lines below, remove it and the B: of --signal.
exec "$PYTHON" -m hpcdl start \
    -m hpcdl bench --format "$FORMAT" --output "$RESULTS/$name.$FORMAT" "$@"
