"""Install the npm packages of the tests and of hack/generate-js. They come from lock files and are cached in build/."""

from __future__ import annotations

import fcntl
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]


def with_packages(program: Path) -> Path:
    """Install the packages if needed, copy a program next to them so that it can import them, and return the copy."""
    return Path(shutil.copy(program, install_packages()))


def install_packages() -> Path:
    """Install the packages of the tests if needed, and return the directory that contains ``node_modules``."""
    return _install(ROOT / "tests/integration/js", ROOT / "build/js")


def install_build_tools() -> Path:
    """Install esbuild and TypeScript if needed, and return the directory that contains ``node_modules``."""
    return _install(ROOT / "hack/js", ROOT / "build/js-tools")


def _install(locked: Path, folder: Path) -> Path:
    lock = (locked / "package-lock.json").read_bytes()
    stamp = folder / "installed-lock.json"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "installing").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)  # another stage may need the packages at the same time
        if stamp.exists() and stamp.read_bytes() == lock:
            return folder
        shutil.copy(locked / "package.json", folder)
        (folder / "package-lock.json").write_text(json.dumps(_with_addresses(json.loads(lock))))
        install = ("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
        try:
            run(*install, cwd=folder)
        except AssertionError as failure:  # a download can fail transiently
            print(f"npm ci failed and is tried once more: {failure}")
            run(*install, cwd=folder)
        stamp.write_bytes(lock)
    return folder


def _with_addresses(lock: dict[str, Any]) -> dict[str, Any]:
    """Add each package's download URL to the lock. Otherwise npm first fetches every package's version history."""
    registry = run("npm", "config", "get", "registry").strip().rstrip("/")
    for path, package in lock["packages"].items():
        if path:
            name = path.rpartition("node_modules/")[2]
            package["resolved"] = f"{registry}/{name}/-/{name.rpartition('/')[2]}-{package['version']}.tgz"
    return lock


def run(*command: str, cwd: Path = ROOT) -> str:
    """Run a command and return its standard output. A non-zero exit code fails the test."""
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=240, check=False)
    assert result.returncode == 0, (result.returncode, result.stdout, result.stderr)
    return result.stdout
