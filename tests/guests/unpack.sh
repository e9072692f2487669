#!/bin/bash
# unpack.sh FOLDER ARCH PACKAGE...: unpack Debian's packages and their dependencies. Nothing is installed or run.
# With SUITE=trixie they are that release's, and not this machine's.
set -euo pipefail
. /etc/os-release
[ "$ID ${VERSION_ID-} $(uname -m)" = "debian 12 x86_64" ] ||
    { echo "the guests need Debian 12 on x86-64, as in the container debian:12; this is $PRETTY_NAME on $(uname -m)" >&2; exit 1; }
to=$(realpath -m "$1") arch=$2
shift 2
apt=$to.apt
mkdir -p "$to" "$apt"/{lists,archives}/partial
: >"$apt/status"
options=(-qq -o "Dir::State::lists=$apt/lists" -o "Dir::State::status=$apt/status" -o "Dir::Cache=$apt"
    -o "APT::Sandbox::User=$(id -un)" -o "APT::Architecture=$arch" -o "APT::Architectures::=$arch" -o Acquire::Languages=none)
if [ "${SUITE-}" ]; then
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $SUITE main" >"$apt/sources.list"
    options+=(-o "Dir::Etc::SourceList=$apt/sources.list" -o Dir::Etc::SourceParts=/dev/null)
fi
apt-get "${options[@]}" update || true  # a third-party source may lack this architecture
apt-get "${options[@]}" install --download-only --no-install-recommends -y "$@"
for deb in "$apt"/archives/*.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x -C "$to" --keep-directory-symlink; done
rm -r "$apt"
