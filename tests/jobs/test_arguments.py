"""A program gets its arguments as they were typed, whatever they mean to the launcher."""

import json
import subprocess
import sys
from random import Random

import pytest
from job_scripts import finished, template

from hpcdl.jobs.choice import OPEN_MPI, Launch
from hpcdl.jobs.site import Mpi

pytestmark = pytest.mark.real_start

WORDS = ["--escaped", ":", "touch", "marker", "", "+", "a b", '"q"', "é\n", "lossrun", "--map-by", "--with-ft", "$HOME"]
SHOWS = "import json, os, sys\njson.dump(sys.argv[1:], open(f'seen-{os.getpid()}', 'w'))"
SPLITS = 'for word; do [ "$word" != : ] || exit 9; done; exec "$@"'


def seen(folder):
    return [json.loads(file.read_text()) for file in folder.glob("seen-*")]


@pytest.mark.thorough
def test_the_ranks_of_mpiexec_get_every_word_and_none_is_run(tmp_path):
    (tmp_path / "my.py").write_text(SHOWS)
    run = finished(tmp_path, template("run", "unset SLURM_JOB_NODELIST"), "my.py", *WORDS, LAUNCH="")
    assert (run.status, seen(tmp_path)) == (0, [WORDS, WORDS]), run.log
    assert not (tmp_path / "marker").exists()


@pytest.mark.thorough
def test_container_sbatch_hides_a_colon_from_srun(tmp_path):
    (tmp_path / "my.py").write_text(SHOWS)
    run = finished(tmp_path, template("container"), "my.py", *WORDS, programs={"launch": SPLITS})
    assert (run.status, seen(tmp_path)) == (0, [WORDS]), run.log


@pytest.mark.parametrize(("launcher", "vendor"), [("mpiexec", "MPICH"), ("mpiexec", OPEN_MPI), ("srun", OPEN_MPI)])
def test_the_launcher_sees_no_word_of_its_own_and_python_keeps_a_wrappers_options(launcher, vendor):
    random = Random(0)
    launch = Launch([launcher], {"PYTHON": sys.executable}, 1, Mpi(vendor), [])
    is_open_mpis = (launcher, vendor) == ("mpiexec", OPEN_MPI)
    for _ in range(4):
        words = random.choices(WORDS, k=random.randrange(8))
        python, *arguments = launch.python_command(
            ["-c", "import sys; print(sys.flags.optimize, sys.argv[1:])", *words]
        )
        assert not {":", ""} & {*arguments} and not (is_open_mpis and "--map-by" in arguments)
        assert subprocess.check_output([python, "-OS", *arguments], text=True) == f"1 {words}\n"
