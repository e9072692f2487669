"""The mpiexec command of the first launcher. tests/cluster/test_launchers.py runs it under MPICH and Open MPI."""

from pathlib import Path

from hpcdl.launch.torchrun.nodes import FirstLauncher


def test_intel_mpi_gets_each_nodes_number_of_ranks_in_a_machine_file(tmp_path, monkeypatch):
    """It ignores the numbers after -hosts, and fills the first node's cores."""
    mpiexec = tmp_path / "mpiexec"
    mpiexec.write_text("#!/bin/sh\necho 'Intel(R) MPI Library for Linux* OS, Version 2021.20'\n")
    mpiexec.chmod(0o700)
    monkeypatch.setenv("MPIEXEC", str(mpiexec))
    with FirstLauncher(3, []).serving() as words:
        assert Path(words[words.index("-machinefile") + 1]).read_text() == "localhost:3\n"
    assert "-hosts" not in words
