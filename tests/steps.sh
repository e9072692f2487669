# The steps that .ci/run and tests/all.sh share; source it in the repository's root. Each step can also be run by hand.

failed=()
times=()

limited() {
    echo "== $*"
    local began=$SECONDS status=0
    timeout -k 10 2700 "$@" || status=$?
    times+=("$((SECONDS - began)) s: $*")
    echo "== $((SECONDS - began)) s: $*"
    return "$status"
}

once() {  # a failure does not stop later steps, so that one run shows everything that is wrong
    limited "$@" || failed+=("$*")
}

# Make the environments, and meanwhile run the given step, if any, once .venv is there. pip uses one core, so the work
# overlaps; only the editable installations, which write into src/, come one after the other.
set_up() {
    local status=0
    limited bash tests/oldest.sh --prepare &  # if this fails, make test-oldest tries again and reports it
    if limited make venv; then
        limited make venv MPI=openmpi &  # tests that lose ranks start Open MPI's, whatever MPI runs the others
        "$@"
        wait $! || status=1
    else
        status=1
    fi
    wait
    return "$status"
}

# beside "STEP; STEP" COMMAND...: those steps mostly wait, so the command runs meanwhile. Their output follows its own.
beside() {
    local folder job
    folder=$(mktemp -d)
    (
        failed=() times=()
        export PYTEST_ADDOPTS="-o cache_dir=$folder/cache"
        eval "$1"
        printf '%s\n' "${failed[@]}" >"$folder/failed"
        printf '%s, beside\n' "${times[@]}" >"$folder/times"
    ) >"$folder/output" 2>&1 &
    job=$!
    "${@:2}"
    wait "$job"
    cat "$folder/output"
    if [ -e "$folder/times" ]; then
        mapfile -t -O "${#times[@]}" times <"$folder/times"
        mapfile -t -O "${#failed[@]}" failed < <(grep . "$folder/failed")
    else
        failed+=("$1")
    fi
    rm -rf "$folder"
}

on_slurm() {
    if [ "$(id -u)" = 0 ]; then
        # test_survive.py starts the same Open MPI jobs under either MPI, so the second step alone runs it.
        once make cluster-test ARGS=--ignore=tests/cluster/test_survive.py
        once make cluster-test MPI=openmpi
    else
        echo "SLURM is left out: only root can start it"
    fi
}

on_gpus() {
    once make test-gpu
    # Another transport and order of kernels, for the tests that they can change.
    once make test-gpu MPI=openmpi FAKECUDA_ORDER=random FAKECUDA_AWARE=1 \
        TESTS="$(echo tests/gpu/test_{arrays,backend,collectives,commands,ddp,handoff,ipc,pipeline,torchdevice}.py)"
    once make test-gpu FAKECUDA_AWARE=1 TESTS=tests/gpu/test_collectives.py
    once make test-gpu MPI=openmpi TESTS=tests/gpu/test_collectives.py
    once make test-numpy
}

all_but_make_test() {
    once make test-rest ARGS=--durations=50
    once make test MPI=openmpi TESTS=tests/mpi
    beside "once make test-thorough MPI=openmpi TESTS=tests/programs" once make test-oldest
    beside on_slurm on_gpus
    once make survive-demo MPI=openmpi
    once make torch-suite
    once make test-finetune  # after the steps that are to pass without its libraries
}

report() {
    printf '%s\n' "${times[@]}" "$SECONDS s in all"
    for what in "${failed[@]}"; do echo "FAILED: $what"; done
    [ "${#failed[@]}" -eq 0 ]
}
