"""Run code under different hash seeds, to detect a dependence on set order or object ids."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def outputs_by_hash_seed(code: str) -> set[str]:
    """Run Python code in two subprocesses with different PYTHONHASHSEED values, and return the distinct outputs."""
    path = os.pathsep.join([str(ROOT), str(ROOT / "node")])
    return {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": path},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
