#!/bin/bash
# Training that continues when ranks or nodes fail: sbatch fault_tolerant.sbatch --epochs 50. Needs Open MPI 5.
#SBATCH --job-name=hpcdl-fault-tolerant
##SBATCH --account=NAME           # who pays; remove one # to use such a line
##SBATCH --partition=NAME         # where to run
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each node
#SBATCH --cpus-per-task=1         # cores for each rank
#SBATCH --no-kill                 # continue when a node fails, unless it is the first, where this script runs
#SBATCH --time=00:10:00           # frozen ranks are ended 50 s before this, or after $LIMIT seconds if exported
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
ulfm=(
    --with-ft ulfm --mca pml ob1              # ob1 alone reports lost ranks
    --mca mpi_ft_propagator_with_rbcast 1     # else most survivors on other nodes never hear of it
    --mca mpi_ft_detector true --mca mpi_ft_detector_period 0.2   # finds ranks that are frozen or cut off
    --mca mpi_ft_detector_timeout "${SILENT:-2.5}"   # seconds of silence; more where ranks outnumber cores
    --prtemca oob_tcp_keepalive_time 0        # else mpiexec ends the job when it misses the daemon of a node
    --prtemca state_base_recoverable 1        # else the ranks of --replace end with the first of them that is lost
    --rank-by node                            # the detector finds neighbours that are lost together one by one
    ${INTERFACE:+--mca btl_tcp_if_include "$INTERFACE"}   # the network, as in eth0, where there are several
)
export STATUS=$PWD/.$SLURM_JOB_NAME-$SLURM_JOB_ID.status   # for the program's status: mpiexec's says nothing
program=(-m hpcdl train --survive --status "$STATUS")
if [ "${PROGRAM-}" ]; then program=("$PROGRAM"); fi

# Remove exec to add an EXIT trap, a pipe or lines below.
exec "$PYTHON" -m hpcdl start --survive --launcher-args "${ulfm[*]}" "${program[@]}" "$@"
