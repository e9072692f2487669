#!/bin/bash
# One rank for each GPU. sbatch gpu.sbatch sums an array with CuPy or torch, and fails if neither can use the GPUs.
# sbatch gpu.sbatch --report FILE is the acceptance run: it checks and times every route, algorithm and a training step.
# sbatch gpu.sbatch --routes only times the routes between two GPUs and two nodes, beside NCCL's all-reduce.
#SBATCH --job-name=hpcdl-gpu
##SBATCH --account=NAME           # who pays; remove one # to use such a line
##SBATCH --partition=NAME         # where the GPUs are
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # as many as a node has GPUs; a rank takes $LOCAL_RANK modulo the number it sees
#SBATCH --gpus-per-node=2         # the same number. --gpus-per-task would hide the other GPUs from NCCL
#SBATCH --cpus-per-task=1         # a node's cores divided by its GPUs; --gres-flags=enforce-binding takes near ones
#SBATCH --threads-per-core=1      # count whole cores, where nodes have hardware threads
#SBATCH --time=00:20:00           # SLURM ends the job after this
#SBATCH --signal=B:USR1@1         # ask SLURM for SIGUSR1 before it preempts the job, or ends it at a shortened limit
#SBATCH --open-mode=append        # continue the log if the job is queued again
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
case ${1-} in
    --routes) program=(-m hpcdl bench --min 1MiB --max 256MiB --factor 16) ;;
    --report) program=(-m hpcdl doctor) ;;
    *) program=(-m hpcdl.cli.gpu_example) ;;
esac
if [ "${PROGRAM-}" ]; then program=("$PROGRAM"); fi   # a program of your own

# exec lets signals reach the command. To add an EXIT trap, a pipe or lines below, remove it and the B: of --signal.
exec "$PYTHON" -m hpcdl start "${program[@]}" "$@"
