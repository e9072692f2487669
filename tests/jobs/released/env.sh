# Sourced by train.sbatch, array.sbatch, allreduce.sbatch and gpu.sbatch, or by a job of your own. It sets $PYTHON, $mpi,
# $ranks and the launch line, or ends the job with a line that says what is missing:  "${launch[@]}" "$PYTHON" my.py
# It also defines the function that passes signals on and ends a hung mpiexec:  run_ranks -m hpcdl.run my.py

# Edit here: what brings Python and MPI. Either your cluster's modules, or an environment that holds an MPI's wheel.
# module purge && module load python openmpi
PYTHON=${PYTHON:-python3}          # or: PYTHON=~/hpcdl/.venv/bin/python sbatch train.sbatch
LAUNCH=${LAUNCH:-}                 # what starts the ranks, if you know better: LAUNCH="srun --mpi=pmix"

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)   # the folder of the jobs

# The first part of run.sbatch chooses the launch line. It also unsets some of SLURM's variables, which the job that
# sources this file may need: they are set again, and withheld from the chosen launcher only.
choose_launch() {
    local job name plugin placement described saved=() withheld=() entry
    [ -r "$here/run.sbatch" ] || { echo "env.sh: there is no run.sbatch in $here: copy it there too" >&2; exit 1; }
    job=$(<"$here/run.sbatch")
    : "${SLURM_TASKS_PER_NODE:=${SLURM_NTASKS:-1}}"
    for name in ${!SLURM_*} ${!SRUN_*}; do saved+=("$name=${!name}"); done
    eval "${job%%# ---- the program*}"   # which puts hpcdl's shell functions in $job; an older run.sbatch has its own
    if [[ $job =~ (run_ranks\(\).*$'\n'\})$'\n' ]]; then
        eval "${BASH_REMATCH[1]}"
    else
        run_ranks() { fail "$here/run.sbatch is older than env.sh: copy the new one there too"; }
    fi
    for entry in "${saved[@]}"; do
        name=${entry%%=*}
        if [ -z "${!name+set}" ]; then
            export "$entry"
            withheld+=(-u "$name")
        fi
    done
    if [[ ! $LAUNCH && ${#withheld[@]} -gt 0 ]]; then launch=(env "${withheld[@]}" "${launch[@]}"); fi
}
choose_launch
