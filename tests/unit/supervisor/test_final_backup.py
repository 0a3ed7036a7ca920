"""After a stop, the logs of the nodes tell what the bucket lacks."""

import json
from pathlib import Path

import pytest

from agentworld_core.manifests.world_spec import StorageSpec
from agentworld_core.planning.node_config import SETTINGS_FILE, NodeSettings
from agentworld_supervisor.final_backup import find_backup_problem, measure_logs
from tests.unit.node.backup.test_uploader import SPEC

pytestmark = pytest.mark.quick


STARTED = "node aurora-0 of world aurora started at height 7, HTTP port 1, peer ID a"
HAS_ALL, LACKS = "the bucket has all blocks up to 9", "the bucket lacks the blocks after 7, up to 9: it is full"


def log(folder: Path, number: int, *messages: str) -> None:
    file = folder / "nodes" / f"aurora-{number}" / "log"
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("a") as output:
        output.writelines(f"22:17:36.021+00:00 WARNING agentworld_node: {message}\n" for message in messages)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    settings = NodeSettings(storage=StorageSpec(object_store=SPEC))
    (tmp_path / SETTINGS_FILE).write_text(json.dumps(settings.to_dict()))
    return tmp_path


@pytest.mark.parametrize(
    ("said", "lacks"),
    [
        ([LACKS, LACKS], True),
        ([LACKS, HAS_ALL], False),
        ([LACKS, "the bucket has all blocks up to 7"], True),
        (["the bucket lacks any blocks that were committed here: the original world is alive", HAS_ALL], True),
        (["the backup is damaged: a segment is truncated", HAS_ALL], True),
    ],
)
def test_blocks_are_missing_unless_the_furthest_node_has_uploaded(folder, said, *, lacks):
    for number in range(len(said)):
        log(folder, number, "the bucket has all blocks up to 20", STARTED)
    sizes = measure_logs(folder)
    for number, message in enumerate(said):
        log(folder, number, message, "a peer left")
    assert find_backup_problem(folder, sizes) == (said[0] if lacks else "")


@pytest.mark.parametrize(("said", "problem"), [(HAS_ALL, ""), (LACKS, LACKS)])
def test_hibernated_world_repeats_the_report_of_its_last_run(folder, said, problem):
    log(folder, 0, STARTED, said)
    assert find_backup_problem(folder, measure_logs(folder)) == problem


def test_backup_of_killed_nodes_is_unknown_unless_there_is_no_bucket(folder):
    log(folder, 0, HAS_ALL, STARTED)
    assert find_backup_problem(folder, measure_logs(folder)).startswith("no node has reported")
    (folder / SETTINGS_FILE).write_text(json.dumps(NodeSettings().to_dict()))
    assert find_backup_problem(folder, measure_logs(folder)) == ""
