"""A pytest plugin that divides the long tests into areas, so that a change can run the tests of its subject.

A test belongs to the area with the longest prefix of its id. A long test without an area fails every run that collects
it, so no test can drop out of `make long AREA=...` unnoticed.

An area continues after a failure, and ends with a summary of its stages and failed tests. It uses the prebuilt cluster,
and must finish within 45 minutes on two cores.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from pathlib import Path

import pytest

TESTS = Path(__file__).parent

AREAS = {
    "restore": (
        "compat/test_buckets.py",
        "e2e/test_drill.py",
        "e2e/test_production.py",
        "e2e/test_restore.py",
        "integration/network/test_instances.py",
        "integration/storage/",
        "integration/test_minio.py",
        "integration/test_object_store.py",
        "integration/test_restore",
        "simulation/nodes/backups/",
        "unit/node/backup/",
        "unit/node/ledger/",
        "unit/node/storage/",
        "unit/node/test_defaults.py",
        "unit/node/test_full_volume.py",
        "unit/operator/test_adoption.py",
        "unit/operator/test_recovery.py",
        "unit/operator/test_restore_",
    ),
    "upgrade": (
        "chart/",
        "cluster/",
        "compat/",
        "e2e/test_helm_wait.py",
        "e2e/test_operators.py",
        "e2e/test_roll.py",
        "e2e/test_upgrade.py",
        "install/",
        "integration/kube/",
        "integration/node/test_rolling_upgrade.py",
        "integration/node/test_transports.py",
        "integration/test_operator_process.py",
        "integration/test_publish.py",
        "integration/test_typescript_client.py",
        "unit/operator/test_rollout.py",
    ),
    "faults": (
        "e2e/test_alerts.py",
        "e2e/test_dashboard.py",
        "e2e/test_faults.py",
        "e2e/test_idle.py",
        "e2e/test_observers.py",
        "e2e/test_stranded_volume.py",
        "e2e/test_world.py",
        "integration/blackbox/",
        "integration/network/",
        "integration/node/",
        "integration/test_local_world_crashes.py",
        "unit/node/alerts/",
        "unit/test_background_tasks.py",
    ),
    "consensus": (
        "integration/test_bench.py",
        "integration/test_gateway_memory.py",
        "simulation/",
        "unit/client/",
        "unit/core/ordering/",
        "unit/node/api/",
    ),
    "keys": (
        "e2e/test_keys.py",
        "e2e/test_members.py",
        "e2e/test_parties.py",
        "integration/test_local_world_crashes.py::test_key_rotation",
        "integration/test_many_epochs.py",
        "integration/test_parties.py",
        "integration/test_player_tokens.py",
        "unit/cli/commands/test_card_found_join.py",
        "unit/node/membership/",
        "unit/operator/test_membership.py",
        "unit/operator/test_offline_governance.py",
        "unit/supervisor/",
    ),
    "edits": ("e2e/test_new_keys.py", "e2e/test_random_edits.py", "simulation/control/"),
    "rules": (
        "compat/test_execution.py",
        "e2e/test_gitops.py",
        "e2e/test_modules.py",
        "install/test_other_engines.py",
        "integration/node/test_werewolf.py",
        "integration/sandbox/",
        "integration/test_agent_frameworks.py",
        "integration/test_api_description.py",
        "integration/test_competition.py",
        "integration/test_determinism.py",
        "integration/test_dev_command.py",
        "integration/test_model_study.py",
        "integration/test_page",
        "integration/test_time_control.py",
        "unit/agentworld/",
        "unit/client/mcp/",
        "unit/core/world/",
        "unit/generated/",
        "unit/sandbox/",
    ),
}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("areas").addoption("--area", choices=AREAS, help="run only the tests of this area")


def area_of(test_id: str) -> str | None:
    name = test_id.removeprefix("tests/")
    matches = [(len(prefix), area) for area in AREAS for prefix in AREAS[area] if name.startswith(prefix)]
    return max(matches)[1] if matches else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the test files of other areas, which would take longer than many stages."""
    area = config.getoption("--area")
    if not area or not collection_path.match("test_*.py") or TESTS not in collection_path.parents:
        return None
    name = collection_path.relative_to(TESTS).as_posix()
    return None if name.startswith(tuple(prefix.partition("::")[0] for prefix in AREAS[area])) else True


# The wrapper sees the long tests before -m removes them.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    without_area = [item.nodeid for item in items if item.get_closest_marker("long") and not area_of(item.nodeid)]
    if without_area:
        raise pytest.UsageError(f"the long test {without_area[0]} has no area; add its file to tests/areas.py")
    yield
    if area := config.getoption("--area"):
        config.hook.pytest_deselected(items=[item for item in items if area_of(item.nodeid) != area])
        items[:] = [item for item in items if area_of(item.nodeid) == area]


def pytest_sessionfinish(session: pytest.Session) -> None:
    # No area has tests in every directory.
    if session.config.getoption("--area") and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def pytest_report_header(config: pytest.Config) -> str | None:
    area = config.getoption("--area")
    return f"area: {area}" if area else None


# `make long` checks the name once. Otherwise each of its stages would fail with the same error.
if __name__ == "__main__" and sys.argv[1] not in AREAS:
    sys.exit(f"there is no area {sys.argv[1]!r}; set AREA to one of these: {', '.join(AREAS)}")
