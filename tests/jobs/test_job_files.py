"""The templates of jobs/ are plain bash, and each starts its program. SLURM is played by stand-ins."""

import json
import re
import signal
import sys
from importlib.util import find_spec
from random import Random

import pytest
from idx import write_images
from job_scripts import ARRAY, COMMAND, JOBS, Run, finished, install, python_with, template

from hpcdl.cli.main import main
from hpcdl.jobs.choice import UNESCAPE

pytestmark = pytest.mark.real_start


NAMES = sorted(path.stem for path in JOBS.glob("*.sbatch"))
needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")


@pytest.fixture
def printed(monkeypatch, capsys):
    def job(*words):
        monkeypatch.setattr("hpcdl.cli.job.partitions", list)
        assert main(["job", *words]) == 0
        return capsys.readouterr().out

    monkeypatch.delenv("LOADEDMODULES", raising=False)
    return job


def test_a_template_fits_a_screen_and_hides_nothing(printed):
    for text in [*((JOBS / f"{name}.sbatch").read_text() for name in NAMES), printed(__file__, "--time", "4min")]:
        code = re.sub(r"(?m)(^| )#.*", "", text)
        has_hpcdl_start = "-m hpcdl start" in code  # container.sbatch does that command's work itself
        assert len(text.splitlines()) <= (37 if has_hpcdl_start else 80) and "\nset -eo pipefail\n" in code, text
        assert not re.search(r"\b(eval|source|function|sed)\b|\(\) *[{(]|hpcdl\.cli\.sbatch", code), text
        assert "trap" not in code or not has_hpcdl_start, text
        assert len(re.findall(f"(?m)^{COMMAND}", code)) == 1, text
        # Without exec that signal would kill the shell, and under --survive it kills the ranks.
        assert ("\n#SBATCH --signal=B:USR1@1 " in text) == ("\nexec " in code and "--survive" not in code), text


def test_the_readme_lists_every_job_file():
    listed = re.findall(r"\]\((\w+\.sbatch)\)", (JOBS / "README.md").read_text())
    assert sorted(listed) == sorted(file.name for file in JOBS.glob("*.sbatch"))


TRAIN = "-m hpcdl.run -m hpcdl train"
SAVING = "--checkpoint checkpoints-7 --checkpoint-every 100 --resume"


@pytest.mark.exhaustive(but=["run", "train"])
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "words", "line"),
    [
        ("run", "--backend gloo my.py -- --dry-run -h", "-m hpcdl.run --backend gloo my.py -- --dry-run -h"),
        ("train", "--model cnn", f"{TRAIN} --batch-size 64 {SAVING} --model cnn"),
        ("train", "--mode=federated", f"{TRAIN} {SAVING} --mode=federated"),
        ("array", "", f"{TRAIN} --batch-size 64 --lr 0.05 --log-dir results/mine-7/lr=0.05"),
        ("allreduce", "--max 1M", "-m hpcdl bench --format json --output results/mine-7.json --max 1M"),
        ("gpu", "", "-m hpcdl.run -m hpcdl.cli.gpu_example"),
        ("gpu", "--report r.md", "-m hpcdl doctor --report r.md"),
        ("gpu", "--routes --max 1M", "-m hpcdl bench --min 1MiB --max 256MiB --factor 16 --routes --max 1M"),
    ],
    ids=["run", "train", "federated", "array", "allreduce", "gpu", "report", "routes"],
)
def test_a_copy_of_a_template_alone_starts_its_program(tmp_path, name, words, line):
    run = finished(tmp_path, template(name), *words.split(), **ARRAY)
    assert (run.status, run.lines) == (0, [f"started: {line}"]), run.log


