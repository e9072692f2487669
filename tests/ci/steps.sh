# The steps of CI, and how they are set up, run and reported. .ci/run and all.sh source this in the repository's root.

ci() {
    step make check
    step make test
    beside launches on_ranks
    step .venv/bin/python tests/ci/ran.py "$TEST_RECORD"
}

launches() {
    step make cluster-test
    step .venv-newest/bin/python -m pytest --tiers=thorough tests/cluster/test_deaths.py  # under Open MPI
    step make test-rest ARGS="--ignore=tests/cluster --ignore=tests/mpi"
    step make test-finetune
}

on_ranks() {
    step make test-rest TESTS=tests/mpi
    step make test-gpu
    step make test-newest
    step make test-numpy
}

mkdir -p build
export TEST_RECORD=$PWD/build/test-record  # each case, with its outcome and seconds
steps=$PWD/build/test-steps
: >"$TEST_RECORD" 2>"$steps"

step() {  # a failure does not stop later steps, so that one run shows everything that is wrong
    echo "== $*"
    local began=$SECONDS outcome=passed
    "$@" || outcome=FAILED
    echo "== $outcome in $((SECONDS - began)) s: $*" | tee -a "$steps"
    [ "$outcome" = passed ]
}

# beside FIRST SECOND: run two commands at once, each in the time that the other waits. The first one's output comes last.
beside() {
    "$1" >build/beside.log 2>&1 &
    local first=$!
    "$2"
    wait "$first"
    cat build/beside.log
}

compile_torch() {  # once, or else all ranks of the first training do so at the same time
    "$1/bin/python" -c 'import sys, torch._dynamo, torch.distributed.fsdp; print(sys.version, "torch", torch.__version__)'
}

newest_packages() { step bash tests/ci/newest.sh --prepare && compile_torch .venv-newest; }
pinned_packages() { step make venv && compile_torch .venv; }
emulators() { step env PYTHON=.venv/bin/python tests/gpu/run.sh true; }
other_packages() { step make .venv-newest/.ready .venv-finetune/.ready; }

set_up() {  # everything is installed before the first test runs
    beside newest_packages pinned_packages
    beside emulators other_packages
    ! grep FAILED "$steps"
}

report() {
    cat "$steps"
    echo "$SECONDS s in all"
    ! grep -q FAILED "$steps"
}
