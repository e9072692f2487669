# Install the Debian packages that the tests need and the machine lacks. .ci/run and the weekly workflow source this.

debian=()
command -v make >/dev/null || debian+=(make)
command -v git >/dev/null || debian+=(git)  # exports earlier releases
# Debian builds Python with profile-guided optimisation, which makes the tests about a tenth faster than other builds.
version='import sys; print(sys.version_info[:2])'
if [ "$(/usr/bin/python3 -c "$version" 2>/dev/null)" = "$(python3 -c "$version")" ]; then
    PATH=/usr/bin:$PATH
fi
# The C extension needs a compiler, and the headers of libc and of Python.
cc -E - <<< '#include <stdlib.h>' &>/dev/null || debian+=(gcc libc6-dev)
[ -e "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" ] || debian+=(python3-dev)
command -v g++ >/dev/null || debian+=(g++)  # compiles kernels for the emulated GPU
command -v chromedriver >/dev/null || debian+=(chromium chromium-driver)  # the page of hpcdl draw, in make test-all
command -v aarch64-linux-gnu-gcc >/dev/null || [ "$(uname -m)" != x86_64 ] || debian+=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
command -v qemu-aarch64 >/dev/null || debian+=(qemu-user)  # runs the kernel's arithmetic for Arm
[ -e /usr/include/relacy ] || debian+=(relacy-dev)  # checks its flags under a weak memory model
command -v smpirun >/dev/null || debian+=(libsimgrid-dev)  # hpcdl simulate --simgrid
command -v bible >/dev/null || debian+=(bible-kjv bible-kjv-text)  # the default text
command -v ip >/dev/null || debian+=(iproute2)  # hosts in network namespaces
if [ "$(id -u)" = 0 ]; then  # the jobs' SLURM is brought up by root alone
    PATH=$PATH:/usr/sbin command -v slurmctld >/dev/null || debian+=(slurm-wlm)
    PATH=$PATH:/usr/sbin command -v munged >/dev/null || debian+=(munge)
    compgen -G '/usr/lib/*/pmix2/lib' >/dev/null || debian+=(libpmix2)  # srun --mpi=pmix
    # A cluster's own MPI and its module command, for docs/cluster/your-cluster.md
    command -v mpiexec.openmpi >/dev/null || debian+=(openmpi-bin)
    [ -e /usr/share/modules/init/bash ] || debian+=(environment-modules)
fi
python3 -c 'import ensurepip' 2>/dev/null || debian+=(python3 python3-venv)
if [ "${#debian[@]}" -gt 0 ]; then
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${debian[@]}"
fi
