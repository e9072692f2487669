"""`hpcdl job` and its job under stand-ins that answer as Perlmutter, Frontier, LUMI and JUWELS are documented to."""

import re
import shutil
import subprocess
import sys
from typing import NamedTuple

import pytest
from jobs.test_jobs import HYDRA, OPEN_MPI, PMI2, START, Run, install, pretended, source
from limits import HANG_S

from hpcdl.cli.main import main
from hpcdl.testing.launch import environment

pytestmark = pytest.mark.skipif(not shutil.which("bash"), reason="there is no bash")
CRAY = "MPICH\\n/usr\\nMPI VERSION    : CRAY MPICH version 8.1."
REFUSE = "{ echo 'sbatch: error: %s' >&2; exit 1; }"


class Site(NamedTuple):
    sinfo: str
    node: str
    policy: str
    words: str
    job: str
    mpi: str
    variables: dict
    default_plugin: str
    launch: str


SITES = {
    "Perlmutter": Site(
        "gpu_ss11* 1600 128 2-00:00:00 gpu:a100:4 gpu,a100 nid[001000-002599]\n"
        "regular 3000 256 2-00:00:00 (null) cpu nid[4000-6999]",
        "CoresPerSocket=64 CPUEfctv=128 CPUTot=128 Sockets=1 ThreadsPerCore=2",
        "[[ $* = *--constraint=* && $* != *--partition* ]] || "
        + REFUSE % "Job request does not match any supported policy",
        "--constraint gpu --qos regular",
        "constraint=gpu qos=regular ntasks-per-node=4 cpus-per-task=16",
        CRAY, {}, "cray_shasta", "",
    ),
    "Frontier": Site(
        "batch* 9400 128 12:00:00 gpu:8 (null) frontier[00001-09400]",
        "CoresPerSocket=8 CPUEfctv=128 CPUTot=128 Sockets=8 ThreadsPerCore=2",
        "[[ $* = *--cpus-per-task=[1-7]\\ * ]] || " + REFUSE % "Requested node configuration is not available",
        "--account a",
        "account=a ntasks-per-node=8 cpus-per-task=7",
        CRAY, {"SLURM_MPI_TYPE": "cray_shasta"}, "cray_shasta", "",
    ),
    "LUMI": Site(
        "small* 300 256 3-00:00:00 (null) (null) nid[002000-002299]\n"
        "standard-g 2000 128 2-00:00:00 gpu:mi250:8 (null) nid[005000-006999]",
        "CoresPerSocket=8 CPUEfctv=112 CPUTot=128 Sockets=8 ThreadsPerCore=2 CoreSpecCount=8",
        "true",
        "",
        "partition=standard-g ntasks-per-node=8 cpus-per-task=7",
        CRAY, {}, "cray_shasta", "",
    ),
    "JUWELS": Site(
        "booster* 936 96 1-00:00:00 gpu:4 gpu jwb[0001-0936]",
        "CoresPerSocket=24 CPUEfctv=96 CPUTot=96 Sockets=2 ThreadsPerCore=2",
        "true",
        "",
        "ntasks-per-node=4 cpus-per-task=12",
        "MPICH", {"SLURM_MPI_TYPE": "pspmix"}, "none", "--mpi=pspmix ",
    ),
}  # fmt: skip


def written(site, words, folder, monkeypatch, capsys):
    """The status of hpcdl job at that site, the options of its job, and what it says."""
    install(
        folder,
        sinfo=f"echo '{site.sinfo}'",
        scontrol=f"[[ $3 =~ ^[a-z]+[0-9]+$ ]] && echo '{site.node}'",
        sbatch=site.policy,
    )
    monkeypatch.setenv("PATH", str(folder))
    status, said = main(["job", "--device", "gpu", *words.split()]), capsys.readouterr()
    return status, {*re.findall(r"^#SBATCH --(\S+)", said.out, re.M)}, said.err


@pytest.mark.parametrize("name", SITES)
def test_the_job_asks_for_what_the_site_gives(name, tmp_path, monkeypatch, capsys):
    site = SITES[name]
    status, options, said = written(site, site.words, tmp_path, monkeypatch, capsys)
    assert status == 0 and "warning" not in said
    assert {*site.job.split()} <= options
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


def test_without_details_of_a_large_node_the_job_asks_for_few_cores(tmp_path, monkeypatch, capsys):
    assert "cpus-per-task=7" in written(SITES["LUMI"]._replace(node=""), "", tmp_path, monkeypatch, capsys)[1]


@pytest.mark.parametrize("name", SITES)
def test_the_ranks_start_by_the_sites_plugin(name, tmp_path):
    site = SITES[name]
    programs = {
        "srun": "echo cray_shasta none pmi2 pmix pspmix",
        "scontrol": f"echo 'MpiDefault = {site.default_plugin}'",
    }
    done = source(tmp_path, site.mpi, site.variables, programs)
    assert done.stdout.splitlines()[1] == f"srun -n 8 {site.launch}--kill-on-bad-exit=1 / 1", done.stderr


CYCLIC, PMIX = {"SLURM_DISTRIBUTION": "cyclic"}, "echo pmi2 pmix"


