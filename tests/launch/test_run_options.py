"""The command line of hpcdl run, without MPI."""

import random
import shlex
import sys

import pytest

from hpcdl.comm.launch import HYDRA, OWN_RUN_ID, TORCHRUN, classify
from hpcdl.launch.options import OF_TORCHRUN, REFUSED, SHORT, SWITCHES, VALUED, UsageError, disagreement, escape, parse
from hpcdl.launch.script import missing
from hpcdl.launch.torchrun.nodes import tasks_as_launchers


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--nproc-per-node 2 x.py -np 3", {"per_node": 2, "total": None, "program": ["x.py", "-np", "3"]}),
        ("--nproc_per_node=3 --nnodes=1 --node_rank 0 x.py", {"per_node": 3, "nodes": range(1, 2), "node_rank": 0}),
        ("--nproc 4 --nnode 1:1 x.py", {"per_node": 4, "nodes": range(1, 2)}),
        ("-m --nproc-per-node 2 a.b -m", {"kind": "module", "program": ["a.b", "-m"]}),
        ("--standalone x.py", {"nodes": range(1, 2), "master_port": "", "master_addr": ""}),
        ("--master_port 29501 --master-addr=[::1] x.py", {"master_port": "29501", "master_addr": "::1"}),
        ("--rdzv_backend c10d --rdzv_endpoint h:0 --rdzv-id 7 x.py", {"master_addr": "h", "run_id": "7"}),
        ("-np 2 python x.py", {"total": 2, "program": ["x.py"], "python": []}),
        ("-np 2 -H localhost:2 python3 -uO -W error -mpdb x", {"python": ["", "-uO", "-W", "error"], "kind": "module"}),
        (f"-np 2 '{sys.executable}' -c pass", {"python": [sys.executable], "kind": "code", "program": ["pass"]}),
        ("-np 2 sh x.sh", {"kind": "executable"}),
        ("--no-python --use_env x.sh", {"kind": "executable"}),
        ("--backend=gloo - a", {"kind": "stdin", "backend": "gloo"}),
    ],
)
def test_the_launchers_spellings_are_understood(line, expected):
    options = parse(shlex.split(line))
    assert {name: getattr(options, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("--nproc-per-node 0 x.py", "at least 1, got '0'"),
        ("--nproc-per-node x.py", "got 'x.py'"),
        ("-np", "-np needs a value"),
        ("--nnodes 3:2 x.py", "at least 3"),
        ("--master-port 70000 x.py", "at most 65535"),
        ("--backend nccl x.py", "hpcdl or gloo"),
        ("--standalone=1 x.py", "takes no value"),
        ("--standalone --nnodes 2 x.py", "one node"),
        ("-np 4 -H a:2,b:2 python x.py", "mpiexec -n RANKS -hosts"),
        ("--timeline-filename t.json -np 2 python x.py", "HPCDL_TRACE"),
        ("--output-filename logs -np 2 python x.py", "--log-dir DIR --tee 3"),
        ("--epochs 3 x.py", "after the script"),
        ("--master x.py", "ambiguous"),
        ("-m --no-python x", "excludes"),
    ],
)
def test_what_cannot_be_honoured_is_refused_with_the_remedy(line, says):
    with pytest.raises(UsageError, match=says):
        parse(line.split())


def test_every_option_of_the_installed_torchrun_is_known():
    run = pytest.importorskip("torch.distributed.run")
    flags = {flag.replace("_", "-") for action in run.get_args_parser()._actions for flag in action.option_strings}
    assert flags - {*VALUED, *SWITCHES, *SHORT, *REFUSED} == set()


def test_the_ranks_get_the_very_program_that_was_typed():
    draw = random.Random(0)
    pieces = ["", ":", "-n", "--", "a b", "-m", "--escaped", "+", "--help", "python", "ü"]
    for _ in range(200):
        start = draw.choice(
            [["x.py"], ["python", "-m", "a"], ["-c", "pass"], ["--no-python", "sh"], ["-m", "a"], ["-"]]
        )
        typed = parse(["-np", "2", "--role", draw.choice(pieces), *start, *draw.choices(pieces, k=draw.randrange(5))])
        words = escape(typed.words())
        assert not any(word in ("", ":") or word.startswith("-") for word in words[1:])
        got = parse(["--attempt=0", *words])
        assert (got.kind, got.program, got.role, got.total) == (typed.kind, typed.program, typed.role, 2)


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("-np 4 --nproc-per-node 2 --nnodes 1:4 --node-rank 1", None),
        ("-np 2", "mpiexec -n 2"),
        ("--nproc-per-node 4", "mpiexec -n 8"),
        ("--standalone", "asks for 1 node"),
        ("--node-rank 0", "on node 1"),
        ("--max-restarts 1", "--max-restarts needs"),
    ],
)
def test_flags_must_agree_with_the_running_ranks(flags, says):
    problem = disagreement(parse([*flags.split(), "x.py"]), [(0, 1), (2, 3)], 3)
    assert problem is None if says is None else says in problem


