"""hpcdl goes by the transport that MPI uses, and the doctor says what is wrong with a fabric. Devices are stand-ins."""

import json
import resource

import pytest

from hpcdl import settings
from hpcdl.cli.doctor import fabric
from hpcdl.cli.doctor.report import NOTE, OK, WARNING
from hpcdl.comm import rdma


@pytest.fixture
def device(tmp_path, monkeypatch):
    """A node with an adapter of 100 Gbit/s, and a faster one without a cable."""
    for name, state, rate in ("mlx5_0", "4: ACTIVE", "100 Gb/sec (4X EDR)"), ("mlx5_1", "1: DOWN", "400 Gb/sec"):
        (port := tmp_path / name / "ports/1").mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{rate}\n")
    for name in rdma.VARIABLES.values():
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(settings, "RDMA", None)
    monkeypatch.setattr(fabric, "ADAPTERS", tmp_path)
    monkeypatch.setattr(rdma, "RDMA_DEVICES", (f"{tmp_path}/uverbs*",))
    monkeypatch.setattr(rdma, "message_layer", lambda: "ucx")
    (file := tmp_path / "uverbs0").touch()
    return file


@pytest.mark.parametrize(
    ("layer", "setting", "is_rdma"),
    [
        ("ucx", "UCX_TLS=all", True),
        ("ucx", "UCX_TLS=tcp,self,sm,cuda_copy", False),
        ("ucx", "UCX_TLS=tcp,rc", True),
        ("ucx", "UCX_TLS=^tcp", True),
        ("ucx", "FI_PROVIDER=tcp", True),
        ("ucx", "OMPI_MCA_btl=self", True),
        ("ofi", "FI_PROVIDER=TCP;ofi_rxm", False),
        ("ofi", "FI_PROVIDER=verbs;ofi_rxm", True),
        ("ofi", "UCX_TLS=tcp", True),
        ("ob1", "OMPI_MCA_btl=", False),
        ("ob1", "OMPI_MCA_btl=^uct", False),
        ("ob1", "OMPI_MCA_btl=tcp,vader", False),
        ("ob1", "OMPI_MCA_btl=openib,self", True),
        ("", "UCX_TLS=", True),
    ],
)
def test_a_device_counts_if_it_is_open_and_mpi_is_not_held_to_tcp(device, monkeypatch, layer, setting, is_rdma):
    monkeypatch.setattr(rdma, "message_layer", lambda: layer)
    monkeypatch.setenv(*setting.split("="))
    assert not rdma.transport().is_rdma
    with device.open():
        assert rdma.transport().is_rdma == is_rdma
        monkeypatch.setattr(settings, "RDMA", not is_rdma)
        assert rdma.transport() == (not is_rdma, f"HPCDL_RDMA={not is_rdma:d} is set")


@pytest.mark.ranks(2)
def test_the_layer_of_the_real_mpi_is_found():
    assert rdma.message_layer() in rdma.VARIABLES


def findings(nodes, gbit):
    return {each.topic: each for each in fabric.about_fabric(nodes, gbit and gbit * fabric.GBIT)}


def test_the_doctor_warns_of_a_link_far_below_the_adapters_rate(device):
    slow = findings(2, 9)["network"]
    assert slow.level == WARNING and slow.observation.startswith("TCP")
    assert slow.observation.endswith("at 9 Gbit/s, but mlx5_0 offers 100 Gbit/s")
    assert [findings(*each)["network"].level for each in ((2, 80), (1, None), (2, None))] == [OK, OK, WARNING]
    with device.open():
        assert [findings(2, gbit)["network"].level for gbit in (40, None, 1)] == [OK, OK, WARNING]
        assert findings(2, 40)["network"].observation.startswith("RDMA")


def test_the_doctor_sends_fast_networks_without_a_table_to_tune(device, monkeypatch):
    assert "tuning" not in findings(2, 1) and "hpcdl tune" in findings(2, 20)["tuning"].command
    with device.open():
        assert findings(2, None)["tuning"].level == NOTE
        monkeypatch.setattr("hpcdl.tuning.table.current_table", object)
        assert "tuning" not in findings(2, None)


def test_the_doctor_checks_locked_memory_where_there_is_an_adapter(device, monkeypatch, capsys):
    from hpcdl.cli.doctor import start

    for limits, level, remedy in ((-1, -1), OK, ""), ((65536, -1), WARNING, "ulimit -S"), ((0, 0), WARNING, "slurmd"):
        monkeypatch.setattr(resource, "getrlimit", lambda _, limits=limits: limits)
        found = findings(2, None)["locked memory"]
        assert found.level == level and remedy in found.remedy + found.command
    start.report(start.End(None, "starting MPI", {}), as_object=True)
    assert [each["topic"] for each in json.loads(capsys.readouterr().out)["findings"]] == ["MPI", "locked memory"]
    monkeypatch.setattr(fabric, "ADAPTERS", device)
    assert "locked memory" not in findings(2, None)


def test_the_remedy_for_forks_suits_the_kernel():
    ordinary = "VmFlags: rd wr mr mw me ac\nVmFlags: rd wr sh mr dc io\n"
    assert not [*fabric.about_forks(ordinary, "6.1.0")]
    (old,), (new,) = (fabric.about_forks(f"{ordinary}VmFlags: rd wr dc ac\n", each) for each in ("5.4.0-9", "5.14.0"))
    assert "spawn" in old.remedy and not old.command and "UCX_IB_FORK_INIT=no" in new.command
