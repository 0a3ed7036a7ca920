"""The code of an earlier release, unpacked from git into build/peers.

Releases up to 0.6.0 had an optional Rust extension. They run without it, as their README installed them.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from agentworld_core.messages import Parameters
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
    """Unpack a release, unless that is done already. Return the directories to import it from."""
    code = [_unpack(commit) / "node"]
    program = "import agentworld_core; print(agentworld_core.__file__, end='')"
    file = subprocess.check_output([sys.executable, "-c", program], env=build_environment(code), text=True, timeout=60)
    if not Path(file).is_relative_to(code[0]):
        raise RuntimeError(f"the release would import {file}; delete {code[0].parent}, and run this again")
    return code


def prepare_operator() -> Path:
    """Unpack the operator of the release and its chart, unless that is done already. Return their directory."""
    return _unpack(COMMIT)


def _unpack(commit: str) -> Path:
    directory = PEERS / f"release-{commit}"
    if directory.exists():
        return directory
    command = ["git", "archive", commit, "node", "operator", "charts"]
    packed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False, timeout=120)
    if packed.returncode:
        raise FileNotFoundError(f"this copy of the repository lacks commit {commit}; run `git fetch --unshallow`")
    # With a part of the files missing, Python would silently import the current code.
    unfinished = directory.with_suffix(f".{os.getpid()}")
    extract(packed.stdout, unfinished)
    # An environment that was set up for that release may still have its extension.
    (unfinished / "node/agentworld_native.py").write_text("raise ModuleNotFoundError(name=__name__)\n")
    return unfinished.rename(directory)
