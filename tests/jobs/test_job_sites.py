"""`hpcdl job` under stand-ins that answer as Perlmutter, Frontier, LUMI and JUWELS are documented to."""

import re
import shutil
import subprocess
import sys
from typing import NamedTuple

import pytest
from job_scripts import install
from pages import ROOT

from hpcdl.cli.main import main
from hpcdl.testing.launch import environment

pytestmark = [pytest.mark.skipif(not shutil.which("bash"), reason="there is no bash"), pytest.mark.real_start]
REFUSE = "{ echo 'sbatch: error: %s' >&2; exit 1; }"


class Site(NamedTuple):
    sinfo: str
    node: str
    policy: str
    job: str


SITES = {
    "Perlmutter": Site(
        "gpu_ss11* 1600 128 2-00:00:00 gpu:a100:4 gpu,a100 nid[001000-002599]\n"
        "regular 3000 256 2-00:00:00 (null) cpu nid[4000-6999]",
        "CoresPerSocket=64 CPUEfctv=128 CPUTot=128 Sockets=1 ThreadsPerCore=2",
        "[[ $* = *--constraint=* && $* != *--partition* ]] || "
        + REFUSE % "Job request does not match any supported policy",
        "constraint=gpu qos=regular ntasks-per-node=4 cpus-per-task=16 gpus-per-node=4",
    ),
    "Frontier": Site(
        "batch* 9400 128 12:00:00 gpu:8 (null) frontier[00001-09400]",
        "CoresPerSocket=8 CPUEfctv=128 CPUTot=128 Sockets=8 ThreadsPerCore=2",
        "[[ $* = *--cpus-per-task=[1-7]\\ * ]] || " + REFUSE % "Requested node configuration is not available",
        "account=NAME ntasks-per-node=8 cpus-per-task=7 gpus-per-node=8",
    ),
    "LUMI": Site(
        "small* 300 256 3-00:00:00 (null) (null) nid[002000-002299]\n"
        "standard-g 2000 128 2-00:00:00 gpu:mi250:8 (null) nid[005000-006999]",
        "CoresPerSocket=8 CPUEfctv=112 CPUTot=128 Sockets=8 ThreadsPerCore=2 CoreSpecCount=8",
        "true",
        "partition=standard-g ntasks-per-node=8 cpus-per-task=7 gpus-per-node=8",
    ),
    "JUWELS": Site(
        "booster* 936 96 1-00:00:00 gpu:4 gpu jwb[0001-0936]",
        "CoresPerSocket=24 CPUEfctv=96 CPUTot=96 Sockets=2 ThreadsPerCore=2",
        "true",
        "ntasks-per-node=4 cpus-per-task=12 gpus-per-node=4",
    ),
}  # fmt: skip


def written(site, words, folder, monkeypatch, capsys, device=("--device", "gpu")):
    """The status of hpcdl job at that site, the options of its job, and what it says."""
    install(
        folder,
        sinfo=f"echo '{site.sinfo}'",
        scontrol=f"[[ $3 =~ ^[a-z]+[0-9]+$ ]] && echo '{site.node}'",
        sbatch=site.policy,
    )
    monkeypatch.setenv("PATH", str(folder))
    status, said = main(["job", *device, *words.split()]), capsys.readouterr()
    return status, {*re.findall(r"^#SBATCH --(\S+)", said.out, re.M)}, said.err


@pytest.mark.parametrize("name", SITES)
def test_the_manuals_command_asks_for_what_the_site_gives(name, tmp_path, monkeypatch, capsys):
    site = SITES[name]
    page = (ROOT / "docs/cluster/your-cluster.md").read_text()
    words = re.search(rf"(?m)^\|[^|]*{name}.*?`hpcdl job ([^`]*)`", page)[1]
    status, options, said = written(site, words, tmp_path, monkeypatch, capsys, device=())
    assert status == 0 and "warning" not in said
    assert {*site.job.split(), "threads-per-core=1"} <= options
    assert any(each.startswith("partition") for each in options) == ("partition" in site.job)


def test_a_job_that_sbatch_would_refuse_comes_with_the_reason(tmp_path, monkeypatch, capsys):
    *_, said = written(SITES["Perlmutter"], "", tmp_path, monkeypatch, capsys)
    assert "any supported policy); your site may need --account, --qos or --constraint" in said


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--nodes 2x8", "at most 4 ranks a node, a GPU each, got 8"),
        ("--device cpu --nodes 1x97", "at most 96 ranks"),
        ("--constraint knl", "no partition fits"),
    ],
)
def test_more_than_a_node_has_is_refused(words, reason, tmp_path, monkeypatch, capsys):
    status, options, said = written(SITES["JUWELS"], words, tmp_path, monkeypatch, capsys)
    assert (status, options) == (2, set()) and reason in said