def test_our_run_id_is_not_taken_for_torchrun():
    ours = {"PMI_RANK": "0", "TORCHELASTIC_RUN_ID": "a", OWN_RUN_ID: "a"}
    assert classify(ours).by == HYDRA
    assert classify(ours | {"TORCHELASTIC_RUN_ID": "b"}).by == TORCHRUN


def test_torchruns_variables_are_defaults_of_its_options(monkeypatch):
    variables = {"NNODES": "2:3", "NPROC_PER_NODE": "4", "MODULE": "1", "STANDALONE": "0", "TEE": "3", "RDZV_ID": ""}
    for name, value in variables.items():
        monkeypatch.setenv(f"PET_{name}", value)
    options = parse(["--nproc-per-node", "2", "a.b"])
    assert (options.nodes, options.per_node, options.kind, options.logs.tee) == (range(2, 4), 2, "module", {None: 3})
    assert parse(["--attempt=0", *escape(options.words())]).nodes == options.nodes
    for name, value in ("PET_NODE_RANK", "x"), ("PET_LOCAL_ADDR", "a"), ("PET_STANDALONE", "yes"):
        monkeypatch.setenv(name, value)
        with pytest.raises(UsageError, match=name):
            parse(["x.py"])
        monkeypatch.delenv(name)


def test_every_variable_of_the_installed_torchrun_is_read():
    run = pytest.importorskip("torch.distributed.run")
    read = {each.dest for each in run.get_args_parser()._actions if type(each).__name__ in ("env", "check_env")}
    assert read <= {*OF_TORCHRUN.replace("-", "_").split()}


SRUN = {"SLURM_STEP_ID": "1", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "1", "SLURM_STEP_NUM_NODES": "4"}
PMI2 = SRUN | {"PMI_RANK": "1", "PMI_SIZE": "4", "PMI_JOBID": "7"}


@pytest.mark.parametrize(
    ("flags", "variables", "launchers"),
    [
        ("--nnodes 4 --nproc-per-node 8", SRUN, 4),
        ("--nnodes 2:8 --nproc-per-node 8", PMI2, 4),
        ("--nnodes 4 --nproc-per-node 1", SRUN, 4),
        ("--nnodes 4 --nproc-per-node 1", PMI2, None),
        ("--nnodes 1:4 --nproc-per-node 2", PMI2 | {"SLURM_STEP_NUM_NODES": "2"}, None),
        ("--nproc-per-node 8", SRUN, None),
        ("--standalone --nproc-per-node 8", SRUN | {"SLURM_STEP_NUM_TASKS": "1", "SLURM_STEP_NUM_NODES": "1"}, 1),
        ("--nnodes 2 --nproc-per-node 2", {"PMI_RANK": "0", "PMI_SIZE": "2", "MPI_LOCALNRANKS": "1"}, 2),
        ("--nnodes 1:2 --nproc-per-node 2", {"PMI_RANK": "0", "PMI_SIZE": "2", "MPI_LOCALNRANKS": "2"}, None),
    ],
)
def test_tasks_are_launchers_only_if_they_cannot_be_the_ranks(flags, variables, launchers):
    assert tasks_as_launchers(parse([*flags.split(), "x.py"]), variables) == launchers


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("torchrun --nproc-per-node 2 train.py", "as in hpcdl run --nproc-per-node 4 train.py"),
        ("horovodrun -np 2 python train.py", "as in hpcdl run --nproc-per-node 4 train.py"),
        ("mpirun -n 2 python train.py", "as in mpirun -n 4 hpcdl run train.py"),
        ("accelerate launch train.py", "as in hpcdl run --nproc-per-node 4 train.py"),
        ("sh train.sh", "put --no-python before it"),
        ("train.py", "/train.py"),
    ],
)
def test_a_command_in_place_of_the_script_gets_its_remedy(line, ending, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert missing(parse(line.split())).endswith(ending)
    (tmp_path / line.split()[0]).touch()
    assert missing(parse(line.split())) is None
