#!/bin/bash
# `make test-arm`: Arm ranks under qemu must give the bits of x86-64, alone and in one job with it.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
checkout=${here%/tests/guests}
work=$checkout/build/guests/arm python=$checkout/.venv/bin/python
unset PYTHONDONTWRITEBYTECODE

if [ ! "$work/python" -nt "$checkout/constraints.txt" ]; then
    echo "Setting up an Arm Python in $work: a minute or two, once"
    rm -rf "$work"
    "$here/unpack.sh" "$work/root" arm64 python3.11 libpython3.11-dev libstdc++6 libatomic1
    "$here/unpack.sh" "$work/tools" amd64 qemu-user-static gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    # This torch for Arm needs none of CUDA's libraries.
    "$python" -m pip download --quiet --no-deps --dest "$work/wheels" --python-version 3.11 --only-binary :all: \
        --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 torch==2.9.1 \
        $("$python" -m pip freeze | grep -iE '^(numpy|mpi4py|mpich|typing.extensions)==')
    for wheel in "$work"/wheels/*.whl; do "$python" -m zipfile -e "$wheel" "$work/site"; done
    cat >"$work/python" <<END
#!/bin/sh
export PYTHONPATH="$work/src:$work/site" PYTHONHOME="$work/root/usr"
export MPI4PY_LIBMPI="$(echo "$work"/site/mpich-*.data/data/lib/libmpi.so.12)"
exec "$work/tools/usr/bin/qemu-aarch64-static" -cpu neoverse-n1 -L "$work/root" -0 "\$0" "$work/root/usr/bin/python3.11" "\$@"
END
    chmod +x "$work/python"
fi

cd "$work"
rm -rf src bits.json
cp -RLp "$checkout/src" src
flags=$(sed -n 's/.*extra_compile_args=//p' "$checkout/setup.py" | grep -oE -- '-[^"]+')
LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu tools/usr/bin/aarch64-linux-gnu-gcc-12 --sysroot tools -shared -fPIC $flags \
    -fvisibility=hidden -Wall -Wextra -Werror -Iroot/usr/include/python3.11 -idirafter root/usr/include \
    src/hpcdl/kernel/*.c -o src/hpcdl/kernel/_native.cpython-311-aarch64-linux-gnu.so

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
