# What every job of jobs/ evaluates, by way of python -m hpcdl.cli.sbatch. It loads $MODULES, sets $mpi, $ranks and the
# array $launch, and defines the functions at its end. Users' job files rely on these names.

fail() { echo "job $SLURM_JOB_ID: $*" >&2; exit 1; }
warn() { echo "job $SLURM_JOB_ID: warning: $*" >&2; }

ranks=${SLURM_TASKS_PER_NODE//(x/*(}          # such as 2(x3),1
ranks=$((${ranks//,/+}))

# sbatch passes its options to srun in variables. A job that is submitted from another one also inherits that one's:
# drop those, and keep the site's settings and yours.
if [ "${SLURM_STEP_ID-}${SLURM_STEPID-}" ]; then   # from srun or salloc
    unset ${!SLURM_STEP*} ${!SLURM_SRUN_*} ${!SLURM_PTY_*} ${!SLURM_CPU_BIND*} ${!SLURM_PMI*} ${!PMI_*} ${!PMIX_SERVER_*} \
        PMIX_RANK PMIX_NAMESPACE SLURM_LAUNCH_NODE_IPADDR SLURM_MPI_TYPE
    if [ "${SLURM_MEM_BIND_TYPE-}" ]; then unset ${!SLURM_MEM_BIND*}; fi
fi
unset ${!SLURM_MEM_PER_*} SLURM_NTASKS SLURM_NPROCS SLURM_PROCID SLURM_LOCALID   # srun takes the job's memory, and -n
if described=$(scontrol show job "$SLURM_JOB_ID" 2>/dev/null) && [[ $described = *JobId=* ]]; then
    [[ $described = *TresPerTask=* ]] || unset SLURM_GPUS_PER_TASK SLURM_TRES_PER_TASK
    [[ $described = *TresPerNode=* ]] || unset SLURM_GPUS_PER_NODE
    [[ $described = *TresPerJob=* ]] || unset SLURM_GPUS
    [[ $described = *CpusPerTres=* ]] || unset SLURM_CPUS_PER_GPU
    [[ $described != *NtasksPerN:B:S:C=0:* ]] || unset SLURM_NTASKS_PER_NODE
    [[ $described = *[=,]gres[/:]gpu* || ${SLURM_JOB_GPUS-} ]] || unset SLURM_GPU_BIND SLURM_TRES_BIND
fi
placement=                                    # the options that only srun can apply
for name in DISTRIBUTION GPU_BIND GPUS_PER_TASK TRES_BIND MEM_BIND CPU_BIND; do
    name=SLURM_$name
    if [[ ${!name-} && ${!name} != block ]]; then placement+=" $name=${!name}"; fi
done
export SLURM_EXPORT_ENV=ALL                   # else srun repeats sbatch's --export, and the ranks lack what is set here
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-${SLURM_CPUS_PER_TASK:-1}}
if [ "$OMP_NUM_THREADS" != "${SLURM_CPUS_PER_TASK:-$OMP_NUM_THREADS}" ]; then
    warn "OMP_NUM_THREADS=$OMP_NUM_THREADS holds, though each rank has $SLURM_CPUS_PER_TASK cores"
fi
if [ "${SLURM_CPUS_PER_TASK-}" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi
ulimit -S -l hard                             # RDMA locks memory, and a job inherits the login node's limit
if [ "$(id -u)" = 0 ]; then export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1; fi

if [ "${MODULES-}" ]; then                    # only now, so that what they set is not dropped above
    module load $MODULES || fail "module load $MODULES has failed"
fi
: "${PYTHON:=python3}" "${LAUNCH=}"
found=$(MPI4PY_RC_INITIALIZE=0 "$PYTHON" -c '
import sys, hpcdl
from mpi4py import MPI
print(MPI.get_vendor()[0], sys.prefix, MPI.Get_library_version()[:40], sep="\n")') ||
    fail "$PYTHON cannot use hpcdl or mpi4py's MPI (see above): check PYTHON and MODULES"
{ read -r mpi; read -r prefix; } <<<"$found"
if [[ $mpi = MPICH && ${found#*"$prefix"} = *MVAPICH* ]]; then mpi=MVAPICH found=MVAPICH${found#MPICH}; fi   # from version 4

find_mpiexec() {
    mpiexec=$(PATH=$prefix/bin:$PATH command -v mpiexec) || fail "mpi4py loads $mpi, but there is no mpiexec: check MODULES"
    if "$mpiexec" --version 2>&1 | grep -qE 'Open MPI|OpenRTE'; then [ "$mpi" = "Open MPI" ]; else [ "$mpi" != "Open MPI" ]; fi ||
        fail "mpi4py loads $mpi, but $mpiexec belongs to another MPI: check MODULES"
}
srun_has() { srun --mpi=list 2>&1 | grep -qw "$1"; }
by_srun() { launch=(srun -n "$ranks" "$@" --kill-on-bad-exit="${SLURM_KILL_BAD_EXIT:-1}"); }
plugin=${SLURM_MPI_TYPE-}                     # for srun --mpi, as a module or you have set it
if [ "$LAUNCH" ]; then
    read -ra launch <<<"$LAUNCH"
    command -v "${launch[0]}" >/dev/null || fail "LAUNCH=\"$LAUNCH\": there is no ${launch[0]}"
elif [ "$mpi" = "Open MPI" ]; then            # under srun --mpi=pmi2 each of its ranks would be rank 0 of 1
    if [[ ! ${needs_mpiexec-} && $plugin = *pmix* ]]; then
        by_srun --mpi="$plugin"
    elif [[ ! ${needs_mpiexec-} && $placement ]] && srun_has pmix && srun -n "$ranks" --mpi=pmix true &>/dev/null </dev/null; then
        by_srun --mpi=pmix                    # tried first: srun lists the plugin even where its library is missing
    else
        find_mpiexec
        launch=("$mpiexec" -n "$ranks" --bind-to none)
    fi
elif [[ ! $mpi =~ MPICH|MVAPICH|Intel|ParaStation ]]; then
    fail "how $mpi is started here is not known: say it, as in LAUNCH=\"srun --mpi=pmix\" sbatch ..."
elif [[ ${found^^} = *"CRAY MPICH"* ]]; then  # it needs the site's default plugin
    by_srun
elif [[ $mpi = M*PICH && $found != *MVAPICH2* && -x $prefix/bin/mpiexec.hydra ]]; then   # from pip or conda
    launch=("$prefix/bin/mpiexec" -n "$ranks")
    if [ "$placement" ] && srun_has pmi2; then
        export MPIR_CVAR_CH4_NETMOD=${MPIR_CVAR_CH4_NETMOD:-ofi}    # UCX's addresses can be too long for srun, which hangs
        by_srun --mpi=pmi2
    fi
elif [[ $plugin && $plugin != none ]] && [[ $mpi != Intel* || ${I_MPI_PMI_LIBRARY-} ]]; then
    by_srun --mpi="$plugin"
elif [[ $mpi != Intel* ]] && scontrol show config 2>/dev/null | grep -qE '^MpiDefault *= *(pspmi|cray_shasta)'; then
    by_srun                                   # a default of pmix would not tell: it is often meant for Open MPI alone
elif [[ $mpi != Intel* || -e ${I_MPI_PMI_LIBRARY-} ]] && srun_has pmi2; then
    by_srun --mpi=pmi2
else
    find_mpiexec
    unset I_MPI_PMI_LIBRARY
    launch=("$mpiexec" -n "$ranks")
fi
if [[ ${launch[0]} != *srun ]]; then          # mpiexec starts one task on each node, which needs what all its ranks have
    if [ "$placement" ]; then
        warn "${launch[0]} cannot apply$placement: give it its own options, or use srun, by LAUNCH=\"...\""
    fi
    unset SRUN_CPUS_PER_TASK SLURM_{CPUS,GPUS,TRES}_PER_TASK ${!SLURM_NTASKS_PER_*} SLURM_DISTRIBUTION \
        SLURM_{GPU,TRES,MEM,CPU}_BIND
elif bound=${SLURM_GPU_BIND:-${SLURM_TRES_BIND:-${SLURM_GPUS_PER_TASK:-none}}}; [[ $bound != *none ]]; then
    warn "each rank sees only the GPUs bound to it, so NCCL may fail: add --gpu-bind=none, or use --gpus-per-node." \
        "A program must take GPU \$LOCAL_RANK modulo their number"
fi
if [ "${SLURM_JOB_GPUS-}" ]; then             # the job has GPUs
    "$PYTHON" -c '
import importlib.util, sys
sys.exit(bool(importlib.util.find_spec("torch")) and not __import__("torch").cuda.is_available())' >/dev/null ||
        warn "this job has GPUs, but the torch of $PYTHON finds none and will compute on the CPU: see hpcdl doctor"
    case $found in                            # not set here: Cray MPICH aborts with it if its GPU library is missing
        *"CRAY MPICH"*) switch=MPICH_GPU_SUPPORT_ENABLED ;;
        MVAPICH*MVAPICH2*) switch=MV2_USE_CUDA ;;
        MVAPICH*) switch=MVP_ENABLE_GPU ;;
        *) switch= ;;
    esac
    if [ "$switch" ] && "$PYTHON" -c '
from hpcdl import settings
from hpcdl.arrays import nccl
assert settings.NCCL is not False and nccl.load()' &>/dev/null; then
        [ "${!switch-}" != 1 ] || warn "$switch is 1, and GPU-aware MPI can deadlock beside NCCL: set it to 0"
    elif [[ $switch && ! ${!switch-}${MV2_USE_ROCM-} ]]; then
        warn "$switch is not set, so GPU data may pass through host memory: if this MPI is built for GPUs, set it to 1"
    fi
    # Hydra's mpiexec gives this node's list of GPUs to all ranks. Where SLURM has chosen others on some node, withhold it.
    if [[ ! $LAUNCH && ${launch[0]} != srun && $mpi != "Open MPI" && ${SLURM_JOB_NUM_NODES:-1} -gt 1 ]]; then
        for gpus in $(srun --ntasks-per-node=1 printenv CUDA_VISIBLE_DEVICES </dev/null); do
            [ "$gpus" != "${CUDA_VISIBLE_DEVICES-}" ] || continue
            launch=(env -u CUDA_VISIBLE_DEVICES -u ROCR_VISIBLE_DEVICES -u GPU_DEVICE_ORDINAL "${launch[@]}")
            break
        done
    fi
fi
echo "$SLURM_JOB_NAME, job $SLURM_JOB_ID: $ranks ranks on $SLURM_JOB_NODELIST, $mpi, ${launch[*]}"


# The last task of an array has the array's own number, by which SLURM would requeue all tasks. Users' job files
# requeue by that number too, so the command itself is wrapped.
scontrol() {
    [[ $* = "requeue $SLURM_JOB_ID" ]] || { command scontrol "$@"; return; }
    local task=${SLURM_ARRAY_TASK_ID:+${SLURM_ARRAY_JOB_ID-}_$SLURM_ARRAY_TASK_ID}
    command scontrol requeue "${task:-$SLURM_JOB_ID}" && hpcdl_failure=0
}

# A failed launch fails the job when the script ends, after its other lines and its own EXIT trap. A failure is the
# script's to handle where set -e would ignore it, as in "run_program ... || true", and a successful retry clears it.
hpcdl_failure=0 hpcdl_failed_line= hpcdl_own_trap= hpcdl_failure_file=$PWD/.hpcdl-$SLURM_JOB_ID-$$.failed
hpcdl_note_status() {                         # STATUS ARGUMENTS...
    local is_handled=$(trap - ERR; set -e; false; echo yes)
    if [[ $1 = 0 && $hpcdl_failed_line = "${*:2}" ]]; then hpcdl_failure=0; fi
    if [[ $1 = 0 || $1 = 75 || $is_handled || $hpcdl_failure != 0 ]]; then return 0; fi
    hpcdl_failure=$1 hpcdl_failed_line=${*:2}
    if ((BASH_SUBSHELL)); then echo "$1" >"$hpcdl_failure_file"; else hpcdl_trap_exit; fi   # as in a pipe to tee
}
hpcdl_trap_exit() {
    eval "set -- $(trap -p EXIT)"
    if [ "${3-}" != hpcdl_at_exit ]; then hpcdl_own_trap=${3-}; fi
    trap hpcdl_at_exit EXIT
}
hpcdl_at_exit() {
    set -- $?
    if [ -s "$hpcdl_failure_file" ]; then read -r hpcdl_failure <"$hpcdl_failure_file"; rm -f "$hpcdl_failure_file"; fi
    if [[ $1 = 0 && $hpcdl_failure != 0 ]]; then
        echo "job $SLURM_JOB_ID: the program has failed with status $hpcdl_failure, and so does the job" >&2
        set -- "$hpcdl_failure"
    fi
    (exit "$1") && :                          # sets $? for the script's trap
    eval "$hpcdl_own_trap"
    exit "$1"
}
hpcdl_trap_exit

# Run Python with these arguments on all ranks, and return their status. SIGUSR1 sets $asked, and SIGTERM sets $ended.
run_ranks() {
    local launcher= guard= signal=yes status exited=$PWD/.hpcdl-$SLURM_JOB_ID-$$.exited
    asked= ended=
    trap 'asked=yes signal=yes; kill -USR1 "$launcher" 2>/dev/null' USR1   # srun and mpiexec pass it on to the ranks
    trap 'ended=yes signal=yes' TERM                                       # scancel or the limit: SLURM tells them itself
    if [[ $mpi = "Open MPI" && ${launch[0]} != *srun ]]; then
        # This mpiexec may crash or deadlock after ranks have exited with an error, so they also report it in a file.
        rm -f "$exited"
        HPCDL_EXITED=$exited "${launch[@]}" "$PYTHON" "$@" &
        launcher=$!
        (
            waited=0
            while ((waited < 30)); do
                sleep 1
                kill -0 "$launcher" 2>/dev/null || exit
                if [ -s "$exited" ]; then waited=$((waited + 1)); fi
            done
            warn "mpiexec has not exited 30 s after a rank ended with an error status: killing it"
            kill -KILL "$launcher"
        ) &
        guard=$!
    else
        "${launch[@]}" "$PYTHON" "$@" &
        launcher=$!
    fi
    while [ "$signal" ]; do                                                # wait returns at each signal
        signal=
        wait "$launcher"
        status=$?
    done
    if [ "$guard" ]; then
        kill "$guard" 2>/dev/null
        if [[ $status != 0 && ! -s $exited ]]; then sleep 2; fi              # the file is written just after a rank ends
        if [[ $status -gt 128 && -s $exited ]]; then read -r status <"$exited"; fi
        rm -f "$exited"
    fi
    hpcdl_note_status "$status" "$@"
    return "$status"
}

# Run a script, or -m MODULE, over hpcdl.run, and return its status. If it has stopped with status 75, end the job: queued
# again if that was for the time limit.
run_program() {
    local values value status=0
    if [[ ${VALUES-} && ${SLURM_ARRAY_TASK_ID-} ]]; then   # VALUES="0.1 0.2" sbatch --array=0-1 run.sbatch my.py --lr {}
        read -ra values <<<"$VALUES"
        value=${values[SLURM_ARRAY_TASK_ID]-}
        [ "$value" ] || fail "there is no value number $SLURM_ARRAY_TASK_ID in \"$VALUES\": --array=0-$((${#values[@]} - 1))"
        set -- "${@//\{\}/"$value"}"
    fi
    [ $# -gt 0 ] || fail "no program is named: sbatch run.sbatch my.py ARGUMENTS"
    if [[ "$1 ${2-}" != "-m hpcdl" || ${3-} = train ]]; then set -- -m hpcdl.run "$@"; fi

    # A launcher may report the status of a rank that it has killed, so hpcdl.run tells of status 75 by this file.
    export HPCDL_STOPPED=$PWD/.hpcdl-$SLURM_JOB_ID.stopped
    run_ranks "$@" || status=$?
    if rm "$HPCDL_STOPPED" 2>/dev/null; then status=75; fi

    if [ "$status" = 75 ]; then
        # SLURM ends this script as it queues the job; the trap above lets it finish its line.
        if [[ $asked && ! $ended ]] && (trap '' TERM; scontrol requeue "$SLURM_JOB_ID"); then
            echo "Stopped (status 75): job $SLURM_JOB_ID is queued again."
            exit 0
        fi
        echo "Stopped (status 75): this script has not queued job $SLURM_JOB_ID again. Submit it again to continue."
        exit 75
    fi
    hpcdl_note_status "$status" "$@"
    return "$status"
}

seconds_left() {                              # a little less than the job has; 0, for no limit, if that is not known
    [[ $(squeue -h -j "$SLURM_JOB_ID" -o %L 2>/dev/null) =~ ^(([0-9]+)-)?(([0-9]+):)?([0-9]+):([0-9]+)$ ]] || { echo 0; return; }
    local part=("${BASH_REMATCH[@]}") left
    left=$((((10#0${part[2]} * 24 + 10#0${part[4]}) * 60 + 10#${part[5]}) * 60 + 10#${part[6]}))
    echo $((left > 100 ? left - 50 : left / 2 + 1))
}

# Run hpcdl train --survive, or $PROGRAM, with mpiexec's options in the array $ulfm. Start again if the ranks never connect.
run_survivors() {
    local program try ended status
    [ "$mpi" = "Open MPI" ] || fail "only Open MPI's ULFM lets ranks continue without a failed one; mpi4py loads $mpi here"

    # Else SLURM would end the step in which mpiexec has its daemons on the other nodes, with the first node that is lost.
    export SLURM_NO_KILL=set

    # mpiexec exits with 0 even if all ranks were killed. So hpcdl train ends by writing its own
    # status, and so must a PROGRAM of yours: into the file that $STATUS names.
    export STATUS=$PWD/.$SLURM_JOB_NAME-$SLURM_JOB_ID.status
    rm -f "$STATUS"
    program=(-m hpcdl train --survive --status "$STATUS")
    if [ "${PROGRAM:-}" ]; then program=("$PROGRAM"); fi
    # Open MPI's detector may declare a late starter dead. Survivors creates this file when all ranks have connected.
    export HPCDL_BEGUN=$STATUS.begun
    for try in 1 2 3 4; do
        timeout -k 3 "${LIMIT:-$(seconds_left)}" "${launch[@]}" "${ulfm[@]}" "$PYTHON" "${program[@]}" "$@" &
        while [ ! -e "$STATUS" ] && kill -0 $! 2>/dev/null; do sleep 1; done
        # Of a node that was lost mpiexec hears nothing, and would wait for it.
        for _ in {1..10}; do kill -0 $! 2>/dev/null && sleep 1; done
        kill $! 2>/dev/null
        wait $!
        ended=$?
        if [ -e "$STATUS" ] || [ -e "$HPCDL_BEGUN" ] || [ "$ended" = 2 ]; then break; fi  # 2: they were told something wrong
        echo "the ranks have not begun, and mpiexec ended with status $ended: try $try of 4" >&2
    done
    rm -f "$HPCDL_BEGUN"
    [ -e "$STATUS" ] || { echo "no rank has come to the end; mpiexec ended with status $ended" >&2; exit 1; }
    status=$(<"$STATUS")
    rm -f "$STATUS"
    hpcdl_note_status "$status" "$@"
    return "$status"
}
