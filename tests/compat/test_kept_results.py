"""The results that a sweep kept under a release stay readable, and are never taken for those of a later version."""

import importlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agentworld.experiments import batch_run
from tests.archives import extract
from tests.compat.conftest import RELEASE_4, since
from tests.readme import ROOT


@pytest.fixture
def results(recording: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Work in the directory of the recorded sweep, and yield the directory with its results."""
    extract(recording / "sweep.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "results"
    sys.modules.pop("kept_model", None)


@pytest.mark.parametrize("recording", since(RELEASE_4))
def test_the_manual_shows_how_to_read_old_and_new_results(results):
    stocks = [row["stock"] for row in json.loads(Path("rows.json").read_text())]
    batch_run(lambda seed: {"stock": 99}, {}, results=results)
    example = (ROOT / "docs/reference/sweeps.md").read_text().split("```python")[-1].partition("```")[0]
    namespace = {}
    exec(example, namespace)
    assert sorted(row["stock"] for row in namespace["rows"]) == [*stocks, 99]


@pytest.mark.parametrize("recording", since(RELEASE_4))
def test_an_upgrade_repeats_every_run_and_keeps_the_old_results(recording, results, capsys):
    messages = ["reused 0 of 4 runs", "reused 4 of 4 runs"]
    if recording == RELEASE_4:
        messages = [
            "keeping 4 from agent-world 0.3.0 unused, because their validity",
            "to read their rows, see docs/reference/sweeps.md#files",
        ]
    kept = {path: path.read_bytes() for path in results.glob("*.run")}
    season = importlib.import_module("kept_model").season

    for _ in range(2):
        rows = batch_run(season, {"rate": [0.1, 0.7]}, iterations=2, results=results)
        assert rows == json.loads(Path("rows.json").read_text())
        assert len(Path("executed").read_text().splitlines()) == len(kept) == 4
    assert {path: path.read_bytes() for path in kept} == kept
    report = capsys.readouterr().err
    assert [report.count(message) for message in messages] == [1, 1]
    assert "unreadable" not in report
