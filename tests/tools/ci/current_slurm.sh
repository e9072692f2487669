#!/usr/bin/env bash
# current_slurm.sh COMMAND: run the command with Debian 13's SLURM first on PATH. It is unpacked into build/, once.
set -eu
cd "$(dirname "$0")/../../.."
root=$PWD/build/slurm-trixie
libraries=$root/usr/lib/x86_64-linux-gnu

[ -e "$libraries/slurm-wlm/mpi_pmix.so" ] || SUITE=trixie tests/guests/unpack.sh "$root" amd64 slurmctld slurmd slurm-client
mkdir -p "$root/wrappers"
# Its programs need its newer C library, which the processes that they start must not inherit.
# They act by their own name, and slurmctld runs its own path again.
for program in "$root"/usr/sbin/slurm{ctld,d,stepd}-wlm "$root"/usr/bin/s{alloc,batch,cancel,control,info,queue,run}; do
    name=$(basename "$program" -wlm)
    options=
    [ "$name" != slurmd ] || options="-d '$root/wrappers/slurmstepd'"
    cat >"$root/wrappers/$name" <<END
#!/bin/bash
exec '$libraries/ld-linux-x86-64.so.2' --argv0 '$root/wrappers/$name' --library-path '$libraries:$libraries/slurm-wlm' '$program' $options "\$@"
END
    chmod +x "$root/wrappers/$name"
done
PATH=$root/wrappers:$PATH exec "$@"
