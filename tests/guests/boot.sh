#!/bin/bash
# boot.sh COMMAND...: run a command, from this folder, in an emulated Linux with three Soft-RoCE adapters, and SLURM.
# The guest has no network to the outside and sees this checkout read-only. This machine's kernel and cgroups stay as they are.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
checkout=${here%/tests/guests}
work=$checkout/build/guests/linux
root=$work/root

if [ ! "$work/initrd" -nt "$0" ]; then
    echo "Setting up the guest in $work: a minute, once"
    rm -rf "$work"
    "$here/unpack.sh" "$root" amd64 linux-image-amd64 busybox-static qemu-system-x86 ibverbs-providers librdmacm1 \
        iproute2 bash coreutils util-linux python3 libstdc++6 libatomic1 libnuma1 slurmd slurmctld slurm-client munge grep
    mkdir -p "$root"/{proc,sys,dev,tmp,run,busybox} "$work"/first/{bin,root}
    "$root/bin/busybox" depmod -b "$root" "$(ls "$root/lib/modules")"
    "$root/bin/busybox" --list | xargs -I{} ln -s /bin/busybox "$root/busybox/{}"
    ln -sf bash "$root/bin/sh"
    for name in slurmctld slurmd slurmstepd; do ln -s $name-wlm "$root/usr/sbin/$name"; done  # as their installation would
    printf '%s\n' root:x:0:0::/tmp:/bin/sh nobody:x:65534:65534::/:/bin/false >"$root/etc/passwd"
    echo root:x:0: >"$root/etc/group"
    echo 127.0.0.1 localhost login >"$root/etc/hosts"
    cd "$work/first"
    cp "$root/bin/busybox" bin
    {
        echo '#!/bin/busybox sh'
        for name in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci netfs fscache 9pnet 9pnet_virtio 9p; do
            cp "$(find "$root/lib/modules" -name "$name.ko")" .
            echo "/bin/busybox insmod /$name.ko"
        done
        echo '/bin/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 root /root'
        echo 'exec /bin/busybox switch_root /root /bin/bash /start'
    } >init
    chmod +x init
    find . | bin/busybox cpio -o -H newc >"$work/initrd"
fi

cc -Wall -Wextra -Werror -shared -fPIC -o "$root/no_flush.so" "$here/no_flush.c"

# The guest would compile each module at every start, and slowly.
rm -rf "$root/src"
cp -RLp "$checkout/src" "$root/src"
"$checkout/.venv/bin/python" -m compileall -q "$root/src"
folders=("$checkout")
for python in "$checkout"/.venv{,-openmpi}/bin/python; do
    prefix=$(env -u PYTHONDONTWRITEBYTECODE "$python" -c 'import sys, torch._dynamo, torch.distributed.fsdp; print(sys.base_prefix)')
    [[ $prefix = /usr || $prefix = "${folders[-1]}" ]] || folders+=("$prefix")  # the guest has Debian's Python itself
done

shares=()
share() { shares+=(-virtfs "local,path=$1,mount_tag=$2,security_model=none,readonly=on,multidevs=remap"); }
share "$root" root
{
    echo "export PATH=${here@Q}:/usr/bin:/bin:/usr/sbin:/sbin:/busybox HOME=/tmp CHECKOUT=${checkout@Q} PYTHONPATH=/src OMP_NUM_THREADS=1"
    echo 'for each in proc:proc sysfs:sys devtmpfs:dev tmpfs:tmp tmpfs:run; do mount -t ${each%:*} none /${each#*:}; done'
    for n in "${!folders[@]}"; do
        mkdir -p "$root${folders[n]}"
        share "${folders[n]}" "share$n"
        echo "mkdir -p ${folders[n]@Q}; mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 share$n ${folders[n]@Q}"
    done
    echo "cd ${here@Q}; . ./adapters.sh; ${*@Q}; echo guest status \$?; reboot -f"
} >"$root/start"

lib=$root/usr/lib/x86_64-linux-gnu
QEMU_MODULE_DIR=$lib/qemu "$root"/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 --library-path "$lib:$root/lib/x86_64-linux-gnu" \
    "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" -accel tcg -cpu Westmere -smp 2 -m 4G \
    -nic none -nodefaults -display none -serial stdio -no-reboot -kernel "$root"/boot/vmlinuz-* -initrd "$work/initrd" \
    -append 'console=ttyS0 quiet panic=-1 mitigations=off' "${shares[@]}" </dev/null | stdbuf -oL tr -d '\r' | tee "$work/log"
grep -qx 'guest status 0' "$work/log"
