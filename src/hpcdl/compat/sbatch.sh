# The shell functions of the job files of 0.4.0 and 0.5.0, and of jobs/env.sh, which evaluate this text. It loads
# $MODULES, sets $mpi, $ranks and the array $launch, and defines fail, warn, run_ranks, run_program, run_survivors and
# seconds_left. The decisions are those of `hpcdl start`, by way of job_files.py. Any shell option and IFS may be set.

[ "${BASH_VERSION-}" ] || exec bash --posix "$0" "$@"   # under a #!/bin/sh that is not bash
hpcdl_arguments=("$@") hpcdl_files=$PWD/.hpcdl-$SLURM_JOB_ID-$$ hpcdl_failure=0
hpcdl_exit_job() {                            # so that an EXIT trap sees the job's arguments, and not a function's
    local status=$1
    set -- ${hpcdl_arguments[@]+"${hpcdl_arguments[@]}"}
    builtin exit "$status"
}
fail() { echo "job $SLURM_JOB_ID: $*" >&2; hpcdl_exit_job 1; }
warn() { echo "job $SLURM_JOB_ID: warning: $*" >&2; }

hpcdl_set_up() {
    local IFS=$' \t\n' name plan answers=() hpcdl_question=
    for name in ${MODULES-}; do               # loading a module twice would undo the user's exports
        [[ :${LOADEDMODULES-}: = *":$name"[:/]* ]] || module load "$name" || fail "module load $name has failed"
    done
    ulimit -S -l hard || :
    : "${PYTHON:=python3}" "${LAUNCH=}"
    while :; do
        plan=$(export PYTHON LAUNCH OMP_NUM_THREADS I_MPI_PMI_LIBRARY needs_mpiexec hpcdl_keep_variables ${!SLURM_*}
            "$PYTHON" -m hpcdl.cli.sbatch plan ${answers[@]+"${answers[@]}"}) || hpcdl_exit_job 1
        hpcdl_question=
        eval "$plan"
        [ "$hpcdl_question" ] || break        # a Python in a container has this shell run its commands
        answers+=("$(eval "$hpcdl_question" </dev/null 2>&1 && echo + || :) ")
    done
}
hpcdl_set_up

