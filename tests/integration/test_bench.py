"""Run benchmarks with tiny sizes, so that a change of the node that breaks them is noticed."""

import json

import pytest

from tests.bench import fleet, wan
from tests.bench.__main__ import main
from tests.bench.report import ROOT
from tests.chart.toolsets import find_toolsets, require
from tests.wan import network

pytestmark = pytest.mark.long


def test_quick_benchmark_run_succeeds(tmp_path):
    assert main(["--quick", "--only", "memory,join,tls,mesa,study"], root=tmp_path) == 0
    rows = json.loads((tmp_path / "build/bench.json").read_text())
    assert [row["id"] for row in rows] == ["memory", "memory", "join", "tls", "tls", *["mesa"] * 9, "study"]
    assert all(row["ours_seconds"] > 0 for row in rows)


def test_quick_growth_run_succeeds(tmp_path, monkeypatch):
    monkeypatch.setenv("GROWTH_CASES", "build-files,sweep-runs,connect")
    assert main(["--quick", "--only", "growth"], root=tmp_path) == 0
    rows = json.loads((tmp_path / "build/bench.json").read_text())
    assert {row["case"].partition(",")[0] for row in rows} == {"build-files", "sweep-runs", "connect"}
    growths = [row["ours_seconds"] for row in rows]
    assert growths == sorted(growths, reverse=True)


def test_quick_wan_run_succeeds(tmp_path, monkeypatch):
    if reason := network.prepare():
        pytest.skip(reason)
    monkeypatch.setenv("WAN_CASES", "catchup-slow-lease,burst-slow-turns")
    # A case that misses its deadline fails, and this test must not depend on the speed of the machine.
    monkeypatch.setattr(wan, "STAGE_SECONDS", 1500)
    assert main(["--quick", "--only", "wan"], root=tmp_path) == 0
    rows = {row["case"].partition(": ")[2]: row for row in json.loads((tmp_path / "build/bench.json").read_text())}
    assert list(rows) == ["time to catch up", "time to commit all", "bytes sent", "failed rounds"]
    assert rows["bytes sent"]["ours_seconds"] > 0


def test_quick_fleet_run_succeeds(tmp_path, monkeypatch):
    require(find_toolsets()[-1], "kube-apiserver", "etcd", "helm")
    # The peer needs the git history, which a shallow clone lacks, and would double the work.
    monkeypatch.setattr(fleet, "find_sources", lambda: [ROOT])
    assert main(["--quick", "--only", "fleet"], root=tmp_path) == 0
    rows = {row["case"].partition(": ")[2]: row for row in json.loads((tmp_path / "build/bench.json").read_text())}
    assert rows["peak memory, with creation and restarts"]["ours_seconds"] > 0
    assert rows["time from then until a node has a new revocation"]["ratio"] > 0
