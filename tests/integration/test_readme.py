"""Run the README's rules and its World without a cluster, as written, and compare the output with the README's."""

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sysconfig
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import yaml

from agentworld_cli.dev.target import dev_world_dir
from agentworld_client.submit import submit_all
from agentworld_supervisor.ports import LOOPBACK
from agentworld_supervisor.world_dir import WorldDir
from tests import readme
from tests.integration.worlds import SECONDS, LocalWorld, agents, registrations
from tests.waiting import until

HEADING = "Try the rules without a cluster"
EXAMPLE = readme.ROOT / "examples/lake"


def avoid_default_port(rules: Path) -> None:
    """Make ``agentworld dev`` use a free port, because port 8080 belongs to the developer's own worlds.

    The README's command has no --port, but it reuses the port that is recorded in the world's directory.
    """
    with socket.create_server((LOOPBACK, 0)) as probe:
        port = probe.getsockname()[1]
    directory = WorldDir(dev_world_dir(rules))
    directory.prepare()
    directory.save_entry_port(port)


@asynccontextmanager
async def first_terminal(command: str, log: Path) -> AsyncIterator[str]:
    """Run the command that starts the world, yield the URL of its gateway, and stop it as Ctrl-C would."""
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_shell(
            f"exec {command}", stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )

    def read_log() -> str:
        return log.read_text(encoding="utf-8")

    async def gateway_once_rules_are_active() -> str | None:
        assert process.returncode is None, read_log()
        match = re.search(r"(http://\S+)/#token=\S+.*agentworld submit", read_log(), re.DOTALL)
        return match and match[1]

    try:
        yield await until(gateway_once_rules_are_active, f"`{command.strip()}` suggests a first action in {log}")
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        await asyncio.wait_for(process.wait(), SECONDS)
    assert process.returncode == 0, read_log()


def matches(shown: str, output: str) -> bool:
    """Return whether the output is what the README shows, where an ellipsis stands for any text."""
    parts = [re.escape(" ".join(part.split())) for part in shown.split("…")]
    return re.fullmatch(".*".join(parts), " ".join(output.split())) is not None


@pytest.mark.quick
async def test_readme_rules_example_produces_the_documented_output(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    avoid_default_port(shutil.copytree(EXAMPLE, tmp_path / "examples/lake") / "lake.py")

    async with first_terminal(readme.code_block(HEADING, "sh"), tmp_path / "dev.log") as gateway:
        assert not gateway.endswith(":8080")
        monkeypatch.setenv("AGENTWORLD_GATEWAY", gateway)
        for command, shown in readme.transcript(HEADING):
            result = await asyncio.to_thread(
                subprocess.run, command, shell=True, capture_output=True, text=True, input="", timeout=SECONDS
            )
            report = f"$ {command}\n{result.stdout}{result.stderr}"
            assert matches(shown, result.stdout), f"README.md shows:\n{shown}\nbut the real output is:\n{report}"
            assert result.returncode == (1 if "denied" in shown else 0), report


@pytest.mark.quick
def test_readme_shows_the_files_of_its_example():
    assert (EXAMPLE / "lake.py").read_text(encoding="utf-8").endswith(readme.code_block("Write rules", "python"))
    assert (EXAMPLE / "world.yaml").read_text(encoding="utf-8") == readme.code_block("Create a world", "yaml")


async def test_readme_manifests_run_the_rules(tmp_path):
    data = {"lake.py": readme.code_block("Write rules", "python")}
    source = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "lake-src"}, "data": data}
    async with LocalWorld(tmp_path, source, *yaml.safe_load_all(readme.code_block("Create a world", "yaml"))) as world:
        await world.up()
        (ada,) = agents(1)
        async with world.client() as client:
            receipts = await submit_all(client, [*registrations([ada]), ada.act("lake.fish", {"fish": 3})], wait=True)
        assert [receipt["ok"] for receipt in receipts] == [True, True], receipts
