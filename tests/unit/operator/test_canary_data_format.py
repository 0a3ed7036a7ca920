"""Tests that a validator is not replaced by an image that cannot read its data, as after `helm rollback`."""

import sys
from typing import Any

import pytest

from agentworld_cli import main
from agentworld_cli.commands.version import version
from agentworld_core.canary import REQUIRED_FORMAT_VARIABLE
from agentworld_core.errors import NewerFormat
from agentworld_node.storage.world_file import FORMAT
from tests.unit.operator.harness import mentioning, running

pytestmark = pytest.mark.quick


@pytest.mark.slow
@pytest.mark.parametrize(("data_format", "is_replaced"), [(FORMAT, True), (0, True), (FORMAT + 1, False)])
async def test_the_canary_checks_the_data_format_of_the_running_validator(
    data_format, is_replaced, monkeypatch, text_snapshot
):
    harness = await running(1)
    harness.nodes.data_format = data_format
    step, old_uid = harness.nodes.step, harness.kube.read("Pod", "aurora-0")["metadata"]["uid"]

    def run_canary(pod: dict[str, Any]) -> None:
        """Run the real command with the canary's variable, and record a failure as the kubelet would."""
        (container,) = pod["spec"]["containers"]
        environment = {item["name"]: item.get("value", "") for item in container["env"]}
        monkeypatch.setenv(REQUIRED_FORMAT_VARIABLE, environment.get(REQUIRED_FORMAT_VARIABLE, ""))
        assert (container["args"], container["terminationMessagePolicy"]) == (["version"], "FallbackToLogsOnError")
        try:
            version()
        except NewerFormat as error:
            state = {"terminated": {"exitCode": 1, "message": f"error: {error}\n"}}
            pod["status"] = {"phase": "Failed", "containerStatuses": [{"state": state}]}

    def step_with_canary() -> None:
        canary = harness.kube.objects.get(("Pod", "default", "aurora-0.canary"))
        if canary is not None:
            run_canary(canary)
        if canary is None or "status" not in canary:
            step()

    monkeypatch.setattr(harness.nodes, "step", step_with_canary)
    harness.image = "node:0"
    harness.restart()
    await harness.settle()
    assert (harness.kube.read("Pod", "aurora-0")["metadata"]["uid"] != old_uid) is is_replaced
    if not is_replaced:
        assert mentioning(harness.message("World", "aurora", "Progressing"), f"version {FORMAT + 1}") == text_snapshot
        assert harness.condition("World", "aurora", "Ready")[0] == "True"


def test_the_canary_command_reports_a_newer_format_without_a_traceback(monkeypatch, capsys):
    monkeypatch.setenv(REQUIRED_FORMAT_VARIABLE, str(FORMAT + 1))
    monkeypatch.setattr("sys.argv", ["agentworld", "version"])
    monkeypatch.setattr("os._exit", sys.exit)  # Once obstore has been imported, the command would end this process.
    with pytest.raises(SystemExit) as ended:
        main()
    error = capsys.readouterr().err
    assert ended.value.code
    assert f"version {FORMAT + 1}" in error
    assert "unexpected" not in error
