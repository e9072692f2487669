#!/usr/bin/env bash
# `make test-all`: every test there is.
set -u
cd "$(dirname "$0")/../.." || exit 1
. tests/ci/steps.sh

set_up || exit 1
once make test
all_but_make_test
report
