"""The code of an earlier release, unpacked from git into build/peers, with its own Rust extension."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from agentworld_core.messages import Parameters
from agentworld_util.extras import native_notice
from tests.archives import extract
from tests.bench.processes import build_environment
from tests.bench.report import ROOT

VERSION, COMMIT = "0.2.0", "2b9dc5dc"
PEERS = ROOT / "build/peers"
PARAMETERS = Parameters(
    block_interval_ms=100,
    max_batch_actions=4_096,
    max_batch_bytes=4 * 1024 * 1024,
    journal_events_per_segment=4_096,
    snapshot_interval=256,
    leaseless=False,
    rules=4,
    beat_ms=1_000,
)
"""The defaults of a new World in that release."""


def prepare_release(commit: str = COMMIT) -> list[Path]:
    """Unpack and build a release, unless that is done already. Return the directories to import it from."""
    if notice := native_notice():
        raise RuntimeError(f"both versions must run with their Rust extension, but {notice}")
    directory = PEERS / f"agent-world-{commit}"
    code = [directory / "node", directory / "extension"]
    if not (directory / "extension/agentworld_native").exists():
        _unpack(commit, directory, "node", "native")
        _build_extension(directory)
    # A node that cannot use the extension still runs, but more slowly, which would favor the current version.
    program = "from agentworld_core import native; print(native.__file__); print(native.library.__file__)"
    files = subprocess.check_output([sys.executable, "-c", program], env=build_environment(code), text=True, timeout=60)
    if not all(Path(file).is_relative_to(directory) for file in files.splitlines()):
        raise RuntimeError(f"the release would import {files.split()}; delete {directory}, and run this again")
    return code


def prepare_operator() -> Path:
    """Unpack the operator of the release and its chart, unless that is done already. Return their directory."""
    directory = PEERS / f"operator-{COMMIT}"
    if not directory.exists():
        # With a part of the files missing, Python would silently import the current operator.
        unfinished = directory.with_suffix(f".{os.getpid()}")
        _unpack(COMMIT, unfinished, "node", "operator", "charts")
        unfinished.rename(directory)
    return directory


def _unpack(commit: str, directory: Path, *paths: str) -> None:
    command = ["git", "archive", commit, *paths]
    packed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, timeout=120)
    if packed.returncode:
        raise FileNotFoundError(f"this copy of the repository lacks commit {commit}; run `git fetch --unshallow`")
    extract(packed.stdout, directory)


def _build_extension(directory: Path) -> None:
    path_with_maturin = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation", "--no-index",
         "--target", directory / "extension", directory / "native"],
        env=os.environ | {"PATH": path_with_maturin, "CARGO_TARGET_DIR": str(directory / "target")},
        check=True, timeout=900,
    )  # fmt: skip
