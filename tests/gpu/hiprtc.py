"""Compile CuPy's kernels with AMD's hipRTC from $ROCM_HOME, for compile_kernels.py."""

import ctypes
import os
import re
import subprocess
import tempfile
from pathlib import Path

import cupy

FUSED = r"\bv_(pk_)?fma\w*_f(16|32|64)"
"""The instructions that round a product and a sum once. v_mad and v_mac round twice."""
STAND_IN_HEADERS = {
    "hip/hip_version.h": "#define HIP_VERSION 60300000\n",
    "hip/hip_fp16.h": "",
    "thrust/detail/config/namespace.h": (
        "#define THRUST_NAMESPACE_BEGIN namespace thrust {\n"
        "#define THRUST_NAMESPACE_END }\n"
        "#define THRUST_NS_QUALIFIER ::thrust\n"
    ),
}
"""For the headers of ROCm that CuPy includes, and conda-forge's package lacks. hipRTC has HIP's own built in."""


def has_bfloat16():
    """Return whether ROCm's header for that type is installed. It is not built in, and has no stand-in."""
    return Path(os.environ["ROCM_HOME"], "include/hip/hip_bf16.h").exists()


def assembly_of_kernels(source, options, arch):
    """Return each kernel's assembly by its name. Raise RuntimeError with the compiler's log if it fails."""
    rocm = Path(os.environ["ROCM_HOME"]).resolve()
    library = ctypes.CDLL(str(rocm / "lib/libhiprtc.so"))
    headers = Path(cupy.__file__).parent / "_core/include"
    # What CuPy's build for ROCm adds to a kernel's options.
    options = (*options, "--std=c++17", f"-I{headers}", f"-I{rocm}/include", "-fcuda-flush-denormals-to-zero")
    # For stddef.h, which CuPy finds through hipcc.
    options += ("-I" + subprocess.check_output(["cc", "-print-file-name=include"], text=True).strip(),)
    words = [option.encode() for option in (*options, "-I.", f"--offload-arch={arch}", "-save-temps")]
    program = ctypes.c_void_p()
    library.hiprtcCreateProgram(ctypes.byref(program), source.encode(), b"kernels.cu", 0, None, None)
    start_folder = Path.cwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)  # where the compiler saves the assembly
        for name, text in STAND_IN_HEADERS.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)
        status = library.hiprtcCompileProgram(program, len(words), (ctypes.c_char_p * len(words))(*words))
        os.chdir(start_folder)
        if status:
            raise RuntimeError(_log_of(library, program))
        assembly = "".join(file.read_text() for file in Path(folder).glob("*.s"))
    return dict(re.findall(r"^(hpcdl_\w+):(.*?)^\.Lfunc_end", assembly, re.DOTALL | re.MULTILINE))


def _log_of(library, program):
    length = ctypes.c_size_t()
    library.hiprtcGetProgramLogSize(program, ctypes.byref(length))
    log = ctypes.create_string_buffer(length.value + 1)
    library.hiprtcGetProgramLog(program, log)
    return log.value.decode()
