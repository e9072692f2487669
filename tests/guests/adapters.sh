# The guest's first steps: its adapters, and a probe that counts memory registrations. Only the guest's /start sources this.
[ $$ = 1 ] || { echo "adapters.sh is for the guest of boot.sh" >&2; exit 1; }
mkdir /dev/shm /dev/pts
mount -t tmpfs none /dev/shm
mount -t devpts none /dev/pts
mount -t tracefs none /sys/kernel/tracing
ln -s /proc/self/fd /dev/fd
hostname login
ulimit -l unlimited
ip link set lo up
for name in crc32_generic veth bridge ib_uverbs rdma_ucm rdma_rxe; do /busybox/modprobe $name; done

# This kernel's rxe works in the first network namespace only. So all adapters are there, and accept each other's packets.
for each in /proc/sys/net/ipv4/conf/{all,default}; do
    echo 1 >$each/accept_local
    echo 0 >$each/rp_filter
    echo 1 >$each/arp_ignore
done
echo 100000 >/proc/sys/net/core/netdev_max_backlog  # RoCE needs a network that drops nothing
ip link add switch mtu 4200 up type bridge
for n in 1 2 3; do
    ip link add eth$n mtu 4200 type veth peer name port$n mtu 4200
    ip link set port$n master switch up
    ip addr add 10.9.0.$n/24 dev eth$n
    ip link set eth$n up
    rdma link add rxe$n type rxe netdev eth$n
done

echo 'p:registered ib_umem_get size=$arg3:u64' >/sys/kernel/tracing/kprobe_events
echo 1 >/sys/kernel/tracing/events/kprobes/registered/enable