def test_the_container_job_needs_nothing_on_the_host(tmp_path):
    srun = 'while [[ $1 = -* ]]; do [[ $1 != --container-image=* ]] || PATH=${1#*=}; shift; done; exec "$@"'
    install(tmp_path / "image", inside='echo "$SLURM_MPI_TYPE $*"')
    options = {"programs": {"srun": srun}, "PYTHON": "inside", "LAUNCH": ""}
    run = finished(tmp_path, template("container"), "my.py", IMAGE=f"{tmp_path}/image", **options)
    assert (run.status, run.lines) == (0, ["pmix -m hpcdl.run my.py"])
    run = finished(tmp_path, template("container"), "my.py", IMAGE="", **options | {"PYTHON": ""})
    assert run.status == 1 and "IMAGE: name an image" in run.log


BEFORE = ["", "set +e", "set +o pipefail", "set -u", "IFS=$'\\n\\t'", "set -o posix", "mkdir sub; cd sub"]
BEFORE += ["trap 'echo \"cleaned $? $1\"' EXIT", "trap 'echo error' ERR", "trap '[ -d x ] && rm -r x' EXIT"]
AROUND = [
    *("@", "exec @", "@ 2>&1 | tee out", "@ || echo handled", "if ! @; then echo handled; fi", "@ &\nwait $!"),
    *('step() { @; }\nstep "$@"', "for try in 1 2; do @ && break; done", "(@) > out\ncat out", 'x=$(@)\necho "$x"'),
]
AFTER = ["", 'echo "then $?"', "exit 0", "false", "rm -f out"]


@pytest.mark.exhaustive(but=["2", "5"])
@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(len(AROUND)))
def test_lines_around_the_command_give_the_status_and_log_of_plain_bash(tmp_path, seed):
    random = Random(seed)
    head, command = template(random.choice(["run", "train", "allreduce"]), after="").split('\n\n"$PYTHON"')
    lines = "\n".join([*random.sample(BEFORE, 3), AROUND[seed % len(AROUND)], random.choice(AFTER)])
    status = random.choice("03")
    ours = finished(tmp_path / "ours", f"{head}\n" + lines.replace("@", f'"$PYTHON"{command.rstrip()}', 1), status)
    plain = finished(tmp_path / "plain", f"{head}\n" + lines.replace("@", 'launch "$@"', 1), status)
    assert (ours.status, ours.lines) == (plain.status, plain.lines), lines
    assert not ours.leftovers


@pytest.mark.thorough
@pytest.mark.exhaustive(but="tee")
@pytest.mark.parametrize(
    "line", ["@ 2>&1 | tee out", "@ &\nwait $!", 'f() { @; }\nf "$@"'], ids=["tee", "&", "function"]
)
def test_the_program_saves_before_the_limit_without_help_from_the_shell(tmp_path, line):
    """The limit is near from the moment that the ranks are ready."""
    head, command = template("run", after="").split('\n\n"$PYTHON"')
    text = f"{head}\n" + line.replace("@", f'"$PYTHON"{command.rstrip()}', 1) + "\necho goes on\n"
    squeue = "until [ -e ready ]; do sleep 0.02; done; echo 0:00"
    run = finished(tmp_path, text, "wait", programs={"squeue": squeue}, **ARRAY)
    assert (run.status, run.lines) == (75, ["saved"]) and "by SIGUSR1, since the time limit is near" in run.log
    assert run.requeued == ["requeue 7_1"] and not run.leftovers


MODULE = 'module() { echo "loads $2"; export SWITCH=module LOADEDMODULES=$LOADEDMODULES:$2; }'


@pytest.mark.parametrize(("loaded", "lines"), [("gcc/13:mpi/4", ["user"]), ("gcc/13:openmpi", ["loads mpi", "module"])])
def test_a_loaded_module_is_not_loaded_again(tmp_path, loaded, lines, printed, monkeypatch):
    monkeypatch.setenv("LOADEDMODULES", "gcc/13:mpi")
    install(tmp_path, **{"init/bash": MODULE})
    text = "unset -f module\n" + printed().replace("\nexec ", "\necho $SWITCH; exit\n")
    assert finished(tmp_path, text, LOADEDMODULES=loaded, MODULESHOME=str(tmp_path), SWITCH="user").lines == lines


