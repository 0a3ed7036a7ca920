"""A pytest plugin with which the workers of pytest-xdist share the compilation of the test files.

Every worker collects all files in the same order. In a new checkout, each of them would rewrite the assertions of every
file, which is the largest part of the collection. Here each worker first writes its share into pytest's bytecode cache.
pytest has no public function for that.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

import pytest
from _pytest.assertion import rewrite


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    config = session.config
    worker = getattr(config, "workerinput", None)
    if worker is None or sys.dont_write_bytecode or config.option.assertmode != "rewrite":
        return
    directories = filter(Path.is_dir, (Path(argument.partition("::")[0]).absolute() for argument in config.args))
    files = sorted(path for directory in directories for path in directory.rglob("test_*.py"))
    for path in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        cached = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
        if cached.exists() or config.hook.pytest_ignore_collect(collection_path=path, config=config):
            continue
        with suppress(OSError, SyntaxError, ValueError, Warning):  # the collection tries again, and reports the error
            cached.parent.mkdir(parents=True, exist_ok=True)
            source_hash, code = rewrite._rewrite_test(path, config)
            rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, source_hash, cached)
