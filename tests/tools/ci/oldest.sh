#!/usr/bin/env bash
# `suite.sh oldest`: the torch layer and the pytest plugin with the oldest versions that setup.py promises, in .venv-oldest.
set -eu
cd "$(dirname "$0")/../../.."
oldest=$(grep -oE '"(numpy|mpi4py|mpich|rich|torch|pandas|pillow|pytest|pluggy|pytest-timeout)>=[^"]+' setup.py | tr -d '"' | sed 's/>=/==/')

set_up() {  # the environment $1, with the torch $2
    local venv=$1
    if [ ! "$venv/.prepared" -nt setup.py ] || [ ! "$venv/.prepared" -nt "$0" ]; then
        echo "Setting up $venv, with 1 GB of downloads: some minutes, once"
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet $(grep -v torch <<< "$oldest") pytest-xdist syrupy hypothesis tensorboardX safetensors \
            filelock fsspec jinja2 networkx 'sympy>=1.13.3' typing-extensions nvidia-cuda-runtime-cu12
        "$venv/bin/pip" install --quiet --no-deps "$2" mlxtend
        bash tests/tools/ci/cuda_stubs.sh "$venv"
        touch "$venv/.prepared"
    fi
    if [ ! -e "$venv/.ready" ]; then
        "$venv/bin/pip" install --quiet --no-deps --editable .
        touch "$venv/.ready"
    fi
}

set_up .venv-oldest "$(grep torch <<< "$oldest")"
.venv-oldest/bin/python -m pytest tests/torch/{ddp,sharded} tests/torch/test_{objects,scaler,private_parts}.py \
    tests/torch/backend/test_{backend_collectives,unchanged_training}.py tests/torch/checkpoint/test_save_and_load.py \
    tests/train/test_train_command.py "$@"
.venv-oldest/bin/python -m pytest --all tests/testing/test_{private_names_of_pytest,choices,parameters,collection,pairing,canary}.py "$@"

set_up .venv-oldest-compile torch==2.10.0  # the first whose torch.compile accepts Python 3.14
.venv-oldest-compile/bin/python -m pytest --tiers=quick,thorough \
    tests/torch/ddp/test_{compiled_code,autograd_uses,missed_reduction}.py "$@"
