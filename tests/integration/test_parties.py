"""Shared worlds with each party on its own host. The scenarios are in ``parties.py`` and ``closed_parties.py``."""

from pathlib import Path

import pytest

from tests.integration.blackbox import isolation
from tests.releases import PREVIOUS_RELEASE, extract_release

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    if missing := isolation.prepare():
        pytest.skip(missing)
    monkeypatch.chdir(ROOT)


@pytest.mark.long  # e2e/test_parties.py founds a world, and admits and removes a party
def test_parties_found_a_world_admit_a_new_party_and_expel_an_equivocator(tmp_path):
    assert isolation.run_inside("tests.integration.parties", [str(tmp_path), "1"]) == 0


@pytest.mark.long
def test_a_closed_world_admits_the_validators_that_a_party_vouches_for(tmp_path):
    assert isolation.run_inside("tests.integration.closed_parties", [str(tmp_path), "newcomers"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("order", ["ada bo cy di", "di cy bo ada"])
def test_parties_of_the_previous_release_are_upgraded_without_losing_a_member(tmp_path, order):
    extract_release(PREVIOUS_RELEASE, tmp_path / "release", "node")
    assert isolation.run_inside("tests.integration.closed_parties", [str(tmp_path), "upgrade", *order.split()]) == 0
