#!/usr/bin/env bash
# finetune.sh VENV: install Transformers and its relatives into VENV-finetune, so that all other tests run without them.
set -eu
cd "$(dirname "$0")/../../.."
base=$1
venv=$base-finetune
[ ! -e "$venv/.ready" ] || [ constraints.txt -nt "$venv/.ready" ] || exit 0

"$base/bin/python" -m venv --clear --without-pip "$venv"
echo "$PWD/$base"/lib/python*/site-packages >"$(echo "$venv"/lib/python*/site-packages)/base.pth"
"$venv/bin/python" -m pip install --quiet --constraint constraints.txt \
    transformers peft datasets torchdata torchmetrics trl mlflow-skinny wandb
touch "$venv/.ready"
