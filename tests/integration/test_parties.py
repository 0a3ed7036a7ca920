"""A shared world of several parties, each on its own host. The scenario is in ``parties.py``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.blackbox import isolation

ROOT = Path(__file__).parents[2]


@pytest.mark.long  # e2e/test_parties.py founds a world, and admits and removes a party
@pytest.mark.parametrize("away_seconds", [0, 1])
def test_parties_found_a_world_admit_a_new_party_and_expel_an_equivocator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, away_seconds: int
) -> None:
    if missing := isolation.prepare():
        pytest.skip(missing)
    monkeypatch.chdir(ROOT)
    assert isolation.run_inside("tests.integration.parties", [str(tmp_path), str(away_seconds)]) == 0