@pytest.mark.parametrize(
    ("mpi", "env", "programs", "launch"),
    [
        ("MPICH", {}, {"srun": PMIX, "scontrol": "echo 'MpiDefault    = pspmix'"}, "srun -n 8 --kill"),
        ("MPICH", {}, {"srun": PMIX, "scontrol": "echo 'MpiDefault    = pmix'"}, "srun -n 8 --mpi=pmi2"),
        ("MPICH", {"SLURM_MPI_TYPE": "pmix", "SLURM_STEP_ID": "0"}, {"srun": PMIX}, "srun -n 8 --mpi=pmi2"),
        ("MPICH", CYCLIC, {"srun": PMI2, "bin/mpiexec.hydra": HYDRA}, "srun -n 8 --mpi=pmi2"),
        ("Open MPI", {"SLURM_MPI_TYPE": "pspmix"}, {"srun": PMIX}, "srun -n 8 --mpi=pspmix"),
        ("Open MPI", {"SLURM_MPI_TYPE": "pmi2"}, {"srun": PMIX, "mpiexec": OPEN_MPI}, "/mpiexec -n 8"),
        ("Open MPI", CYCLIC, {"srun": PMIX}, "srun -n 8 --mpi=pmix"),
        ("Open MPI", CYCLIC, {"srun": f'[ "$1" = --mpi=list ] && {PMIX}', "mpiexec": OPEN_MPI}, "/mpiexec -n 8"),
        ("Open MPI", CYCLIC | {"needs_mpiexec": "yes"}, {"srun": PMIX, "mpiexec": OPEN_MPI}, "/mpiexec -n 8"),
    ],
)
def test_a_plugin_is_used_only_for_an_mpi_that_speaks_it(mpi, env, programs, launch, tmp_path):
    done = source(tmp_path, mpi, env, programs)
    assert launch in done.stdout.splitlines()[1], done.stderr


OPTIONS = {
    "GPUS_PER_TASK": "1",
    "GPU_BIND": "closest",
    "NTASKS_PER_NODE": "3",
    "DISTRIBUTION": "block:block",
    "MEM_BIND": "local",
}
GIVEN = {f"SLURM_{name}": value for name, value in OPTIONS.items()}


def seen_by_the_launcher(folder, mpi, env, programs):
    done = source(folder, mpi, env, programs, START + "env\n")
    return dict(line.partition("=")[::2] for line in done.stdout.splitlines()), done.stderr


def test_options_of_sbatch_and_the_users_variables_reach_srun(tmp_path):
    given = GIVEN | {"SLURM_CPU_BIND": "cores", "SLURM_NETWORK": "no_vni", "PMI_DEBUG": "1", "OMP_NUM_THREADS": "2"}
    scontrol = "echo JobId=7 NtasksPerN:B:S:C=3:0:*:* TRES=cpu=8,gres/gpu=8 TresPerTask=gres:gpu:1"
    seen, said = seen_by_the_launcher(
        tmp_path, CRAY, given | {"SLURM_CPUS_PER_TASK": "7"}, {"srun": PMI2, "scontrol": scontrol}
    )
    assert given.items() <= seen.items()
    assert "OMP_NUM_THREADS=2 holds, though each rank has 7 cores" in said and "modulo" in said


def test_options_of_the_job_that_has_submitted_this_one_do_not(tmp_path):
    stale = {
        f"SLURM_{name}": "1"
        for name in ("GPUS_PER_TASK", "GPU_BIND", "GPUS", "NTASKS_PER_NODE", "NTASKS", "MEM_PER_NODE")
    }
    programs = {"srun": PMI2, "scontrol": "echo JobId=7 NtasksPerN:B:S:C=0:0:*:* TRES=cpu=8"}
    assert not stale.keys() & seen_by_the_launcher(tmp_path, "MPICH", stale, programs)[0].keys()


def test_options_that_mpiexec_cannot_apply_are_named(tmp_path):
    seen, said = seen_by_the_launcher(tmp_path, "Open MPI", GIVEN, {"srun": PMI2, "mpiexec": OPEN_MPI})
    assert "cannot apply SLURM_DISTRIBUTION=block:block SLURM_GPU_BIND=closest SLURM_GPUS_PER_TASK=1" in said
    assert not GIVEN.keys() & seen.keys()


@pytest.mark.parametrize("command", [["hpcdl.run", "my.py"], ["hpcdl", "bench"]])
@pytest.mark.thorough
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


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("left", "limit"), [("9:08", 498), ("1-00:00:09", 86359), ("2:00:00", 7150), ("0:40", 21), ("UNLIMITED", 0)]
)
def test_the_fault_tolerant_job_runs_for_as_long_as_sbatch_allows(left, limit, tmp_path):
    install(tmp_path, squeue=f"echo {left}", timeout='echo "limit $3"; echo 0 > "$STATUS"')
    env = {"LAUNCH": "true", "PATH": f"{tmp_path}:/usr/bin:/bin"} | pretended(tmp_path, "Open MPI")
    with Run(tmp_path / "run", "fault_tolerant", **env) as run:
        assert run.process.wait(HANG_S) == 0, run.log
    assert f"limit {limit}" in run.log.splitlines()
