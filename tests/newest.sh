#!/usr/bin/env bash
# `make test-newest`: the torch layer with the torch that hpcdl names as its newest tested one, in .venv-newest.
# With --prepare it only installs torch. All else comes from .venv, through a .pth file.
set -eu
cd "$(dirname "$0")/.."
venv=.venv-newest
tested=src/hpcdl/torch/tested.py

if [ ! "$venv/.prepared" -nt "$tested" ] || [ ! "$venv/.prepared" -nt "$0" ]; then
    echo "Setting up $venv, with 1 GB of downloads: a minute or more, once"
    python3 -m venv --clear "$venv"
    version=$(sed -nE 's/^NEWEST_TESTED = \(([0-9]+), ([0-9]+)\)$/\1.\2/p' "$tested")
    "$venv/bin/pip" install --quiet --no-deps "torch==$version.*" nvidia-cuda-runtime "$(grep ^mpich== constraints.txt)"
    bash tests/cuda_stubs.sh "$venv"
    touch "$venv/.prepared"
fi
[ "${1:-}" != --prepare ] || exit 0
echo "import site; site.addsitedir('$(echo "$PWD"/.venv/lib/python*/site-packages)')" >"$(echo "$venv"/lib/python*/site-packages)/rest.pth"
status=0
"$venv/bin/python" -m pytest tests/mpi/torch/test_torch_{backend,checkpoint,ddp}.py tests/torch/test_private_{names,parts}.py \
    tests/mpi/torch/test_unchanged_training.py tests/mpi/train/test_train_command.py "$@" || status=$?
# Since no file is named, this runs one case of each quick test of ShardedOptimizer.
"$venv/bin/python" -m pytest tests/mpi/torch -k test_torch_sharded "$@" || status=$?
exit "$status"
