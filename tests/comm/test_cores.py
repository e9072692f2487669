"""CPU quotas limit a rank's threads as its affinity does."""

from importlib import import_module

import pytest

from hpcdl.comm import cores, launch
from hpcdl.comm.cores import Quota, cpu_quota


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"cpu.max": "250000 100000"}, 3),
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("0::/pod/job", {"pod/job/cpu.max": "max 100000", "pod/cpu.max": "200000 100000", "cpu.max": "8000 1000"}, 2),
        ("0::/of/the/host", {"cpu.max": "50000 100000"}, 1),
        (
            "3:cpuset:/\n2:cpu,cpuacct:/a",
            {"cpu,cpuacct/a/cpu.cfs_quota_us": "400", "cpu,cpuacct/a/cpu.cfs_period_us": "100"},
            4,
        ),
        ("2:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, None),
    ],
)
def test_the_tightest_quota_of_either_version_counts(tmp_path, groups, files, expected):
    assert cpu_quota(tmp_path) is None
    for name, text in {
        "proc/self/cgroup": groups,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    quota = cpu_quota(tmp_path)
    assert (quota and quota.cores) == expected


@pytest.mark.ranks(2)
@pytest.mark.parametrize(("quota", "shared", "expected"), [(None, True, 64), (8, True, 4), (8, False, 8), (1, True, 1)])
def test_ranks_divide_a_quota_that_they_share(comm, monkeypatch, quota, shared, expected):
    import_module("hpcdl.comm.backoff")  # or a long wait would import it later, and it would keep the stand-ins
    for module in (launch, cores):
        monkeypatch.setattr(module, "allowed_cores", lambda: set(range(128)))
        monkeypatch.setattr(module, "cpu_quota", lambda: quota and Quota(quota, 0 if shared else comm.rank))
    assert launch.cores_per_rank(comm) == expected
    assert cores.usable_cores() == (quota or 128)
