"""A chain and a data directory that contains it. The directory is created once and copied for each test."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.unit.core.ledger.chains import Chain
from tests.unit.node.maintenance.data_dirs import fill, long_chain


@pytest.fixture(scope="package")
def chain() -> Chain:
    """Return 13 blocks with snapshots at heights 3, 6, 9 and 12. Tests must not modify the chain."""
    return long_chain()


@pytest.fixture(scope="package")
def made_folder(tmp_path_factory: pytest.TempPathFactory, chain: Chain) -> Path:
    """Return a shared data directory with the whole chain and its last two snapshots. Tests must not modify it."""
    folder = tmp_path_factory.mktemp("made") / "data"
    asyncio.run(fill(folder, chain, retain=2))
    return folder


@pytest.fixture
def folder(tmp_path: Path, made_folder: Path) -> Path:
    """Return a private copy of the data directory."""
    return Path(shutil.copytree(made_folder, tmp_path / "data"))
