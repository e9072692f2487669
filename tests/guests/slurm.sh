#!/bin/bash
# The cases of `tests/tools/ci/suite.sh cgroup`, which runs this in the guest: a job's time limit, preemption and scancel, on SLURM's real
# default tracker, proctrack/cgroup. Arguments name some of the launchers.
[ "$(hostname)" = login ] && [ -e /start ] || { echo "slurm.sh is for the guest of boot.sh" >&2; exit 1; }
HANG_S=$(cd ../support && python3 -c 'import limits; print(limits.HANG_S)')

start_slurm() {
    local site=/tmp/slurm
    mount -t tmpfs none /sys/fs/cgroup
    mkdir -p /sys/fs/cgroup/freezer $site/{state,spool}
    mount -t cgroup -o freezer freezer /sys/fs/cgroup/freezer
    head -c 128 /dev/urandom >$site/key
    chmod 400 $site/key
    munged --force --socket=$site/munge --key-file=$site/key --pid-file=$site/munged.pid --log-file=$site/munged.log \
        --seed-file=$site/munged.seed
    echo CgroupPlugin=cgroup/v1 >$site/cgroup.conf  # version 2 needs systemd. The tracker's signals are the same
    echo 'Name=seat Count=1' >$site/gres.conf
    # tests/cluster/slurm.py has the reasons for these lines. The emulator also needs more time for a message.
    cat >$site/slurm.conf <<END
ClusterName=guest
SlurmctldHost=login(10.9.0.1)
AuthInfo=socket=$site/munge
StateSaveLocation=$site/state
SlurmdSpoolDir=$site/spool
SlurmctldPidFile=$site/slurmctld.pid
SlurmdPidFile=$site/slurmd.pid
SlurmctldLogFile=$site/slurmctld.log
SlurmdLogFile=$site/slurmd.log
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=64
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
MessageTimeout=60
BatchStartTimeout=60
GresTypes=seat
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=login NodeAddr=10.9.0.1 CPUs=16 SocketsPerBoard=1 CoresPerSocket=16 ThreadsPerCore=1 RealMemory=2000 Gres=seat:1
PartitionName=main Nodes=ALL Default=YES PriorityTier=2 PreemptMode=OFF
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=600
END
    export SLURM_CONF=$site/slurm.conf
    slurmctld -c && slurmd -N login && wait_until eval '[ "$(sinfo -hp main -o %t)" = idle ]' &&
        srun grep 'freezer:/slurm.*/job_' /proc/self/cgroup || { tail $site/*.log; exit 1; }
}

wait_until() {
    local deadline=$((SECONDS + HANG_S))
    until "$@"; do
        ((SECONDS < deadline)) || return 1
        sleep 3
    done
}

state_of() { scontrol -o show job "$1" | grep -oE 'JobState=\w+' | cut -d= -f2; }
has_ended() { [[ ! $(state_of "$1") =~ RUNNING|COMPLETING|SIGNALING ]]; }
is_training() { [ -e running-0 -a -e running-1 ] || has_ended "$1"; }

cat >/tmp/my.py <<'END'
import sys, time, hpcdl
with hpcdl.preemption() as stop:
    open(f"running-{hpcdl.rank()}", "w").close()
    while not stop():
        time.sleep(2)
open(f"saved-{hpcdl.rank()}", "w").close()
sys.exit(75)
END

# play LAUNCHER EVENT STATE: the ranks must save, and the job must then be in that state.
play() (
    mkdir /tmp/$1-$2 && cd /tmp/$1-$2 || exit
    export PYTHON=$CHECKOUT/.venv/bin/python
    local options=(--nodes=1 --time=60) words=()
    [ $1 != openmpi ] || PYTHON=$CHECKOUT/.venv-openmpi/bin/python
    [ $1 != srun ] || options+=(--distribution=cyclic)  # for which hpcdl start chooses srun
    [ $2 != preemption ] || options+=(--partition=low --gres=seat)
    [ $2 != limit ] || { options+=(--time=10); words=(--stop-before=9min); }
    job=$(sbatch --parsable --output=log "${options[@]}" "$CHECKOUT/jobs/run.sbatch" "${words[@]}" /tmp/my.py)
    wait_until [ -e log ] && wait_until is_training $job
    [ $2 != preemption ] || sbatch --quiet --gres=seat --output=/dev/null --wrap=true
    [ $2 != scancel ] || scancel $job
    wait_until has_ended $job
    state=$(state_of $job)
    scancel --quiet $job
    echo "== $1, $2: $state, $(echo saved-*)"
    cat log
    [ $state = $3 -a -e saved-0 -a -e saved-1 ] && grep -q "ranks on login, .*${1/*mpi*/mpiexec}" log
)

# The adapters are not the subject here.
export UCX_TLS=self,posix FI_PROVIDER=tcp FI_TCP_IFACE=eth1 OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,sm OMPI_MCA_osc=^ucx
export HPCDL_STALL_SECONDS=0 OMPI_MCA_mpi_yield_when_idle=1
start_slurm
[ $# -gt 0 ] || set -- srun mpich openmpi
status=0
for launcher; do
    for case in "limit PENDING" "preemption PENDING" "scancel CANCELLED"; do
        play $launcher $case || { echo "FAILED: $launcher $case"; status=1; }
    done
done
exit $status
