"""Run code in CPython 3.11, whose results rules have in every release. agent-world itself needs a newer Python."""

from __future__ import annotations

import functools
import pickle
import shutil
import subprocess
from typing import Any

import pytest

_PROGRAM = """
import pickle, sys
source, calls = pickle.load(sys.stdin.buffer)
variables = {}
exec(source, variables)
pickle.dump([variables["outcome"](*arguments) for arguments in calls], sys.stdout.buffer)
"""


@functools.cache
def find_reference() -> str | None:
    """Return the path of the interpreter. A version manager may have a shim for a version that is not selected."""
    for path in filter(None, (shutil.which("python3.11"), shutil.which("/usr/bin/python3.11"))):
        if subprocess.run([path, "-V"], capture_output=True, check=False).returncode == 0:
            return path
    return None


def run_in_reference(source: str, calls: list[Any]) -> list[Any]:
    """Return the results of a script's function ``outcome`` for each tuple of arguments."""
    if (python := find_reference()) is None:
        pytest.skip("the reference is CPython 3.11; put python3.11 on the PATH")
    command, data = [python, "-I", "-W", "ignore", "-c", _PROGRAM], pickle.dumps((source, calls))
    return pickle.loads(subprocess.run(command, input=data, stdout=subprocess.PIPE, timeout=600, check=True).stdout)
