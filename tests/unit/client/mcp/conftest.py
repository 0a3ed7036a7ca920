import functools
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def rule_file(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, str], Path]:
    """Write each script only once, because a process builds a script again for each new path."""

    @functools.cache
    def write(name: str, source: str) -> Path:
        path = tmp_path_factory.mktemp("rules") / name
        path.write_text(source, encoding="utf-8")
        return path

    return write
