"""Tests of the black-box harness: a short run passes, and a long one would inject every fault."""

import asyncio
import itertools
import re
import sys
from pathlib import Path

import pytest

from tests.integration.blackbox.checker import ALLOWED_GROWTH
from tests.integration.blackbox.isolation import RunFolder, remove_leftovers
from tests.integration.blackbox.machines import RUNNER, build_firewall
from tests.integration.blackbox.nemesis import KINDS, LINK_KINDS, plan
from tests.integration.blackbox.throttle import PERIOD_SECONDS, Quota
from tests.wan import network

NAMES = ("v0", "v1", "v2", "v3")
MODULE = (sys.executable, "-m", "tests.integration.blackbox")
ROOT = Path(__file__).parents[3]
SHORT = "freeze,isolate,split,kill,disk,clock,expensive,beat,starve"

with_each_load = pytest.mark.parametrize(
    "pause", ["0.5", pytest.param("0.05", marks=pytest.mark.long)], ids=["paced", "saturated"]
)


async def start(*words: str) -> asyncio.subprocess.Process:
    pipe, out = asyncio.subprocess.PIPE, asyncio.subprocess.STDOUT
    return await asyncio.create_subprocess_exec(*MODULE, *words, cwd=ROOT, stdout=pipe, stderr=out)


def inside(folder: Path) -> list[Path]:
    return sorted(folder.iterdir())


@with_each_load
async def test_short_run_with_faults_has_no_violations(tmp_path, pause):
    options = {"--seed": "3", "--kinds": SHORT, "--clients": "3", "--patience": "120", "--folder": str(tmp_path)}
    options |= {"--gateways": "1", "--pause": pause}
    process = await start("--once", *itertools.chain.from_iterable(options.items()))
    said = (await process.communicate())[0].decode()
    print(said)
    assert process.returncode == 0, said
    assert said.splitlines()[-1].startswith("blackbox: ok seed=3 nodes=4")
    assert "faults=9" in said
    assert re.search("^results by route: socket [1-9][0-9]*, HTTP [1-9]", said, re.MULTILINE), said
    assert "the beat 'fuel' was corrected" in said
    for kind in ALLOWED_GROWTH:
        assert re.search(rf"^g0 {kind}( +[0-9]+){{10}}$", said, re.MULTILINE), said
    assert inside(tmp_path) == []


@with_each_load
@pytest.mark.long
async def test_short_run_on_the_emulated_network_has_no_violations(tmp_path, pause):
    if reason := network.prepare():
        pytest.skip(reason)
    options = ("--seed", "2", "--kinds", ",".join(LINK_KINDS), "--clients", "3", "--patience", "120")
    process = await start("--once", *options, "--pause", pause, "--folder", str(tmp_path))
    said = (await process.communicate())[0].decode()
    assert process.returncode == 0, said
    assert "faults=3" in said
    assert re.search(r"distant \([0-9]+ ms", said), said


def test_cleanup_skips_locked_and_unrelated_directories(tmp_path):
    (tmp_path / "of-somebody-else").mkdir()
    with RunFolder(tmp_path, "in-use") as used:
        assert remove_leftovers(tmp_path) == []
        assert used.is_dir()
    assert remove_leftovers(tmp_path) == [used]
    assert [path.name for path in inside(tmp_path)] == ["of-somebody-else"]


def test_fault_plan_is_determined_by_the_seed():
    def first(seed: int) -> list[str]:
        return [str(fault) for pair in itertools.islice(plan(seed, NAMES), 200) for fault in pair]

    assert first(1) == first(1)
    assert first(1) != first(2)


def test_every_fault_kind_occurs_before_any_repeats():
    kinds = [pair[0].kind for pair in itertools.islice(plan(5, NAMES), 2 * len(KINDS))]
    assert sorted(kinds[: len(KINDS)]) == sorted(kinds[len(KINDS) :]) == sorted(KINDS)


def test_quota_limits_a_busy_process_even_after_a_long_idle_time():
    quota = Quota(cores=0.04, wall_seconds=-1000.0, cpu_seconds=0.0)
    poll_seconds, cpu_seconds = 0.01, 0.0
    for poll in range(10_000):
        if quota.allows_running(wall_seconds=poll * poll_seconds, cpu_seconds=cpu_seconds):
            cpu_seconds += poll_seconds
    assert abs(cpu_seconds - 0.04 * 100) < PERIOD_SECONDS


def test_firewall_drops_only_the_blocked_addresses():
    assert re.findall(r"ip saddr (\S+) drop", build_firewall(("198.18.0.11", RUNNER))) == ["198.18.0.11", RUNNER]
    assert "drop" not in build_firewall(())
