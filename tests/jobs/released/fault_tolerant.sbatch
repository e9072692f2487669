#!/bin/bash
# Training that continues when ranks or nodes fail: sbatch fault_tolerant.sbatch --epochs 50. Needs Open MPI 5.
#SBATCH --job-name=hpcdl-fault-tolerant
##SBATCH --account=NAME           # who pays; remove one # to use this line or the next
##SBATCH --partition=NAME         # edit: where to run, if not in the usual partition
#SBATCH --nodes=4                 # nodes to ask for
#SBATCH --ntasks-per-node=2       # ranks on each
#SBATCH --cpus-per-task=1         # cores for each rank
#SBATCH --no-kill                 # the job continues when a node fails, unless it is the first, where this script runs
#SBATCH --time=00:10:00           # the limit after which SLURM ends the job
#SBATCH --output=%x-%j.log        # its log, in the folder it was submitted from

# The environment: edit it here, or set it when you submit, as in LAUNCH="srun --mpi=pmix" sbatch ...
MODULES=${MODULES-}               # what to module load
PYTHON=${PYTHON:-python3}         # a Python that has hpcdl
LAUNCH=${LAUNCH:-}                # what starts the ranks; if empty, it is chosen to suit the MPI
SILENT=${SILENT:-2.5}             # seconds of silence until a rank is given up; more where ranks outnumber cores
LIMIT=${LIMIT:-}                  # seconds until frozen ranks are ended; if empty, 50 less than the job has left
INTERFACE=${INTERFACE:-}          # the network between the nodes, as in eth0, where there are several
needs_mpiexec=yes                 # srun cannot start ranks with ULFM

# No need to edit: hpcdl's shell functions load the modules, choose the launcher, and handle signals.
[ -z "$MODULES" ] || command -v module >/dev/null || . "$MODULESHOME/init/bash"
job=$(${MODULES:+module load $MODULES} >&2; "$PYTHON" -m hpcdl.cli.sbatch) ||
    { echo "job $SLURM_JOB_ID: $PYTHON cannot use hpcdl on this node (see above): check PYTHON and MODULES" >&2; exit 1; }
eval "$job"

# ---- the program
ulfm=(
    --with-ft ulfm
    --mca pml ob1                             # the only one that reports lost ranks
    --mca mpi_ft_propagator_with_rbcast 1     # else most survivors on other nodes never hear of it
    --mca mpi_ft_detector true                # finds what is frozen or cut off, which no daemon sees die
    --mca mpi_ft_detector_period 0.2
    --mca mpi_ft_detector_timeout "$SILENT"   # at 1 a rank that a busy node starts late was taken for dead
    --prtemca oob_tcp_keepalive_time 0        # mpiexec ends the job when it misses the daemon of a node
    --prtemca state_base_recoverable 1        # else the ranks of --replace end with the first of them that is lost
    --rank-by node                            # the detector finds neighbours that are lost together one by one
)
if [ "$INTERFACE" ]; then ulfm+=(--mca btl_tcp_if_include "$INTERFACE"); fi
run_survivors "$@"
