"""Install the speedups of ``shortcuts`` for every simulation test."""

from __future__ import annotations

import pytest

from tests.simulation.shortcuts import install


@pytest.fixture(autouse=True)
def shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch.setattr)
