"""The way to a first real GPU, with stand-ins for nvidia-smi, CuPy, torch and pip."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.arrays.device import GPU_COUNT, GPU_LISTS
from hpcdl.testing import run_ranks

SMI = """#!/bin/sh
case "$*" in
    -L) echo "GPU 0: NVIDIA A100" ;;
    *compute_cap*) printf '%s\\n' $CAPABILITIES ;;
    *) echo "| NVIDIA-SMI 1.2.3    Driver Version: 1.2.3    CUDA Version: $DRIVER     |" ;;
esac
"""
PYTHON = """#!/bin/sh
case "$*" in
    *"import torch"*) echo $TORCH ;;
    -m*) echo "$*" ;;
    *) exit 1 ;;
esac
"""
OLDER_TORCH = "torch===2.10.0"
CUPY = "raise RuntimeError('cudaErrorInsufficientDriver')"


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)


@pytest.mark.parametrize(
    ("driver", "capabilities", "torch", "installed", "venv"),
    [
        ("13.0", "8.0 10.0", "13", ".[cuda13]", ".venv"),
        ("14.1", "12.0", "", ".[cuda13] nvidia-nccl-cu13", ".venv"),
        ("13.0", "8.0", "12", ".[cuda12]", ".venv"),
        ("12.4", "8.0", "", ".[cuda12] nvidia-nccl-cu12", ".venv"),
        ("12.4", "8.0", "13", f".[cuda12,mpich,train] nvidia-nccl-cu12 {OLDER_TORCH}", ".venv-mpich-cuda12"),
        ("13.0", "10.0 7.0", "13", f".[cuda12,mpich,train] nvidia-nccl-cu12 {OLDER_TORCH}", ".venv-mpich-cuda12"),
        ("13.0", "8.0", "11", ".[cuda13,mpich,train] nvidia-nccl-cu13", ".venv-mpich-cuda13"),
        ("13.0", "[N/A]", "", ".[cuda12] nvidia-nccl-cu12", ".venv"),
        ("11.8", "8.0", "13", "", ""),
        ("12.4", "3.7", "", "", ""),
    ],
)
@pytest.mark.thorough
def test_cuda_is_chosen_by_the_driver_and_the_oldest_card(tmp_path, driver, capabilities, torch, installed, venv):
    write(tmp_path, {"nvidia-smi": SMI, ".venv/bin/python": PYTHON})
    shutil.copy(ROOT / "constraints.txt", tmp_path)
    variables = {"DRIVER": driver, "CAPABILITIES": capabilities, "TORCH": torch, "PYTHON": ".venv/bin/python"}
    variables["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    script = ROOT / "tests/gpu/install.sh"
    done = subprocess.run(["sh", script], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=HANG_S)
    assert (done.stdout.strip(), done.stderr.partition("--editable ")[2].strip()) == (venv, installed)
    assert bool(done.returncode) == (not venv) and f"supports up to CUDA {driver[:2]}" in done.stderr
    if venv:
        pins = (tmp_path / re.search(r"--constraint (\S+)", done.stderr)[1]).read_text()
        assert ("\ntorch==" in pins) == (OLDER_TORCH not in installed)
        assert f"\ncupy-{re.search('cuda1[23]', installed)[0]}x==" in pins


@pytest.mark.thorough
def test_an_environment_for_cuda_12_that_has_only_cupy_gets_a_torch(tmp_path):
    without_torch = '#!/bin/sh\ncase "$*" in *distributions*) echo 12 ;; *torch*) exit 1 ;; esac\n'
    write(tmp_path, {"nvidia-smi": SMI, ".venv/bin/python": PYTHON, ".venv-mpich-cuda12/bin/python": without_torch})
    shutil.copy(ROOT / "constraints.txt", tmp_path)
    variables = {"DRIVER": "12.8", "CAPABILITIES": "8.0", "TORCH": "13", "PYTHON": ".venv/bin/python"}
    variables["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    script = ROOT / "tests/gpu/install.sh"
    done = subprocess.run(["sh", script], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0 and done.stderr.endswith(f" {OLDER_TORCH}\n"), done.stderr


def test_python_3_15_gets_no_nccl_and_is_told_the_remedy(tmp_path):
    newer = f'#!/bin/sh\nexec "{sys.executable}" -c "import sys; sys.version_info = 3, 15; $2"\n'
    write(tmp_path, {"nvidia-smi": SMI, "bin/python": newer})
    python = str(tmp_path / "bin/python")
    on_gpus = started(tmp_path, ["tests/gpu/install.sh"], PYTHON=python)
    emulated = started(tmp_path, ["tests/gpu/fakenccl/run.sh", "sh", "-c", "echo nccl:$FAKENCCL_BUILT"], PYTHON=python)
    assert (on_gpus.stdout, on_gpus.returncode) == ("", 1)
    assert (emulated.stdout, emulated.returncode) == ("nccl:\n", 0)
    assert "python3.14 -m venv" in on_gpus.stderr and "python3.14 -m venv" in emulated.stderr


AMD_SMI = '#!/bin/sh\nfor n in 0 1 2; do echo "GPU[$n] : Device Name: MI250X"; echo "GPU[$n] : Device ID: 1"; done\n'


def started(folder, command, **variables):
    variables |= {"PATH": f"{folder}:{os.environ['PATH']}"}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=HANG_S)


@pytest.mark.parametrize(
    ("files", "variables", "output"),
    [
        ({"rocm-smi": AMD_SMI}, {}, "AMD GPUs: 3\nemulator:\n"),
        ({"rocm-smi": AMD_SMI}, {"ROCR_VISIBLE_DEVICES": "0,2"}, "AMD GPUs: 2\nemulator:\n"),
        ({"nvidia-smi": SMI}, {"ROCR_VISIBLE_DEVICES": "0"}, "GPU 0: NVIDIA A100\nemulator:\n"),
        ({"rocm-smi": AMD_SMI}, {"HIP_VISIBLE_DEVICES": "-1"}, ""),
        ({"nvidia-smi": SMI}, {"CUDA_VISIBLE_DEVICES": ""}, ""),
    ],
)
@pytest.mark.thorough
def test_a_machine_with_a_gpu_gets_no_emulator(tmp_path, files, variables, output):
    write(tmp_path, {"nvidia-smi": "#!/bin/sh\n"} | files)
    done = started(tmp_path, ["tests/gpu/run.sh", "sh", "-c", "echo emulator:$FAKECUDA_BUILT"], **variables)
    assert (done.stdout, bool(done.returncode), "none is visible" in done.stderr) == (output, not output, not output)


@pytest.mark.parametrize(
    ("files", "variables", "outcome"),
    [
        ({}, {}, "jobs/gpu.sbatch"),
        ({"nvidia-smi": SMI}, {"SLURMD_NODENAME": "gpu01"}, "GPU 0: NVIDIA A100"),
        ({}, {"SLURMD_NODENAME": "cpu01"}, "the emulators need"),
        ({}, {"FAKECUDA_ORDER": "late"}, "the emulators need"),
    ],
    ids=["login node", "node with GPUs", "node without", "on request"],
)
@pytest.mark.thorough
def test_the_shell_of_an_allocation_is_refused_unless_it_is_on_a_node(tmp_path, files, variables, outcome):
    write(tmp_path, {"nvidia-smi": "#!/bin/sh\n"} | files)
    # Without a compiler, the script stops short of building the emulators.
    done = started(tmp_path, ["tests/gpu/run.sh", "echo", "ran"], SLURM_JOB_ID="7", CXX="none", **variables)
    assert outcome in done.stdout + done.stderr
    assert ("ran" in done.stdout, done.returncode) == ((True, 0) if variables else (False, 1))


@pytest.mark.parametrize("has_gpu", [True, False])
@pytest.mark.thorough
def test_a_rank_on_another_host_refuses_the_emulators_if_it_has_a_gpu(tmp_path, has_gpu):
    write(tmp_path, {"nvidia-smi": SMI if has_gpu else "#!/bin/sh\n"})
    variables = {
        "FAKECUDA_CHOSEN_ON": "login",
        "FAKECUDA_ORDER": "late",
        "PYTHONPATH": str(ROOT / "tests/gpu/fakecuda"),
    }
    done = started(tmp_path, [sys.executable, "-c", "print('ran')"], **variables)
    assert ("ran" in done.stdout, done.returncode, "jobs/gpu.sbatch" in done.stderr) == (not has_gpu, has_gpu, has_gpu)


@pytest.mark.skipif(os.uname()[::4] != ("Linux", "x86_64"), reason="the emulators need x86-64 Linux")
@pytest.mark.parametrize("order", ["", "late"])
@pytest.mark.thorough
def test_the_ranks_learn_which_host_chose_the_emulators_unless_the_user_did(tmp_path, order):
    stand_ins = {"gpu/vendor.sh": "#!/bin/sh\n", "gpu/fakecuda/run.sh": "#!/bin/sh\necho host:$FAKECUDA_CHOSEN_ON\n"}
    write(tmp_path, stand_ins | {"gpu/run.sh": (ROOT / "tests/gpu/run.sh").read_text()})
    done = started(tmp_path, [tmp_path / "gpu/run.sh"], FAKECUDA_ORDER=order, CXX="sh")
    assert done.stdout.endswith(f"host:{'' if order else os.uname().nodename}\n"), done.stderr


def test_the_emulators_do_not_pose_as_gpus_without_torchs(tmp_path):
    done = started(tmp_path, ["tests/gpu/posing/run.sh", "2", "echo", "ran"], POSING_GPUS="2")
    assert (done.stdout, done.returncode) == ("", 1) and "needs torch" in done.stderr


@pytest.mark.skipif(shutil.which("nvidia-smi") is not None, reason="this machine has nvidia-smi")
def test_a_container_with_a_gpu_needs_no_nvidia_smi(tmp_path):
    write(tmp_path, {"ls": "#!/bin/sh\necho /dev/nvidia0\n"})
    done = started(tmp_path, ["tests/gpu/run.sh", "sh", "-c", "echo emulator:$FAKECUDA_BUILT"])
    assert (done.stdout, done.returncode) == ("NVIDIA GPUs: 1\nemulator:\n", 0), done.stderr


@pytest.mark.parametrize("target", ["run-gpu", "check-gpu", "test-gpu"])
@pytest.mark.thorough
def test_each_target_for_gpus_installs_first_and_on_amd_asks_for_the_sites_cupy(tmp_path, target):
    write(tmp_path, {"nvidia-smi": "#!/bin/sh\n", "rocm-smi": AMD_SMI, "bin/python": "#!/bin/sh\nexit 1\n"})
    done = started(tmp_path, ["make", target, f"VENV={tmp_path}", "READY="])
    assert done.returncode and "PYTHON=python3" in done.stderr and "emulating" not in done.stdout


@pytest.mark.thorough
def test_the_gpu_tests_fail_without_their_libraries(tmp_path):
    write(tmp_path, {"nvidia-smi": SMI, "cupy.py": "raise ImportError", "torch.py": "raise ImportError"})
    done = started(tmp_path, ["make", "test-gpu", f"PYTHON={sys.executable}"], PYTHONPATH=str(tmp_path))
    assert done.returncode and "CuPy cannot be imported" in done.stderr and "torch is not installed" in done.stderr


@pytest.mark.thorough
def test_the_gpu_tests_fail_on_the_emulators_too_if_torch_has_no_device(tmp_path):
    without_device = "__version__ = '2.16'\nclass cuda:\n    is_available = lambda: False"
    write(tmp_path, {"cupy.py": "raise ImportError", "torch.py": without_device})
    path = os.pathsep.join([str(tmp_path), str(ROOT / "src")])
    done = started(tmp_path, [sys.executable, "tests/gpu/require.py"], PYTHONPATH=path, FAKECUDA_BUILT="build")
    assert done.returncode and "torch 2.16 finds no CUDA device" in done.stderr


@pytest.mark.thorough
@pytest.mark.real_start
@pytest.mark.parametrize("case", ["listed", "allocated", "example"])
def test_a_gpu_that_no_library_can_use_is_a_failure_with_its_error_and_remedy(tmp_path, case):
    write(
        tmp_path,
        {"cupy.py": CUPY, "torch.py": "raise ImportError", "nvidia-smi": SMI if case == "listed" else "#!/bin/sh\n"},
    )
    variables = dict.fromkeys((*GPU_LISTS, GPU_COUNT), "") | {"SLURM_JOB_GPUS": "0" * (case == "allocated")}
    variables["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    variables["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *filter(None, sys.path)])
    program = [str(ROOT / "examples/gpu.py")] if case == "example" else ["-m", "hpcdl.cli.gpu_example"]
    done = run_ranks(2, *program, env=variables, timeout_s=HANG_S)
    assert done.returncode and "right" not in done.stdout
    assert "cudaErrorInsufficientDriver" in done.stderr and "pip install '.[cuda12]'" in done.stderr, done.stderr
