#!/usr/bin/env bash
# `make test-all`: CI's steps, the exhaustive cases, and repeats in other environments.
# It runs the parts that its arguments name, or else those that have not yet passed on this tree.
set -u
cd "$(dirname "$0")/../../.." || exit 1
. tests/tools/ci/steps.sh

# The seed of the covering sample of the exhaustive cases. With SEED=all every case runs.
export TEST_SAMPLE=${SEED:-$(date +%G%V)}
[[ $TEST_SAMPLE =~ ^([1-9][0-9]*|all)$ ]] || { echo "SEED is a positive number or all, not $SEED" >&2; exit 2; }
[ "$TEST_SAMPLE" != all ] || TEST_SAMPLE=

in_turn() {  # prints the argument whose turn it is, or all of them where nothing is sampled
    if [ "$TEST_SAMPLE" ]; then echo "${@:TEST_SAMPLE % $# + 1:1}"; else echo "$@"; fi
}

repeat() { TEST_REPEAT=1 step "$@"; }  # a share of cases that another step runs in the usual environment

bound_step() { step "${@:2}"; }  # unbound, for the races that need ranks to run at the same time

lightning() {  # for the jobs that run it, and out of the other tests' sight
    [ -e build/lightning ] || step .venv/bin/python -m pip install --quiet --no-deps --target build/lightning \
        lightning==2.6.6 lightning-utilities torchmetrics pyyaml tqdm
}

# `exhaustive` names these three parts together. Steps that mostly use one core, or sleep, run beside each other.
ranks() { beside of_the_trainer of_the_library; }
races() { beside gpus_and_models explorer; }
launchers() { lightning; beside on_hosts on_this_host; }

of_the_trainer() { step make test TIERS=exhaustive TESTS=tests/train; }
of_the_library() { step make test TIERS=exhaustive TESTS="${library[*]}"; }
gpus_and_models() {
    step make test-gpu TIERS=exhaustive
    step tests/tools/ci/suite.sh finetune TIERS=exhaustive
}
explorer() { step make test TIERS=exhaustive TESTS=tests/races; }
on_hosts() { step tests/tools/ci/suite.sh cluster TIERS=exhaustive; }
on_this_host() { step make test TIERS=exhaustive ARGS="$(echo --ignore=tests/{cluster,train,races} "${library[@]/#/--ignore=}")"; }

openmpi() {
    step make test MPI=openmpi TESTS="${library[*]} tests/train"
    repeat make test MPI=openmpi TIERS=quick,thorough,exhaustive TESTS=tests/programs
    step make bench NAME=survive-soak MPI=openmpi ARGS=--demo
    repeat tests/tools/ci/suite.sh cluster MPI=openmpi TIERS=quick,thorough,exhaustive
}

slurm() {  # the templates, the usual GPU options and a sample of endings on a current SLURM
    local current=(tests/tools/ci/current_slurm.sh env HPCDL_TEST_CLUSTER=1 .venv/bin/python -m pytest -rs)
    step "${current[@]}" --all tests/cluster/test_templates.py -k test_a_template_
    step "${current[@]}" --all tests/cluster/test_endings.py -k gpu_options
    step "${current[@]}" --tiers=thorough tests/cluster/test_endings.py -k 'tasks and not gpu_options'
}

gpus() {  # another transport and order of kernels, for the tests that they can change
    local gpu=(make test-gpu TIERS=quick,thorough,exhaustive)
    repeat "${gpu[@]}" MPI=openmpi FAKECUDA_ORDER=random FAKECUDA_AWARE=1 HPCDL_NCCL=0 \
        TESTS="$(echo tests/gpu/test_{arrays,backend,collectives,commands,ddp,handoff,ipc,messages,pipeline,torchdevice}.py)"
    repeat "${gpu[@]}" MPI=openmpi FAKECUDA_ORDER=random TESTS="$(echo tests/gpu/test_{nccl,layers_by_nccl,compression}.py)"
    step "${gpu[@]}" FAKECUDA_AWARE=1 TESTS=tests/gpu/test_collectives.py  # whole, as CI passes MPI no device pointers
    repeat "${gpu[@]}" MPI=openmpi TESTS=tests/gpu/test_collectives.py
    step env CUPY_CUDA_PER_THREAD_DEFAULT_STREAM=1 make test-gpu TESTS=tests/gpu/test_program_state.py
    repeat tests/gpu/posing/run.sh 4 make test-gpu
    step make test-nvrtc
}

versions() {
    local venv
    for venv in $(in_turn .venv .venv-newest); do step make torch-suite PYTHON="$venv/bin/python"; done
    step tests/tools/ci/suite.sh oldest
}

guests() {
    step make test-rdma
    step tests/tools/ci/suite.sh cgroup ARGS="$(in_turn srun mpich openmpi)"
    step make test-arm
}

newcomer() {  # as root with an empty /dev/shm, since the doctor warns of what the killed jobs of other tests have left
    local alone=()
    [ "$UID" != 0 ] || alone=(unshare --mount sh -c 'mount -t tmpfs tmpfs /dev/shm && exec "$@"' sh)
    step "${alone[@]}" .venv/bin/python tests/tools/ci/newcomer.py $(in_turn wheel conda)
}

parts=(ci newcomer ranks races launchers openmpi slurm gpus versions guests)
passed=build/test-passed  # a file for each part that has passed, with the state that it has passed in

state() {  # a hash of the files that git does not ignore, committed or not, and of what else selects the cases
    local index=$claimed/index tree
    [ -e .git ] || return
    rm -f "$index"
    tree=$(export GIT_INDEX_FILE=$index; git read-tree HEAD && git add --all && git write-tree) || return
    echo "$tree $UID ${SEED-}|${TESTS-}|${ARGS-}|${TIERS-}|${MPI-}|${PYTHON-}|${MPIEXEC-}|${PYTEST_ADDOPTS-}" | git hash-object --stdin
}

parts_left() {
    local now part
    now=$(state)
    for part in "${parts[@]}"; do
        [[ $now && -e $passed/$part && $(<"$passed/$part") = "$now" ]] || echo "$part"
    done
}

run_part() {
    local before failures
    before=$(state)
    failures=$(grep -c FAILED "$steps")
    rm -f "$passed/$1"
    "$1"
    [ "$(grep -c FAILED "$steps")" = "$failures" ] || return
    if [ "$(state)" = "$before" ]; then
        mkdir -p "$passed" && echo "$before" >"$passed/$1"
    else
        echo "== files have changed while $1 ran, so it must run again"
    fi
}

say_what_is_left() {
    local left=($(parts_left))
    echo "== parts left on this tree: ${left[*]:-none}"
}

set -- ${*/#exhaustive/ranks races launchers}
for part; do
    [[ " ${parts[*]} " = *" $part "* ]] || { echo "the parts are ${parts[*]}, not $part" >&2; exit 2; }
done
trap say_what_is_left EXIT
trap 'wait; exit 130' INT  # else Ctrl-C would only fail one step
[ $# -gt 0 ] || set -- $(parts_left)
[ $# -gt 0 ] || exit 0
echo "== parts to run: $*"
echo "== the same cases again: make test-all SEED=${TEST_SAMPLE:-all}"
set_up && step make venv MPI=openmpi || exit 1
for part; do run_part "$part"; done
report
