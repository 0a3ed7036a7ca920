"""Run the previous release's own tests of public behavior, unchanged, against the code of this checkout.

Our current tests change together with the code, so they cannot notice that a released behavior has changed. This
program extracts the release into a temporary directory, replaces the product in it with links to this checkout, and
runs pytest there. The tests, their helpers, the manual and the examples stay those of the release.

``--tests tests/unit/agentworld/test_world.py`` runs one of the release's files. If you move a private module that the
release's tests import, add it to ``MOVED`` in plugin.py.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.readme import ROOT
from tests.releases import extract_release

HERE = Path(__file__).parent
RELEASE = "bb75b01a"
PRODUCT = ("node", "operator", "native", "crds", "charts", "clients")

PUBLIC = (
    # The Python API
    "tests/unit/agentworld/**/test_*.py",
    "tests/unit/client/**/test_*.py",
    "tests/integration/node/test_*_clients.py",
    "tests/integration/node/test_mcp_as_player.py",
    "tests/integration/test_dask.py",
    "tests/integration/test_mcp.py",
    "tests/integration/test_type_checkers.py",
    # The commands
    "tests/unit/cli/**/test_*.py",
    "tests/integration/test_*_command.py",
    "tests/integration/test_forking.py",
    "tests/integration/test_local_access.py",
    "tests/integration/test_local_modules.py",
    "tests/integration/test_local_world.py",
    "tests/integration/test_observer.py",
    "tests/integration/test_pruning.py",
    "tests/integration/test_restore.py",
    "tests/integration/test_time_control.py",
    # The HTTP API
    "tests/unit/node/api/test_*.py",
    "tests/integration/node/test_*_access.py",
    "tests/integration/node/test_access_control.py",
    "tests/integration/test_api_description.py",
    "tests/integration/test_float_clients.py",
    "tests/integration/test_js_client.py",
    "tests/integration/test_player_tokens.py",
    "tests/integration/test_typescript_*.py",
    # The manifests
    "tests/unit/core/manifests/test_*.py",
    "tests/unit/supervisor/test_manifests.py",
    "tests/chart/test_api_server.py",
    "tests/chart/test_chart.py",
    "tests/integration/test_beats.py",
    "tests/integration/test_genesis_modules.py",
    # The examples of the manual, as far as the files above do not run them
    "tests/unit/node/test_agents.py",
    "tests/unit/sandbox/test_guide.py",
    "tests/integration/test_*_stud*.py",
    "tests/integration/test_quickstart.py",
    "tests/integration/test_readme.py",
)
"""The files that test public behavior. CI runs their quick tests, and `make long` the slow ones."""

WHOLE_IN_CI = (
    "tests/unit/agentworld/test_guide.py",
    "tests/unit/agentworld/test_rule_guides.py",
    "tests/unit/agentworld/test_studies.py",
    "tests/unit/agentworld/test_tables.py",
    "tests/unit/agentworld/test_world.py",
    "tests/unit/cli/",
    "tests/integration/test_follow_command.py",
    "tests/integration/test_quickstart.py",
)
"""CI runs the slow tests of these files and directories too. The stage must fit into four minutes on two cores."""


def build_tree(commit: str, tree: Path) -> None:
    try:
        extract_release(commit, tree)
    except pytest.skip.Exception as missing:
        sys.exit(missing.msg)
    for name in PRODUCT:
        shutil.rmtree(tree / name)
        (tree / name).symlink_to(ROOT / name)
    # Some tests read earlier releases from the history, and all of them share our cache of compiled modules.
    (tree / ".git").symlink_to(ROOT / ".git")
    (ROOT / "build/cache").mkdir(parents=True, exist_ok=True)
    (tree / "build").mkdir()
    (tree / "build/cache").symlink_to(ROOT / "build/cache")
    # In the tree, the package `tests` is that of the release, so the plugin needs a name outside of it.
    shutil.copy(HERE / "plugin.py", tree / "previous_release.py")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments go to pytest.", allow_abbrev=False)
    parser.add_argument(
        "--release", default=RELEASE, metavar="COMMIT", help="for another release, no failure is allowed"
    )
    parser.add_argument("--part", choices=("ci", "rest", "all"), default="all")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="files or tests of the release; default: PUBLIC")
    options, arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory(prefix="release-") as directory:
        tree = Path(directory)
        build_tree(options.release, tree)
        command = [sys.executable, "-m", "pytest", "-p", "previous_release", "-m", "not long", f"--part={options.part}"]
        # Chromium aborts its requests whenever a cluster beside these tests changes a network interface.
        command += ["-k", "not Chromium"]
        command += [f"--whole-in-ci={path}" for path in WHOLE_IN_CI]
        if options.release == RELEASE:
            command.append(f"--allowed-failures={HERE / 'allowed_failures.toml'}")
            if unmatched := [pattern for pattern in (*PUBLIC, *WHOLE_IN_CI) if not any(tree.glob(pattern))]:
                sys.exit(f"commit {RELEASE} has no file {unmatched[0]}; correct the lists in {__file__}")
        if options.tests:
            command += options.tests
        else:
            command += sorted({str(path.relative_to(tree)) for pattern in PUBLIC for path in tree.glob(pattern)})
            command.append("--all-public-files")
        environment = os.environ | {"PYTHONPATH": directory}
        return subprocess.run([*command, *arguments], cwd=tree, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
