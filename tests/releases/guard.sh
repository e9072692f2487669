#!/usr/bin/env bash
# make guard: train every pair of options with the commit $1 and with this checkout, on one node and on two.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
git archive "$1" | tar -x -C "$folder"
for nodes in 2 1+1; do
    export HPCDL_NODES=$nodes
    PYTHONPATH=$folder/src $MPIEXEC -n 2 "$PYTHON" tests/releases/guard.py record "$folder/$nodes" "${2:-}"
    $MPIEXEC -n 2 "$PYTHON" tests/releases/guard.py check "$folder/$nodes" "${2:-}"
done