# The last task of an array has the array's own number, by which SLURM would requeue all tasks.
scontrol() {
    [[ $# = 2 && $1 = requeue && $2 = "$SLURM_JOB_ID" ]] || { command scontrol "$@"; return; }
    command scontrol requeue "$hpcdl_job_id" && hpcdl_record 0
}

# ---- A crash fails the job at its end, unless the script tests the launch, launches again with success, or calls exit.
hpcdl_note_status() {
    local is_tested=$(builtin trap - ERR; set -e; false; echo yes)   # as by if or ||, where set -e has no effect
    if [[ $1 = 0 || ($1 != 75 && ! $is_tested) ]]; then hpcdl_record "$1"; fi
}
hpcdl_record() {                              # 0, the status of a crash, or "requeued"
    [ "$1" != "$hpcdl_failure" ] || return 0
    hpcdl_failure=$1
    if [ "$BASHPID" != $$ ]; then             # in a pipe or in the background: tell the job's shell
        { echo "$1" >"$hpcdl_files.status" && kill -URG $$; } 2>/dev/null || :
    elif [ "$1" = requeued ]; then
        hpcdl_failure=0
        hpcdl_exit_job 0
    elif [ "$1" != 0 ]; then
        hpcdl_trap_exit
        hpcdl_replace trap
    fi
}
hpcdl_read_report() {                         # of a subshell: now, and at each SIGURG
    builtin trap hpcdl_read_report URG
    [[ $BASHPID = $$ && -s $hpcdl_files.status ]] || return 0
    local status=$(<"$hpcdl_files.status")
    rm -f "$hpcdl_files.status"
    hpcdl_record "$status"
}
hpcdl_replace() {                             # a special builtin by hpcdl_NAME, which POSIX mode forbids
    if [[ -o posix ]]; then set +o posix; shopt -s expand_aliases; fi
    eval "$1() { hpcdl_$1 \"\$@\"; }"
}
hpcdl_trap() { builtin trap "$@" && hpcdl_trap_exit; }
hpcdl_trap_exit() {                           # put the script's own EXIT trap between two lines of ours
    eval "set -- $(builtin trap -p EXIT)"
    [[ $BASHPID = $$ && ${3-} != hpcdl_at_exit* ]] || return 0
    [ "${3--}" != - ] || set -- trap -- :
    builtin trap 'hpcdl_at_exit $? "$BASH_COMMAND" && :'$'\n'"$3"$'\n''[ -z "$hpcdl_overrides" ] || hpcdl_exit' EXIT
}
hpcdl_at_exit() {                             # STATUS LAST_COMMAND; returns the job's status, for $? in the script's trap
    hpcdl_overrides=
    [[ $1 = 0 && $hpcdl_failure != 0 && ! $2 =~ ^((builtin|command)\ )?exit(\ |$) ]] || return "$1"
    echo "job $SLURM_JOB_ID: the program has failed with status $hpcdl_failure, and so does the job" >&2
    hpcdl_overrides=yes
    hpcdl_replace exit
    return "$hpcdl_failure"
}
hpcdl_exit() { builtin exit "${1-$hpcdl_failure}"; }

# ---- A launch in a pipe or in the background cannot trap the job's signals, so the job's shell does.
hpcdl_on_stop() {
    asked=yes hpcdl_interrupted=yes
    if [[ ${hpcdl_launcher-} && ! $hpcdl_supervised ]] || { [ "$(jobs -rp)" ] && ! echo >>"$hpcdl_files.stop"; }; then
        kill -USR1 "${hpcdl_launcher-}" 2>/dev/null || :
    fi
}
hpcdl_wait() {                                # as wait, but our traps do not end it
    local status
    builtin trap - URG                        # bash can lose the status of a child that ends just as a trap runs
    while :; do
        hpcdl_interrupted= status=0
        builtin wait "$@" || status=$?
        [[ $hpcdl_interrupted && $status -gt 128 ]] || return "$status"
    done
}
wait() {
    local status=0 is_tested=$(builtin trap - ERR; set -e; false; echo yes)
    hpcdl_wait "$@" || status=$?
    hpcdl_read_report
    if [[ $is_tested && $status = "$hpcdl_failure" ]]; then hpcdl_record 0; fi
    return "$status"
}
hpcdl_read_report
[[ $(trap -p USR1) = *\'* ]] || trap hpcdl_on_stop USR1

# ---- A Python in a container cannot start the host's mpiexec. These two stand in for supervisor.py and survivors.py.
hpcdl_run_open_mpi() {                        # in a subshell. This mpiexec may crash or hang after ranks have failed
    local exited=$hpcdl_files-$BASHPID.exited ticks=0 status=0
    builtin trap 'kill -USR1 $! 2>/dev/null || :' USR1
    builtin trap : TERM
    HPCDL_EXITED=$exited "$@" &
    while kill -0 $! 2>/dev/null; do
        sleep 0.2 || :
        if [ -s "$exited" ] && ((++ticks == 150)); then
            warn "mpiexec has not exited 30 s after a rank ended with an error status: killing it"
            kill -KILL $! || :
        fi
    done
    builtin wait $! || status=$?
    if [[ $status != 0 && ! -s $exited ]]; then sleep 2 || :; fi   # the file is written just after a rank ends
    if [[ $status -gt 128 && -s $exited ]]; then read -r status <"$exited"; fi
    rm -f "$exited"
    return "$status"
}
hpcdl_run_survivors() {
    local try ticks status
    [ "$mpi" = "Open MPI" ] || fail "only Open MPI's ULFM lets ranks continue without a failed one; mpi4py loads $mpi here"
    rm -f "$STATUS"
    for try in 1 2 3 4; do
        SLURM_NO_KILL=set HPCDL_BEGUN=$STATUS.begun timeout -k 3 "${LIMIT:-$(seconds_left)}" "$@" &
        ticks=0 status=0
        while kill -0 $! 2>/dev/null; do
            sleep 0.2 || :
            if [ -e "$STATUS" ] && ((++ticks == 50)); then kill $! || :; fi
        done
        hpcdl_wait $! || status=$?
        if rm "$STATUS.begun" 2>/dev/null || [[ -e $STATUS || $status = 2 ]]; then break; fi
        echo "the ranks have not begun, and mpiexec ended with status $status: try $try of 4" >&2
    done
    [ -e "$STATUS" ] || fail "no rank has come to the end; mpiexec ended with status $status"
}

# Run Python with these arguments on all ranks, and return their status. SIGUSR1 sets $asked, and SIGTERM sets $ended.
run_ranks() {
    local status=0 hpcdl_launcher= hpcdl_supervised= line=("${launch[@]}" "$PYTHON" "$@") script=${hpcdl_late:+$0} shell=
    if [ "$BASHPID" != $$ ]; then
        script=$0
        [[ $(builtin trap -p USR2 ALRM) = *\'* ]] || shell=$$   # from outside, all trapped signals look the same
    fi
    if [[ ! $hpcdl_in_container && $(type -t "${launch[0]}") = file ]]; then
        hpcdl_supervised=yes line=("$PYTHON" -m hpcdl.cli.sbatch supervise "$mpi" "$hpcdl_files.stop" "$shell" "$script" "${line[@]}")
    elif [[ $mpi = "Open MPI" && ${launch[*]} != *srun* ]]; then
        line=(hpcdl_run_open_mpi "${line[@]}")
    fi
    asked= ended=
    rm -f "$hpcdl_files.stop"
    builtin trap hpcdl_on_stop USR1
    builtin trap 'ended=yes hpcdl_interrupted=yes' TERM   # scancel or the limit: SLURM signals the ranks itself
    "${line[@]}" &
    hpcdl_launcher=$!
    hpcdl_wait "$hpcdl_launcher" || status=$?
    if rm "$hpcdl_files.stop" 2>/dev/null; then asked=yes; fi
    hpcdl_note_status "$status"
    hpcdl_read_report                         # only now: this launch does not make up for one that ran beside it
    return "$status"
}

# Run a script, or -m MODULE, over hpcdl.run, and return its status. If it has stopped with status 75, end the job: queued
# again if it was asked to stop.
run_program() {
    local values value status=0 hpcdl_late=
    if [[ ${VALUES-} && ${SLURM_ARRAY_TASK_ID-} ]]; then
        IFS=$' \t\n' read -ra values <<<"$VALUES"
        value=${values[SLURM_ARRAY_TASK_ID]-}
        [ "$value" ] || fail "there is no value number $SLURM_ARRAY_TASK_ID in \"$VALUES\": --array=0-$((${#values[@]} - 1))"
        set -- "${@//\{\}/"$value"}"
    fi
    [ $# -gt 0 ] || fail "no program is named: sbatch run.sbatch my.py ARGUMENTS"
    if [[ "$1 ${2-}" != "-m hpcdl" || ${3-} = train ]]; then
        set -- -m hpcdl.run "$@"
        hpcdl_late=${asked-}                  # SLURM has sent its one signal, so a timer must stop this program
    fi
    export HPCDL_STOPPED=$PWD/.hpcdl-$SLURM_JOB_ID-$BASHPID.stopped
    run_ranks "$@" || status=$?
    if rm "$HPCDL_STOPPED" 2>/dev/null || [ "$status" = 75 ]; then
        if [[ $asked && ! $ended ]] && (builtin trap '' TERM; command scontrol requeue "$hpcdl_job_id"); then
            echo "Stopped (status 75): job $SLURM_JOB_ID is queued again."
            hpcdl_record requeued
            hpcdl_exit_job 0
        fi
        echo "Stopped (status 75): this script has not queued job $SLURM_JOB_ID again. Submit it again to continue."
        hpcdl_exit_job 75
    fi
    if [ "$status" != 0 ]; then hpcdl_note_status "$status"; fi
    return "$status"
}

seconds_left() { "$PYTHON" -m hpcdl.cli.sbatch seconds-left "$(squeue -h -j "$hpcdl_job_id" -o %L 2>/dev/null)"; }

# Run hpcdl train --survive, or $PROGRAM, with mpiexec's options in the array $ulfm.
run_survivors() {
    local status=0 program
    export STATUS=$PWD/.$SLURM_JOB_NAME-$SLURM_JOB_ID.status
    program=(-m hpcdl train --survive --status "$STATUS")
    if [ "${PROGRAM-}" ]; then program=("$PROGRAM"); fi
    set -- "${launch[@]}" "${ulfm[@]}" "$PYTHON" "${program[@]}" "$@"
    if [ "$hpcdl_in_container" ]; then
        hpcdl_run_survivors "$@"
    else
        LIMIT=${LIMIT-} "$PYTHON" -m hpcdl.cli.sbatch survive "$mpi" "$@" || hpcdl_exit_job 1
    fi
    status=$(<"$STATUS")
    rm -f "$STATUS"
    hpcdl_note_status "$status"
    return "$status"
}
# The env.sh of 0.4.0 and 0.5.0 evaluates this text again from run_ranks to the last brace that a line follows.
