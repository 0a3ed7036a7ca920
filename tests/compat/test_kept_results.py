"""The results that a sweep kept under version 0.3.0 stay readable, and are never taken for those of a later version."""

from __future__ import annotations

import importlib
import importlib.metadata
import json
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from agentworld.experiments import batch_run
from agentworld.sweeps.keys import Keys
from agentworld.sweeps.results import ResultDirectory
from tests.archives import extract
from tests.compat.conftest import RELEASE_4
from tests.compat.surface import ROOT


@pytest.fixture
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Work in the directory of the recorded sweep, and yield the directory with its results."""
    extract(RELEASE_4 / "sweep.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "results"
    sys.modules.pop("kept_model", None)


def test_kept_results_have_the_same_values_and_still_depend_on_their_rule_files(results: Path) -> None:
    keys = Keys([path.stem for path in results.iterdir()], {}, set())
    directory = ResultDirectory(results, keys)
    stocks = [row["stock"] for number in range(4) for row in directory.load(number).rows]
    assert sorted(stocks) == [row["stock"] for row in json.loads(Path("rows.json").read_text())]

    Path("growth.py").write_text(Path("growth.py").read_text().replace("1.5", "2.5"))
    assert ResultDirectory(results, keys).load(0) is None


def test_an_upgrade_repeats_every_run_and_keeps_the_old_results(results: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The metadata of an editable installation has the version at the time of the installation.
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    monkeypatch.setattr(importlib.metadata, "version", lambda _package: version)
    kept = {path: path.read_bytes() for path in results.iterdir()}
    season = importlib.import_module("kept_model").season

    for _ in range(2):
        rows = batch_run(season, {"rate": [0.1, 0.7]}, iterations=2, results=results)
        assert rows == json.loads(Path("rows.json").read_text())
        assert len(Path("executed").read_text().splitlines()) == len(kept) == 4
    assert {path: path.read_bytes() for path in kept} == kept
