"""``agentworld up`` does not start a fork without the edits to its manifests."""

import shlex

from agentworld.world import World
from tests.unit.cli.test_cli import invoke


def test_up_refuses_to_ignore_the_edited_manifests_of_a_fork(tmp_path):
    world, folder = World(), tmp_path / "test"
    world.agent("ada")
    world.export(tmp_path / "world.tar")
    assert invoke("fork", "--as", "test", "--source", tmp_path / "world.tar", "--data", folder).exit_code == 0
    assert invoke("up", "--data", folder, "--dry-run").exit_code == 0
    manifests = folder / "world.yaml"
    manifests.write_text(manifests.read_text().replace("replicas: 1", "replicas: 4"))
    refused = invoke("up", "--data", folder, "--dry-run")
    assert (refused.exit_code, "has changes that were not applied" in refused.stderr) == (1, True)
    suggested = invoke(*shlex.split(refused.stderr.split("`")[1])[1:], "--dry-run")
    assert (suggested.exit_code, "configured" in suggested.stdout) == (0, True), suggested.output
