# The steps that .ci/run and tests/all.sh share; source it in the repository's root. Each step can also be run by hand.

failed=()
times=()
ci=${ci:-}  # .ci/run sets it to --ci, which leaves out what repeats the branches of other tests

limited() {
    echo "== $*"
    local began=$SECONDS status=0
    timeout -k 10 3300 "$@" || status=$?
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
    # If these fail, make test-oldest and test-newest try again and report it.
    (limited bash tests/oldest.sh --prepare; limited bash tests/newest.sh --prepare) &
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

# Run a command in the background, on processor time that nothing else wants. Linux shares the cores by session, if it
# has autogroups, and nice counts only within one.
when_idle() {
    setsid nice -n 19 sh -c 'echo 19 >/proc/self/autogroup; exec "$@"' - "$@" >/dev/null 2>&1 &
}

exhaustive() {  # a step of make test-all alone
    [ "$ci" ] || once "$@"
}

on_slurm() {
    if [ "$(id -u)" = 0 ]; then
        # make test-rest has run the tests without SLURM, and test_survive.py starts Open MPI's jobs under either MPI.
        once make cluster-test ARGS="$(echo --ignore=tests/cluster/test_{hosts,survive,watch}.py) $ci"
        once make cluster-test MPI=openmpi ARGS="$ci"
    else
        echo "SLURM is left out: only root can start it"
    fi
}

with_torch_gpus_and_libraries() {
    once make torch-suite ARGS="${ci:+--ranks 4}"
    once make test-gpu ARGS="--durations=10 $ci"
    # Another transport and order of kernels, for the tests that they can change.
    local aware=(tests/gpu/test_{arrays,collectives,ddp,handoff,ipc}.py)
    [ "$ci" ] || aware+=(tests/gpu/test_{backend,commands,pipeline,torchdevice}.py)
    once make test-gpu MPI=openmpi FAKECUDA_ORDER=random FAKECUDA_AWARE=1 HPCDL_NCCL=0 TESTS="${aware[*]}"
    exhaustive make test-gpu MPI=openmpi FAKECUDA_ORDER=random TESTS="$(echo tests/gpu/test_{nccl,layers_by_nccl,compress}.py)"
    exhaustive make test-gpu FAKECUDA_AWARE=1 TESTS=tests/gpu/test_collectives.py
    exhaustive make test-gpu MPI=openmpi TESTS=tests/gpu/test_collectives.py
    once make test-numpy
    once make test-finetune ARGS="$ci"  # after the steps that are to pass without its libraries
}

all_but_make_test() {
    # Builds the emulators. If that fails, make test-gpu tries again and reports it.
    when_idle env PYTHON=.venv/bin/python tests/gpu/run.sh true
    once make test-rest ARGS="--durations=50 $ci"
    # Compression, optimisers and checkpoints reach MPI only through the collectives and the backend.
    local above=(--ignore-glob=tests/mpi/\*/test_{checkpoint,compress,exact,torch_checkpoint,torch_sharded_}*)
    above+=(--ignore-glob='tests/mpi/train/test_[!m]*')  # of the trainer, its modes
    # Faults of the file system are slow on three ranks of the oldest MPICH, which never yields a core.
    local faults=--deselect=tests/mpi/torch/test_torch_checkpoint.py::test_a_save_that_fails
    local programs=(tests/programs/test_{backend_programs,diloco_programs,run_as_python}.py)
    once make test MPI=openmpi TESTS=tests/mpi ARGS="${ci:+${above[*]}}"
    [ "$ci" ] || programs=(tests/programs)
    once make test-thorough MPI=openmpi TESTS="${programs[*]}" ARGS="$ci"
    # Not beside other steps: three ranks that wait for a core take far longer than the steps do in turn.
    once make test-oldest ARGS="${ci:+$faults}"
    once make test-newest
    once make survive-demo MPI=openmpi
    beside on_slurm with_torch_gpus_and_libraries
}

report() {
    printf '%s\n' "${times[@]}" "$SECONDS s in all"
    for what in "${failed[@]}"; do echo "FAILED: $what"; done
    [ "${#failed[@]}" -eq 0 ]
}
