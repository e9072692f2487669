#!/bin/bash
# `make test-arm`: Arm ranks under qemu must give the bits of x86-64, alone and in one job with it.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
checkout=${here%/tests/guests}
work=$checkout/build/guests/arm python=$checkout/.venv/bin/python
version=3.14
unset PYTHONDONTWRITEBYTECODE

if [ ! "$work/python" -nt "$checkout/constraints.txt" ]; then
    command -v micromamba >/dev/null || { echo "micromamba is needed, to install conda-forge's Python for Arm" >&2; exit 1; }
    echo "Setting up an Arm Python in $work: a minute or two, once"
    rm -rf "$work"
    "$here/unpack.sh" "$work/root" arm64 libc6 libstdc++6 libatomic1
    # Debian 12 has only Python 3.11.
    micromamba create --quiet --yes --prefix "$work/conda" --platform linux-aarch64 --override-channels --channel conda-forge \
        --no-pyc python=$version
    "$here/unpack.sh" "$work/tools" amd64 qemu-user-static gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    # This torch for Arm needs none of CUDA's libraries.
    "$python" -m pip download --quiet --no-deps --dest "$work/wheels" --python-version $version --only-binary :all: \
        --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 torch==2.9.1 \
        $("$python" -m pip freeze | grep -iE '^(numpy|mpi4py|mpich|typing.extensions)==')
    for wheel in "$work"/wheels/*.whl; do "$python" -m zipfile -e "$wheel" "$work/site"; done
    cat >"$work/python" <<END
#!/bin/sh
export PYTHONPATH="$work/src:$work/site" PYTHONHOME="$work/conda"
export MPI4PY_LIBMPI="$(echo "$work"/site/mpich-*.data/data/lib/libmpi.so.12)"
exec "$work/tools/usr/bin/qemu-aarch64-static" -cpu neoverse-n1 -L "$work/root" -0 "\$0" "$work/conda/bin/python$version" "\$@"
END
    chmod +x "$work/python"
fi

cd "$work"
rm -rf src bits.json
cp -RLp "$checkout/src" src
flags=$(sed -n 's/.*extra_compile_args=//p' "$checkout/setup.py" | grep -oE -- '-[^"]+')
LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu tools/usr/bin/aarch64-linux-gnu-gcc-12 --sysroot tools -shared -fPIC $flags \
    -fvisibility=hidden -Wall -Wextra -Werror -Iconda/include/python$version \
    src/hpcdl/kernel/*.c -o src/hpcdl/kernel/_native.cpython-${version/./}-aarch64-linux-gnu.so

export OMP_NUM_THREADS=1 HPCDL_TUNING=0 HPCDL_STALL_SECONDS=0 MPIR_CVAR_CH4_CMA_ENABLE=0  # qemu has no process_vm_readv
export MPIEXEC_TIMEOUT=$(cd "$checkout/tests/support" && "$python" -c 'import limits; print(limits.HANG_S)')
mpiexec=$checkout/.venv/bin/mpiexec bits=(-m mpi4py "$here/bits.py")
for nodes in 3 1+1+1; do
    echo "== nodes of $nodes ranks"
    export HPCDL_NODES=$nodes HPCDL_CODING=1
    "$mpiexec" -n 3 "$python" "${bits[@]}" write
    "$mpiexec" -n 3 "$work/python" "${bits[@]}" compare
    "$mpiexec" -n 2 "$python" "${bits[@]}" compare : -n 1 "$work/python" "${bits[@]}" compare
done
