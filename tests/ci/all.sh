#!/usr/bin/env bash
# `make test-all`: CI's steps, the exhaustive cases, and repeats in other environments. Arguments name some of these parts.
set -u
cd "$(dirname "$0")/../.." || exit 1
. tests/ci/steps.sh

bound_step() { step "${@:2}"; }  # unbound, for the races that need ranks to run at the same time

exhaustive() {
    step make test-rest TIERS=exhaustive ARGS=--ignore=tests/cluster
    step make test-gpu TIERS=exhaustive
    step make test-finetune TIERS=exhaustive
    step make cluster-test TIERS=exhaustive
}

openmpi() {
    step make test MPI=openmpi TESTS=tests/mpi
    step make test-thorough MPI=openmpi TESTS=tests/programs
    step make survive-demo MPI=openmpi
    step make cluster-test MPI=openmpi TIERS=quick,thorough,exhaustive
}

gpus() {  # another transport and order of kernels, for the tests that they can change
    local gpu=(make test-gpu TIERS=quick,thorough,exhaustive)
    step "${gpu[@]}" MPI=openmpi FAKECUDA_ORDER=random FAKECUDA_AWARE=1 HPCDL_NCCL=0 \
        TESTS="$(echo tests/gpu/test_{arrays,backend,collectives,commands,ddp,handoff,ipc,pipeline,torchdevice}.py)"
    step "${gpu[@]}" MPI=openmpi FAKECUDA_ORDER=random TESTS="$(echo tests/gpu/test_{nccl,layers_by_nccl,compress}.py)"
    step "${gpu[@]}" FAKECUDA_AWARE=1 TESTS=tests/gpu/test_collectives.py
    step "${gpu[@]}" MPI=openmpi TESTS=tests/gpu/test_collectives.py
    step env CUPY_CUDA_PER_THREAD_DEFAULT_STREAM=1 make test-gpu TESTS=tests/gpu/test_program_state.py
    step make test-nvrtc
}

versions() {
    step make torch-suite
    step make torch-suite PYTHON=.venv-newest/bin/python
    step make test-oldest
}

guests() {
    step make test-rdma
    step make test-cgroup
    step make test-arm
}

[ $# -gt 0 ] || set -- ci exhaustive openmpi gpus versions guests
for part; do
    [[ $part =~ ^(ci|exhaustive|openmpi|gpus|versions|guests)$ ]] ||
        { echo "the parts are ci, exhaustive, openmpi, gpus, versions and guests, not $part" >&2; exit 2; }
done
set_up && step make venv MPI=openmpi || exit 1
for part; do "$part"; done
report
