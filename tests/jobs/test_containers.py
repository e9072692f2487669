"""PYTHON is a wrapper that enters a container. Inside there is no SLURM, and the wrapper passes no signal on."""

import signal
import sys
from pathlib import Path

import pytest
from job_scripts import ARRAY, Run, finished, template

pytestmark = pytest.mark.real_start


RELEASED = Path(__file__).with_name("released")


def wrapper(vendor="MPICH"):
    answer = f"""echo 'MPI: ["{vendor}", "", "/none"]'"""
    return f'[[ $1 != -c || $2 != *get_vendor* ]] || exec {answer}\nPATH=/none {sys.executable} "$@"; exit'


@pytest.mark.exhaustive(but="2-mpiexec")
@pytest.mark.parametrize(("nodes", "launch"), [("2", ""), ("2", "srun"), ("2", "mpiexec"), ("1", "srun")])
def test_a_template_that_cannot_start_its_ranks_names_the_one_that_can(tmp_path, nodes, launch):
    options = {"programs": {"python": wrapper()}, "LAUNCH": launch, "SLURM_JOB_NUM_NODES": nodes}
    run = finished(tmp_path, template("run"), "my.py", **options)
    assert run.status == 1 and run.log.endswith("use jobs/container.sbatch\n"), run.log


@pytest.mark.thorough
def test_on_one_node_a_launcher_of_the_container_does_not_enter_it_again(tmp_path):
    programs = {"python": wrapper(), "launch": 'echo "$1"'}
    run = finished(tmp_path, template("run"), "my.py", programs=programs, LAUNCH=f"{tmp_path}/bin/launch")
    assert (run.status, run.lines) == (0, [sys.executable]) and "cannot be requeued" in run.log


@pytest.mark.thorough
def test_the_ranks_get_a_wrapper_that_the_file_names(tmp_path):
    text = "unset PYTHON\n" + template("run").replace("python3", "python")
    run = finished(tmp_path, text, "x", programs={"python": f'exec {sys.executable} "$@"', "launch": 'echo "$1"'})
    assert (run.status, run.lines) == (0, ["python"])


@pytest.mark.parametrize(("launch", "options"), [("", "--export=ALL --kill-on-bad-exit=1"), ("srun -l", "-l")])
def test_container_sbatch_takes_the_wrapper_and_launch_unedited(tmp_path, launch, options):
    programs = {"srun": 'echo "$*"; exit 3'}
    run = finished(tmp_path, template("container"), "my.py", programs=programs, PYTHON="./enter", LAUNCH=launch)
    assert (run.status, run.lines) == (3, [f"{options} ./enter -m hpcdl.run my.py"])


@pytest.mark.parametrize(
    ("first", "variables", "status", "requeued"),
    [
        ("75 SIGUSR1", {}, 75, ["requeue 7"]),
        ("75 SIGUSR1", ARRAY, 75, ["requeue 7_1"]),
        ("75", {}, 75, []),
        ("9", {}, 143, []),
    ],
    ids=["stop", "array", "unasked", "crash"],
)
def test_container_sbatch_requeues_a_stop_though_srun_has_killed_a_rank(tmp_path, first, variables, status, requeued):
    programs = {"launch": f'echo {first} > "$HPCDL_REPORT"; exit 143'}
    run = finished(tmp_path, template("container"), "my.py", programs=programs, **variables)
    assert (run.status, run.requeued, run.leftovers) == (status, requeued, [])


@pytest.mark.thorough
def test_released_survivors_start_on_the_host_until_they_connect_and_end_before_the_limit(tmp_path):
    launch = """echo >> starts; [ $(wc -l < starts) = 1 ] || { touch "$HPCDL_BEGUN"; echo 3 > "$STATUS"; }"""
    programs = {"python": wrapper("Open MPI"), "launch": launch, "timeout": 'echo "limit $3"; shift 3; "$@"'}
    run = finished(tmp_path, "set -eu\n" + (RELEASED / "fault_tolerant.sbatch").read_text(), programs=programs)
    assert (run.status, run.lines.count("limit 3550"), run.leftovers) == (3, 2, []), run.log


@pytest.mark.thorough
def test_a_released_file_saves_and_requeues_though_open_mpis_mpiexec_crashes(tmp_path):
    launch = """trap 'echo 75 > "$HPCDL_EXITED"; kill -9 $$' USR1; : > ready; while :; do sleep 0.02; done"""
    programs = {"python": wrapper("Open MPI"), "launch": launch}
    with Run(tmp_path, "set -eu\n" + (RELEASED / "run.sbatch").read_text(), "my.py", programs=programs) as run:
        run.until_ready()
        run.process.send_signal(signal.SIGUSR1)
        assert (run.status, run.requeued, run.leftovers) == (0, ["requeue 7"], []), run.log
