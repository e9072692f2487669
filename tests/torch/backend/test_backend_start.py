"""Making a process group: the numbers and variables that MPI supplies, the meeting in the store, and the refusals."""

import os
import sys
import warnings
import weakref
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.torch.backend import defaults, rendezvous, start  # noqa: E402

pytestmark = pytest.mark.ranks(2)

LIMIT = timedelta(seconds=HANG_S)
NUMBERS = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"
MASTER = {"MASTER_ADDR": "given", "MASTER_PORT": "1"}
CHOSEN = {"MASTER_ADDR": "chosen", "MASTER_PORT": "2"}


@pytest.fixture
def complete(monkeypatch):
    """Return what torch's rendezvous is given, and the variables afterwards. No store is opened."""
    monkeypatch.setattr(defaults, "confine", Mock())
    monkeypatch.setattr(defaults, "master", lambda _: tuple(CHOSEN.values()))

    def run(url, variables, rank=-1, size=-1, timeout=LIMIT):
        for name in (*NUMBERS, *MASTER):
            os.environ.pop(name, None)
        os.environ.update(variables)
        numbers = defaults.complete(url, rank, size, timeout)
        return numbers, {name: os.environ[name] for name in (*NUMBERS, *MASTER) if name in os.environ}

    return run


def test_mpi_supplies_only_the_numbers_and_variables_that_are_missing(comm, complete):
    me, unset = comm.rank, (-1, -1)
    ours, wrong = dict(zip(NUMBERS, map(str, (me, 2, me, 2)), strict=True)), {"RANK": "5", "WORLD_SIZE": "7"}
    for arguments, expected in [
        (("env://", {}), ((me, 2), ours | CHOSEN)),
        (("env://", {"MASTER_ADDR": "given"}), ((me, 2), ours | CHOSEN)),
        (("env://", {"MASTER_PORT": "1"}, me, 2), ((me, 2), ours | CHOSEN)),
        (("env://", {"LOCAL_RANK": "9", "RANK": ""}), ((me, 2), ours | CHOSEN | {"LOCAL_RANK": "9"})),
        (("env://", MASTER), ((me, 2), MASTER)),
        (("env://", MASTER | wrong), (unset, MASTER | wrong)),  # torch reads them, and the group checks them
        (("env://", MASTER | {"RANK": "5"}, me), ((me, 2), MASTER | {"RANK": "5"})),
        (("tcp://given:1", wrong), ((me, 2), wrong)),
        (("file:///given", {}, -1, 2), ((me, 2), {})),
        (("file:///given?rank=5&world_size=7", {}), (unset, {})),
        ((f"file:///given?rank={me}", {}), (unset, {})),  # torch refuses a number that is given twice
        (("file:///given?world_size=2", {}), (unset, {})),
        (("other://", {}), (unset, {})),
    ]:
        assert complete(*arguments) == expected, arguments


def test_a_stated_number_that_is_not_mpis_is_refused_before_the_store_is_opened(comm, complete, monkeypatch):
    other = 1 - comm.rank
    for arguments, stated in [
        (("env://", {"RANK": str(other)}), f"rank {other} of 2"),
        (("env://", {"WORLD_SIZE": "3"}), f"rank {comm.rank} of 3"),
        (("tcp://given:1", {}, other), f"rank {other} of 2"),
        (("file:///given?world_size=3", {}), f"rank {comm.rank} of 3"),
    ]:
        with pytest.raises(hpcdl.HpcdlError, match=f"this is {stated}, and MPI knows it as rank {comm.rank} of 2"):
            complete(*arguments)
    monkeypatch.setattr(defaults, "singleton_error", lambda *_, **__: "each rank is alone")
    with pytest.raises(hpcdl.HpcdlError, match="each rank is alone"):
        complete("env://", {})


def test_rank_0_keeps_the_store_to_the_loopback_interface_only_on_one_node(comm, complete, monkeypatch):
    for is_one_node in (False, True):
        monkeypatch.setattr(defaults, "is_one_node", lambda _, answer=is_one_node: answer)
        complete("env://", MASTER, comm.rank, 2)
        asked = [call.kwargs for call in defaults.confine.call_args_list]
        assert asked == [{"one_node": True}] * (is_one_node and comm.rank == 0)


def test_choosing_the_master_fails_at_the_timeout_if_a_rank_is_missing(comm, complete):
    if comm.rank == 0:
        with pytest.raises(dist.DistBackendError, match=r"rank 0 .* has waited 0\.002 s .* agree on MASTER_ADDR"):
            complete("env://", {}, timeout=timedelta(milliseconds=2))
    comm.Barrier()
    if comm.rank:
        hpcdl.ibarrier().wait()  # the one that rank 0 has left pending
    hpcdl.barrier()


def test_torchs_numbers_must_be_mpis(comm):
    me = comm.rank
    for rank, members, is_default in (me, [0, 1], True), (0, [me], False), (1 - me, [1, 0], False):
        start.check_numbers(rank, members, is_default)
    for rank, members, is_default, said in [
        (-1, [1 - me, me], True, "there are 2 ranks, and this is rank -1"),
        (2, [0, 1], True, "there are 2 ranks, and this is rank 2"),
        (0, [me], True, f"this is rank {me} of 1, and MPI"),
        (0, [me, 2], False, f"this is rank {me}, and MPI"),
        (0, [1 - me], False, f"this is rank {1 - me}, and MPI"),
    ]:
        with pytest.raises(hpcdl.HpcdlError, match=said):
            start.check_numbers(rank, members, is_default)


