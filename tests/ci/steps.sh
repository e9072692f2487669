# The steps that .ci/run and tests/ci/all.sh share; source it in the repository's root. Each step can also be run by hand.

failed=()
times=()
ci=${ci:-}  # .ci/run sets it to --ci, which leaves out the exhaustive cases
one_case=  # on a slow machine .ci/run sets it to --one-case, and adds that to $ci
mkdir -p build
export TEST_RECORD=$PWD/build/test-record  # each case that has run, with its outcome and seconds
: >"$TEST_RECORD"

limited() {
    echo "== $*"
    local began=$SECONDS status=0
    timeout -k 10 4200 "$@" || status=$?
    times+=("$((SECONDS - began)) s: $*")
    echo "== $((SECONDS - began)) s: $*"
    return "$status"
}

once() {  # a failure does not stop later steps, so that one run shows everything that is wrong
    limited "$@" || failed+=("$*")
}

compile_torch() {  # once, or else all ranks of the first training do so at the same time
    "$1/bin/python" -c 'import torch._dynamo, torch.distributed.fsdp' || true
}

# Make the environments, and meanwhile run the given step, if any, once .venv is there. pip uses one core, so the work
# overlaps; only the editable installations, which write into src/, come one after the other.
set_up() {
    local status=0
    # If these fail, make test-oldest and test-newest try again and report it.
    (limited bash tests/ci/oldest.sh --prepare && compile_torch .venv-oldest; limited bash tests/ci/newest.sh --prepare) &
    if limited make venv; then
        # Tests that lose ranks start Open MPI's, whatever MPI runs the others.
        (limited make venv MPI=openmpi && compile_torch .venv-openmpi) &
        "$@"
        compile_torch .venv
        wait $! || status=1
    else
        status=1
    fi
    wait
    return "$status"
}

# beside "STEP; STEP" COMMAND...: run both at once, each in the time that the other waits. The steps' output comes last.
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

APART=(tests/docs tests/releases)  # of test-rest, to balance the two lanes

with_releases_gpus_and_numpy() {
    once make test-rest TESTS="${APART[*]}" ARGS="--durations=10 $ci"
    once make torch-suite ARGS="${ci:+--ranks 4}"
    once make test-gpu ARGS="--durations=10 $ci"
    # Another transport and order of kernels, for the tests that they can change.
    local aware=(tests/gpu/test_{arrays,collectives,ddp,handoff,ipc}.py)
    [ "$ci" ] || aware+=(tests/gpu/test_{backend,commands,pipeline,torchdevice}.py)
    [ -z "$ci" ] || aware+=(tests/gpu/test_pipeline.py::test_{device_pointers_need_no_copy,ranks_may_decide_differently_about_device_pointers})
    once make test-gpu MPI=openmpi FAKECUDA_ORDER=random FAKECUDA_AWARE=1 HPCDL_NCCL=0 TESTS="${aware[*]}"
    exhaustive make test-gpu MPI=openmpi FAKECUDA_ORDER=random TESTS="$(echo tests/gpu/test_{nccl,layers_by_nccl,compress}.py)"
    exhaustive make test-gpu FAKECUDA_AWARE=1 TESTS=tests/gpu/test_collectives.py
    exhaustive make test-gpu MPI=openmpi TESTS=tests/gpu/test_collectives.py
    once make test-numpy
}

in_other_environments() {
    # Compression, optimisers and checkpoints reach MPI only through the collectives and the backend.
    local above=(--ignore-glob=tests/mpi/\*/test_{checkpoint,compress,exact,inference_mode,torch_checkpoint,torch_sharded_}*)
    above+=(--ignore-glob='tests/mpi/train/test_[!m]*')  # of the trainer, its modes
    local programs=(tests/programs/test_{backend_programs,diloco_programs,run_as_python,torchrun}.py)
    once make test MPI=openmpi TESTS=tests/mpi ARGS="${ci:+${above[*]}}"
    [ "$ci" ] || programs=(tests/programs)
    once make test-thorough MPI=openmpi TESTS="${programs[*]}" ARGS="$ci"
    once make survive-demo MPI=openmpi
    once make test-newest ARGS="${ci:+--prefer-ranks=2 $one_case}"
    once make test-finetune ARGS="$ci"  # after the steps that are to pass without its libraries
}

with_hosts() {  # both test-rest and SLURM bring up hosts, of which a machine has one set
    once make test-rest ARGS="${APART[*]/#/--ignore=} --durations=50 $ci"
    on_slurm
}

all_but_make_test() {
    beside "with_releases_gpus_and_numpy; in_other_environments" with_hosts
    # The oldest MPICH never yields a core, so it runs alone, and is slow on more ranks than CI has cores.
    local faults=--deselect=tests/mpi/torch/test_torch_checkpoint.py::test_a_save_that_fails
    once make test-oldest ARGS="${ci:+--prefer-ranks=2 $one_case $faults}"
    once .venv/bin/python tests/ci/ran.py "$TEST_RECORD"
}

report() {
    printf '%s\n' "${times[@]}" "$SECONDS s in all"
    [ -z "$one_case" ] || echo "This machine is slow, so steps with $one_case ran fewer cases. make test-all runs all."
    for what in "${failed[@]}"; do echo "FAILED: $what"; done
    [ "${#failed[@]}" -eq 0 ]
}
