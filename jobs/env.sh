# For job files of releases up to 0.5.0, which source it; today's templates do not. It sets $PYTHON, $mpi, $ranks and the
# launch line, and defines the functions of src/hpcdl/compat/sbatch.sh:  "${launch[@]}" "$PYTHON" my.py

# Edit here: what brings Python and MPI. Either your cluster's modules, or an environment that holds an MPI's wheel.
# module purge && module load python openmpi
PYTHON=${PYTHON:-python3}          # or: PYTHON=~/hpcdl/.venv/bin/python sbatch train.sbatch
LAUNCH=${LAUNCH:-}                 # what starts the ranks, if you know better: LAUNCH="srun --mpi=pmix"

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)   # the folder of the jobs

[ -z "${MODULES-}" ] || command -v module >/dev/null || . "$MODULESHOME/init/bash"
hpcdl_functions=$(IFS=' '; ${MODULES:+module load $MODULES} >&2; "$PYTHON" -m hpcdl.cli.sbatch) ||
    { echo "job $SLURM_JOB_ID: $PYTHON cannot use hpcdl on this node (see above): check PYTHON and MODULES" >&2; exit 1; }
hpcdl_keep_variables=yes
eval "$hpcdl_functions"