STARTS = {
    "late": '[ $(wc -l < starts) = 1 ] || { touch "$HPCDL_BEGUN"; echo 3 > "$STATUS"; }',
    "lost": 'touch "$HPCDL_BEGUN"',
    "misled": "exit 2",
    "frozen": 'touch "$HPCDL_BEGUN"; exec sleep 9999',
}


@pytest.mark.exhaustive(but=["late", "lost"])
@pytest.mark.thorough
@pytest.mark.parametrize("how", STARTS)
def test_fault_tolerant_starts_again_until_the_ranks_have_connected(tmp_path, how):
    programs = {"python": python_with("Open MPI"), "launch": f'echo "$@" >> starts; {STARTS[how]}'}
    text = template("fault_tolerant")
    if how == "frozen":  # only SIGKILL ends it
        programs["launch"] = f"trap '' TERM; {programs['launch']}"
    run = finished(tmp_path, text, "--epochs", "9", programs=programs, INTERFACE="ib0", LIMIT="1" * (how == "frozen"))
    starts = (tmp_path / "starts").read_text().splitlines()
    line = starts[0].replace(f" -Sc {UNESCAPE}", "").replace(" +", " ")
    assert re.match(r"--with-ft ulfm .*_include ib0 \S+ -m hpcdl train --survive --status \S+ --epochs 9$", line)
    assert (run.status, len(starts), run.leftovers) == ((3, 2, []) if how == "late" else (1, 1, [])), run.log
    assert ("the ranks have not begun" if how == "late" else "no rank has come to the end") in run.log


@pytest.mark.thorough
def test_fault_tolerant_needs_open_mpi(tmp_path):
    run = finished(tmp_path, template("fault_tolerant"), programs={"python": python_with("MPICH")})
    assert run.status == 1 and "only Open MPI's ULFM lets ranks continue without a failed one" in run.log


@pytest.mark.thorough
def test_allreduce_leaves_its_measurements(tmp_path):
    words = ["--max", "64", "--factor", "4", "--time", "0.01s", "--algorithms", "ring"]
    run = finished(tmp_path, template("allreduce"), *words, LAUNCH="srun")
    assert run.status == 0, run.log
    results = json.loads((tmp_path / "results/mine-7.json").read_text())["results"]
    assert {(each["algorithm"], each["size"], each["wrong"]) for each in results} == {("ring", 16, 0), ("ring", 64, 0)}


@needs_torch
@pytest.mark.exhaustive
def test_array_trains_with_the_value_of_its_number(tmp_path):
    sweep = ARRAY | {"OPTION": "--algorithm", "VALUES": "ring halving", "LAUNCH": "srun"}
    run = finished(tmp_path, template("array"), "--epochs=1", "--data", str(write_images(tmp_path)), **sweep)
    assert run.status == 0, run.log
    settings = json.loads((tmp_path / "results/mine-7/algorithm=halving/log.jsonl").read_text().splitlines()[0])
    assert (settings["settings"]["algorithm"], settings["settings"]["ranks"]) == ("halving", 2)


@needs_torch
@pytest.mark.exhaustive
def test_gpu_says_which_rank_takes_which(tmp_path):
    run = finished(tmp_path, template("gpu"), LAUNCH="srun", CUDA_VISIBLE_DEVICES="")
    assert re.search(r"^rank 1 on \S+: local rank 1, CUDA_VISIBLE_DEVICES .*, would take cuda:1$", run.log, re.M)
    assert run.status == 0 and "The sum of 2 tensors is right on every rank." in run.log


@needs_torch
@pytest.mark.exhaustive
def test_train_stops_at_a_signal_with_a_checkpoint_and_is_queued_again(tmp_path):
    words = "--epochs", "100000", "--data", str(write_images(tmp_path))
    with Run(tmp_path, template("train"), *words, LAUNCH="srun", PYTHON=sys.executable) as run:
        run.until(lambda: "1/100000 " in run.log)
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.requeued) == (75, ["requeue 7"]), run.log
    assert [*(tmp_path / "checkpoints-7").glob("checkpoint-*/manifest.json")]