def test_the_memory_is_asked_for_in_sbatchs_units(tmp_path, monkeypatch, capsys):
    site = SITES["JUWELS"]._replace(policy='[[ $* != *--mem=2048G* ]] || { echo "too much" >&2; exit 1; }')
    for given, expected in {"64G": "64G", "1.5gb": "1536M", "4096": "4G", "500MiB": "500M", "0": "0"}.items():
        status, options, said = written(site, f"--mem {given}", tmp_path, monkeypatch, capsys)
        assert status == 0 and f"mem={expected}" in options and "warning" not in said
    assert not any(each.startswith("mem") for each in written(site, "", tmp_path, monkeypatch, capsys)[1])
    assert re.search("too much.* less --mem", written(site, "--mem 2T", tmp_path, monkeypatch, capsys)[2])
    for wrong in ("lots", "-1G", "64X", ""):
        assert main(["job", f"--mem={wrong}"]) == 2
        assert "--mem: expected a size such as" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "cpus", "counts_cores"),
    [
        ("--nodes 2x1", 48, True),
        ("--nodes 2x4", 12, True),
        ("--nodes 1x96", 1, False),
        ("--cpus-per-task 48", 48, False),
    ],
)
def test_ranks_on_cpus_divide_whole_cores_unless_they_need_the_threads(
    words, cpus, counts_cores, tmp_path, monkeypatch, capsys
):
    options = written(SITES["JUWELS"], words, tmp_path, monkeypatch, capsys, device=())[1]
    assert f"cpus-per-task={cpus}" in options and ("threads-per-core=1" in options) == counts_cores


def test_where_a_job_may_not_have_half_a_node_its_ranks_get_one_core(tmp_path, monkeypatch, capsys):
    site = SITES["JUWELS"]._replace(
        policy="[[ $* = *--cpus-per-task=[1-4]\\ * ]] || " + REFUSE % "QOSMaxCpuPerJobLimit"
    )
    _, options, said = written(site, "", tmp_path, monkeypatch, capsys, device=())
    assert "cpus-per-task=1" in options and "warning" not in said


def test_cores_that_the_user_has_named_are_not_reduced(tmp_path, monkeypatch, capsys):
    _, options, said = written(SITES["Frontier"], "--cpus-per-task 8", tmp_path, monkeypatch, capsys)
    assert "cpus-per-task=8" in options and "fewer --cpus-per-task" in said


def test_without_details_of_a_large_node_the_job_asks_for_few_cores(tmp_path, monkeypatch, capsys):
    assert "cpus-per-task=7" in written(SITES["LUMI"]._replace(node=""), "", tmp_path, monkeypatch, capsys)[1]


@pytest.mark.parametrize("command", [["hpcdl.run", "my.py"], ["hpcdl", "bench"]])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="command0")
def test_ranks_that_start_alone_end_with_the_remedy(command, tmp_path):
    (tmp_path / "my.py").write_text("print('trains')")
    step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "512", "SLURM_PROCID": "5"}

    def run(**more):
        env = environment(step | more)
        return subprocess.run([sys.executable, "-m", *command], cwd=tmp_path, env=env, capture_output=True, text=True)

    done = run()
    assert (done.returncode, done.stdout) == (2, "")
    assert "SLURM_STEP_NUM_TASKS says 512 processes" in done.stderr and "Start the ranks by" in done.stderr
    if "my.py" in command:
        assert run(HPCDL_DETECT="0").stdout == "trains\n"


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("train.py a --lr 3", "train.py a --lr 3"),
        ("-m hpcdl train", "my.py ARGUMENTS"),
        ("--node 2", "my.py ARGUMENTS"),
    ],
)
def test_arguments_of_the_program_are_sent_to_sbatch(words, hint, tmp_path, monkeypatch, capsys):
    (tmp_path / "train.py").touch()
    monkeypatch.chdir(tmp_path)
    assert main(["job", *words.split()]) == 2
    out, err = capsys.readouterr()
    assert not out and "unrecognised argument" in err and err.endswith(f"then sbatch run.sbatch {hint}\n")


SINFO = "echo 'fast 3 64+ 2-00:00:00 gpu:a100:4(S:0-1)'; echo 'short* 1 16 30:00 (null)'"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "nodes=1 ntasks-per-node=2 time=00:30:00"),
        ("cuda.py --time 36h", "partition=fast nodes=2 gpus-per-node=4 cpus-per-task=16 time=36:00:00"),
        ("array.py", "partition=fast gpus-per-node=4"),
        ("plain.py", "nodes=1 cpus-per-task=8"),
        ("--nodes 1x1", "cpus-per-task=16"),
        ("--nodes 1x3 --cpus-per-task 2", "cpus-per-task=2"),
        ("cuda.py --cpus-per-task 3", "gpus-per-node=4 cpus-per-task=3"),
        ("--nodes 1x2 --cpus-per-task 9", ""),
        ("cuda.py --device cpu --nodes 1x8 --account a", "ntasks-per-node=8 account=a"),
        *((words, "") for words in ("--time 1h", "--nodes 2x2", "--partition none", "--partition short --device gpu")),
    ],
)
def test_a_written_job_fits_the_cluster_and_the_program_or_is_refused(words, expected, tmp_path, monkeypatch, capsys):
    install(tmp_path, sinfo=SINFO)
    (tmp_path / "cuda.py").write_text("model.cuda()")
    (tmp_path / "array.py").write_text("import cupy as cp")
    (tmp_path / "plain.py").write_text("# occupy the cores")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["job", *words.split()]) == (0 if expected else 2)
    assert {*expected.split()} <= {*re.findall(r"^#SBATCH --(\S+)", capsys.readouterr().out, re.MULTILINE)}
