# The steps of CI, and how they are set up, run and reported. .ci/run and all.sh source this in the repository's root.

ci() {
    beside static_checks quick_tests
    beside launches on_ranks
    step .venv/bin/python tests/tools/ci/ran.py "$TEST_RECORD"
}

static_checks() { step make check; }
quick_tests() { step make test; }

# Threads and messages are not the subject of these, so they may share a core.
programs=(tests/{releases,docs,benchmarks})
# They are the subject of these tests of the trainer.
concurrent=(tests/train/test_{signal_in_*,mode_strategies,gossip_start}.py)
# Most of their cases run on ranks.
library=(tests/{api,comm,compress,horovod,runtime,sgd,torch,tuning})

launches() {
    bound_step 0 make test TIERS=thorough TESTS="${programs[*]}"
    bound_step 0 tests/tools/ci/suite.sh finetune
    step tests/tools/ci/suite.sh cluster
    step .venv-newest/bin/python -m pytest --tiers=thorough tests/cluster/test_{deaths,messages_between_hosts}.py \
        tests/cluster/test_launchers.py -k 'not test_launchers.py or lost_daemon or torchtitans'  # under Open MPI
    remaining_steps
}

on_ranks() {
    bound_step 1 make test TIERS=thorough TESTS=tests/train ARGS="${concurrent[*]/#/--ignore=}"
    step make test TIERS=thorough TESTS="${library[*]} ${concurrent[*]}"
    remaining_steps
}

remaining_steps() {  # the longest first, so that both lanes end at about the same time
    once make test TIERS=thorough ARGS="$(echo --ignore=tests/{cluster,train,programs,survive} "${programs[@]/#/--ignore=}" "${library[@]/#/--ignore=}")"
    once make test-gpu
    once make test TIERS=thorough TESTS="tests/programs tests/survive"
    once tests/tools/ci/suite.sh newest
    once tests/tools/ci/suite.sh numpy
    once bash tests/tools/ci/as_user.sh tests/testing tests/launch tests/jobs
}

unset PYTHONDONTWRITEBYTECODE  # or each start of ranks compiles all tests anew
mkdir -p build
export TEST_RECORD=$PWD/build/test-record  # each case, with its outcome, wall time and CPU time
steps=$PWD/build/test-steps
: >"$TEST_RECORD" 2>"$steps"
claimed=$PWD/build/test-claimed
rm -rf "$claimed" && mkdir "$claimed" || exit 1

step() {  # a failure does not stop later steps, so that one run shows everything that is wrong
    echo "== $*"
    local began=$SECONDS outcome=passed cpu=$claimed/cpu-$BASHPID
    python3 tests/support/cpu.py "$cpu" "$@" || outcome=FAILED
    echo "== $outcome in $((SECONDS - began)) s, $(<"$cpu") CPU s: $*" | tee -a "$steps"
    [ "$outcome" = passed ]
}

once() {  # a step for the lane that reaches it first
    if mkdir "$claimed/$(cksum <<< "$*")" 2>/dev/null; then step "$@"; fi
}

# bound_step N COMMAND: a step on the Nth allowed core. Ranks that share a core hand it over when they wait. Spread over
# cores that the other lane uses too, they spin for peers that are not running. But one core hides races, so this is
# not for tests of threads or messages.
bound_step() {
    local choose='import os, sys; cores = sorted(os.sched_getaffinity(0)); print(cores[int(sys.argv[1]) % len(cores)])'
    step taskset --cpu-list "$(python3 -c "$choose" "$1")" "${@:2}"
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

newest_packages() { step bash tests/tools/ci/newest.sh --prepare && compile_torch .venv-newest; }
pinned_packages() { step make venv && compile_torch .venv; }
emulators() { step env PYTHON=.venv/bin/python tests/gpu/run.sh true; }
other_packages() { step bash tests/tools/ci/newest.sh && step bash tests/tools/ci/finetune.sh .venv; }

set_up() {  # everything is installed before the first test runs
    beside newest_packages pinned_packages
    beside emulators other_packages
    ! grep FAILED "$steps"
}

report() {  # the end of the log names all that has failed
    grep '^failed ' "$TEST_RECORD" | head -n 30
    cat "$steps"
    echo "$SECONDS s in all, and $(awk '{ sum += $6 } END { print sum }' "$steps") CPU s in the steps"
    ! grep -q FAILED "$steps"
}
