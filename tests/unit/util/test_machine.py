"""The limits of a container count, with both versions of cgroups."""

import os

import pytest

from agentworld_util.machine import memory_use, peak_memory_bytes, spare_memory_bytes, usable_cores

MACHINES = {
    "no limits": ({"proc/self/cgroup": "0::/a", "a/cpu.max": "max 100000", "a/memory.max": "max"}, 8, 9_216_000),
    "version 2, with the limits of a parent": (
        {
            "proc/self/cgroup": "0::/pod/main",
            "pod/cpu.max": "150000 100000",
            "pod/memory.max": "5000",
            "pod/memory.stat": "inactive_anon 7\nanon 1000\nfile 3000",
            "pod/main/memory.max": "max",
        },
        2,
        4000,
    ),
    "version 1, in a container that sees only its own group": (
        {
            "proc/self/cgroup": "4:cpu,cpuacct:/docker/1\n3:memory:/docker/1",
            "cpu/cpu.cfs_quota_us": "300000",
            "cpu/cpu.cfs_period_us": "100000",
            "memory/memory.limit_in_bytes": "5000",
            "memory/memory.stat": "rss 5\ntotal_rss 2000\ntotal_rss_huge 1",
        },
        3,
        3000,
    ),
    "version 1 without limits": (
        {"proc/self/cgroup": "4:cpu:/", "cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"},
        8,
        9_216_000,
    ),
    "version 1 without a memory limit": (
        {"proc/self/cgroup": "3:memory:/", "memory/memory.limit_in_bytes": "9223372036854771712"},
        8,
        9_216_000,
    ),
}
MEMORY_USE = {
    "version 2, with the limits of a parent": (1000, 5000),
    "version 1, in a container that sees only its own group": (2000, 5000),
}


@pytest.mark.parametrize("machine", MACHINES)
def test_cores_and_memory(tmp_path, monkeypatch, machine):
    files, cores, memory = MACHINES[machine]
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: range(8), raising=False)
    files = {**files, "proc/self/status": "RssAnon:\t   3 kB"}
    for name, text in {**files, "proc/meminfo": "MemTotal: 99999 kB\nMemAvailable:   9000 kB"}.items():
        file = tmp_path / (name if name.startswith("proc") else f"sys/fs/cgroup/{name}")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")
    assert (usable_cores(tmp_path), spare_memory_bytes(tmp_path)) == (cores, memory)
    assert memory_use(tmp_path) == MEMORY_USE.get(machine, (3072, None))


def test_peak_memory_is_the_high_water_mark_of_the_process(tmp_path):
    assert peak_memory_bytes(tmp_path) == 0
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/status").write_text("VmPeak:\t  9 kB\nVmHWM:\t   5 kB\nVmRSS:\t   3 kB\n")
    assert peak_memory_bytes(tmp_path) == 5120


def test_memory_use_is_unknown_without_proc(tmp_path):
    assert memory_use(tmp_path) == (None, None)