def test_a_process_that_mpi_started_alone_gets_the_remedy_for_its_launcher(comm, monkeypatch):
    alone = SimpleNamespace(COMM_WORLD=MPI.COMM_SELF, get_vendor=lambda: ("Open MPI", ()))
    monkeypatch.setattr(start, "MPI", alone)
    for has_launcher, members, is_default, said in [
        (True, [0, 1], True, "Open MPI's own mpiexec"),
        (False, [0, 1], True, "mpiexec -n 2 python"),
        (False, [0, 4], False, "mpiexec -n 5 python"),
    ]:
        monkeypatch.setattr(start, "under_launcher", lambda answer=has_launcher: answer)
        with pytest.raises(hpcdl.HpcdlError, match=said):
            start.check_numbers(0, members, is_default)


def test_features_that_the_backend_lacks_are_refused(world, monkeypatch):
    with pytest.raises(ValueError, match="does not support enable_reconfigure"):
        start.create(SimpleNamespace(enable_reconfigure=True), None)
    with monkeypatch.context() as patch:
        patch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
        with pytest.raises(hpcdl.HpcdlError, match=r"must be started with MPI\.THREAD_MULTIPLE"):
            dist.new_group()
    monkeypatch.setattr(dist.distributed_c10d, "NanCheckHook", Mock(), raising=False)
    monkeypatch.setenv("TORCH_DIST_NAN_CHECK", "0")
    dist.new_group()
    monkeypatch.setenv("TORCH_DIST_NAN_CHECK", "1")
    with pytest.raises(ValueError, match="does not support TORCH_DIST_NAN_CHECK"):
        dist.new_group()


def test_mpi_gets_time_to_connect_a_group_with_a_short_timeout(world, monkeypatch):
    monkeypatch.setattr(start, "LEAST_OPENING_S", HANG_S)
    monkeypatch.setattr(
        start, "wait_for_members", lambda *arguments: rendezvous.wait_for_members(*arguments[:-1], HANG_S)
    )
    assert dist.new_group(timeout=timedelta(milliseconds=1)).options._timeout == timedelta(milliseconds=1)


@pytest.mark.parametrize("nodes", ["2", "1+1"])
def test_the_default_group_installs_the_abort_hook_and_warns_of_gloos_interface(begin, comm, monkeypatch, nodes):
    monkeypatch.setattr("hpcdl.settings.NODES", nodes)
    monkeypatch.setattr(start.interface, "mpi_variables", lambda: {"UCX_NET_DEVICES": "lo"})
    for make, is_default in (begin, True), (dist.new_group, False):
        monkeypatch.setattr(sys, "excepthook", print)
        with warnings.catch_warnings(record=True) as seen:
            warnings.simplefilter("always")
            make()
        count = sum("GLOO_SOCKET_IFNAME does not apply" in str(each.message) for each in seen)
        assert count == (is_default and comm.rank == 0 and nodes == "1+1")
        assert (sys.excepthook is not print) == is_default


def test_a_meeting_does_not_count_the_arrivals_of_another(comm, folder):
    store, name = dist.HashStore(), str(folder)

    def missing(rank, members):
        try:
            rendezvous.wait_for_members(store, name, rank, members, 0)
        except dist.DistBackendError as error:
            return str(error).rpartition("missing are ")[2]
        return ""

    assert missing(1, [4, 5, 6]) == "4, 6"
    assert missing(0, [4, 7]) == "7"  # the same name with other members
    assert missing(0, [4, 5, 6]) == "6"
    assert missing(2, [4, 5, 6]) == ""
    assert missing(2, [4, 5, 6]) == "4, 5"  # the group is made again


def test_a_meeting_fails_at_once_if_a_member_has_ended_and_no_launcher_ends_the_job(comm, folder, monkeypatch):
    exits = SimpleNamespace(absent=lambda _, members: "rank 5 is gone" * (5 in members))
    monkeypatch.setattr(rendezvous, "watch", lambda: SimpleNamespace(exits=exits))
    for ends_job, members, said in (
        (False, [4, 5], "rank 5 is gone"),
        (False, [4, 6], "missing"),
        (True, [4, 5], "missing"),
    ):
        monkeypatch.setattr(rendezvous, "ends_job", lambda answer=ends_job: answer)
        with pytest.raises(dist.DistBackendError, match=said):
            rendezvous.wait_for_members(dist.HashStore(), str(folder), 0, members, 0)


def test_only_a_store_that_torch_has_made_is_kept_and_its_old_keys_are_removed(comm, monkeypatch):
    def serve(store, prefix):
        rendezvous.keep_serving(dist.PrefixStore("0/", dist.PrefixStore(prefix, store)))

    def new_store():
        return dist.TCPStore("127.0.0.1", 0, is_master=True, timeout=LIMIT, wait_for_workers=False)

    monkeypatch.setattr(rendezvous, "_served", [])
    store, keys = new_store(), ["default_pg/gloo", f"default_pg/0/{rendezvous.HPCDL_PREFIX}/all", "users"]
    for key in keys:
        store.set(key, "")
    for has_old_key in (True, not hasattr(store, "list_keys")):
        serve(store, "default_pg")
        assert [store.check([key]) for key in keys] == [has_old_key, True, True]
    kept, store = weakref.ref(store), new_store()
    assert kept() is not None
    serve(store, "users")
    users, store = weakref.ref(store), None
    assert kept() is None and users() is None
