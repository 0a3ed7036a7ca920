"""Run benchmarks with tiny sizes, so that a change of the node that breaks them is noticed."""

from __future__ import annotations

import json
from pathlib import Path

from tests.bench.__main__ import main


def test_quick_benchmark_run_succeeds(tmp_path: Path) -> None:
    assert main(["--quick", "--only", "memory,join,tls,mesa"], root=tmp_path) == 0
    rows = json.loads((tmp_path / "build/bench.json").read_text())
    assert [row["id"] for row in rows] == ["memory", "memory", "join", "tls", "tls", "mesa", "mesa"]
    assert all(row["ours_seconds"] > 0 for row in rows)
