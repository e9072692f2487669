#!/bin/bash
# The cases of `make test-rdma`, which runs this in the guest. Arguments name some of them. Times here mean nothing.
export PYTHONPATH=$PYTHONPATH:$CHECKOUT/tests/tools/startup HPCDL_STALL_SECONDS=0
export HANG_S=$(cd ../support && python3 -c 'import limits; print(limits.HANG_S)')

fail() { echo "FAILED: $*" | tee -a /tmp/failed; }
says() { tr -s ' \n' ' ' </tmp/output | grep -qE "$1" || fail "the output lacks: $1"; }
# Only RoCE travels on the cables: TCP between the hosts stays on the loopback device.
counters() { cat /sys/class/net/eth$1/statistics/tx_bytes /sys/class/infiniband/rxe$1/ports/1/hw_counters/sent_pkts; }

# run MIB MPI LAYOUT ARGUMENT...: the ranks must exit with $STATUS, and each host's adapter must have sent MIB, or nothing if 0.
run() {
    local least=$1 hosts=(${3//+/ }) began=$SECONDS before=($(counters 1; counters 2; counters 3)) n after
    shift
    echo "== $*"
    ranks "$@" >/tmp/output 2>&1
    [[ $? =~ ^(${STATUS:-0})$ ]] || fail "$*"
    grep -av 'UCX  WARN  IB' /tmp/output | tail -n 40
    for n in "${!hosts[@]}"; do
        after=($(counters $((n + 1))))
        local mib=$(((after[0] - before[2 * n]) >> 20)) packets=$((after[1] - before[2 * n + 1]))
        echo "   rxe$((n + 1)) has sent $mib MiB in $packets packets"
        ((least ? mib >= least && packets >= least << 8 : packets == 0)) || fail "expected $least MiB by verbs: $*"
    done
    echo "   $((SECONDS - began)) s"
}

collectives() {
    run 64 mpich 1+1 -m mpi4py sums.py 16
    run 64 openmpi 1+1+1 -m mpi4py sums.py 16
    run 64 openmpi 2+2 -m mpi4py sums.py 16
}

selftest() {  # one sum of 1 MiB by each algorithm
    run 8 mpich 1+1 -m hpcdl selftest --only allreduce,float32,sum,contiguous,262147 --time "${HANG_S}s" --limit "${HANG_S}s"
}

forks() {  # MPI alone crashes a child, and the doctor's remedy helps
    run 4 openmpi 1+1 forks.py mpi
    says 'crashed children: [1-9]'
    UCX_IB_FORK_INIT=no run 4 openmpi 1+1 forks.py hpcdl
    says 'crashed children: 0'
}

training() {
    UCX_IB_FORK_INIT=no run 32 openmpi 2+1 -m mpi4py training.py ddp loader optimizer overlap sends model
}

doctor() {
    UCX_TLS=all MCA= run 0 openmpi 1+1 -c "$DOCTOR"
    says 'warning network[^:]*: TCP between nodes .* Gbit/s, but rxe. offers'
}
DOCTOR='from hpcdl.cli import doctor, main; doctor.devices.probe_in_subprocess = lambda: {"ended": ""}; raise SystemExit(main.main(["doctor"]))'  # without torch

locked_memory() (
    ulimit -S -l 163840  # UCX's pools and its cached registrations reach 128.3 MiB in sums.py
    run 4 mpich 1+1 -c "$DOCTOR"
    says 'RDMA between nodes'
    says 'warning locked memory.*ulimit -S -l hard'
    says 'warning fork.*UCX_IB_FORK_INIT=no'
    says 'note tuning.*hpcdl tune'
    run 64 openmpi 1+1 -m mpi4py sums.py 16
)

[ $# -gt 0 ] || set -- collectives selftest forks training doctor locked_memory
for case; do
    if declare -F "$case" >/dev/null; then "$case"; else fail "there is no case $case"; fi
done
! cat /tmp/failed 2>/dev/null
