#!/usr/bin/env bash
# suite.sh NAME [VARIABLE=VALUE ...]: run tests that need a set-up of their own. tests/README.md describes them.
# The variables are those of `make test`, as in: tests/tools/ci/suite.sh cluster MPI=openmpi ARGS="-k requeue"
set -eu
cd "$(dirname "$0")/../../.."
unset PYTHONDONTWRITEBYTECODE

cluster() {
    HPCDL_TEST_CLUSTER=1 make test "$@" TIERS="${TIERS:-quick,thorough}" TESTS="-rs ${TESTS:-tests/cluster}"
}

finetune() {
    if [ -z "${PYTHON-}" ]; then
        local venv=.venv
        [ "${MPI:-mpich}" = mpich ] || venv=.venv-$MPI
        make --no-print-directory venv "$@"
        bash tests/tools/ci/finetune.sh "$venv"
        PYTHONPATH=$(echo "$PWD/$venv"-finetune/lib/python*/site-packages)
        export PYTHONPATH
    fi
    make test "$@" TIERS="${TIERS:-quick,thorough}" TESTS="${TESTS:-tests/finetune}"
}

numpy() {
    local tests=(
        tests/api/test_{against_mpi,array_kinds,works_and_plans}.py
        tests/comm/test_{agreement,lifetime,progress}.py
        tests/runtime/test_{plan_cache,shared_arrays,short_calls}.py
    )
    HPCDL_KERNEL=0 make test "$@" TIERS="${TIERS:-quick}" TESTS="${TESTS:-${tests[*]}}"
}

newest() {
    local tests=(
        tests/{api,comm,runtime/test_*.py,train/test_train_command.py}
        tests/torch/{test_private_*.py,backend,ddp,checkpoint/test_save_and_load.py,sharded/test_sharded_optimizer.py}
    )
    bash tests/tools/ci/newest.sh
    eval ".venv-newest/bin/python -m pytest ${TESTS:-${tests[*]}} ${ARGS-}"  # as make does, for the quotes in ARGS
    .venv-newest/bin/python -m pytest --tiers="${TIERS:-quick,thorough}" \
        tests/programs/test_torchrun.py tests/launch/test_plain_mpiexec.py tests/torch/ddp/test_compiled_code.py \
        -k 'same_weights or survivors or names_hpcdl or plain_mpiexec or compiled_code'
}

oldest() {
    eval "bash tests/tools/ci/oldest.sh ${ARGS-}"
}

cgroup() {
    make --no-print-directory venv MPI=mpich
    make --no-print-directory venv MPI=openmpi
    eval "tests/guests/boot.sh bash slurm.sh ${ARGS-}"
}

suites=(cluster finetune numpy newest oldest cgroup)
[[ " ${suites[*]} " = *" ${1-} "* ]] || { echo "the suites are ${suites[*]}, not '${1-}'" >&2; exit 2; }
for setting in "${@:2}"; do
    [[ $setting =~ ^[A-Z_]+= ]] || { echo "'$setting' is no VARIABLE=VALUE; give pytest's arguments as ARGS=" >&2; exit 2; }
    export "$setting"
done
"$@"
