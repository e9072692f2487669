#!/usr/bin/env bash
# Run pytest with these arguments as a user who is not root. CI runs as root, whom no permission stops.
set -eu
cd "$(dirname "$0")/../../.."
pytest=(.venv/bin/python -m pytest "$@")
[ "$(id -u)" = 0 ] || exec "${pytest[@]}"

home=$(mktemp -d /tmp/hpcdl-user-XXXXXX)
trap 'rm -rf "$home"' EXIT
touch "$home/record"
chown -R nobody "$home"
become=(setpriv --reuid=nobody --regid=nogroup --clear-groups)
if ! "${become[@]}" env "$PWD/.venv/bin/python" -c 'import hpcdl' 2>/dev/null; then
    # The checkout or its Python lies in a folder that only root can read. Writing still needs the user's permissions.
    become+=(--inh-caps=+dac_read_search --ambient-caps=+dac_read_search --securebits=+no_setuid_fixup)
fi
git config --file "$home/.gitconfig" safe.directory "$PWD"
status=0
"${become[@]}" env HOME="$home" USER=nobody LOGNAME=nobody TMPDIR="$home" TEST_RECORD="$home/record" \
    HYPOTHESIS_STORAGE_DIRECTORY="$home/hypothesis" "${pytest[@]}" -o cache_dir="$home/cache" || status=$?
# In one write, as the other lane appends too.
dd if="$home/record" bs=64M iflag=fullblock status=none >>"${TEST_RECORD:-/dev/null}"
exit "$status"
