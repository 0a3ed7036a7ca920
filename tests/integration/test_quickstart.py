"""A new user's first steps: start a world without manifests, submit an action, and reset the world."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from tests.integration.worlds import run_cli, run_fresh_cli

pytestmark = pytest.mark.integration


async def json_of(*words: str) -> Any:
    result = await run_cli(*words, "--output", "json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


async def test_default_world_starts_and_its_suggested_commands_and_reset_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)
    monkeypatch.chdir(tmp_path)
    tried = await run_cli("up", "--dry-run", "--port", "0")
    assert "world/aurora created (dry run)" in tried.stdout, tried.stderr
    assert not (tmp_path / "share").exists()
    commands = [["down", "aurora"]]
    try:
        started = await run_fresh_cli("up", "--port", "0", "--detach")
        assert started.returncode == 0, started.stderr
        (before,) = await json_of("list")
        assert before["running"]
        link = re.search(r"Open the web UI: (\S+/#token=\S+)\n", started.stdout)[1]
        for address in (link, before["gateway"]):
            peers = await run_cli("network", "peers", "--gateway", address)
            assert "aurora-0" in peers.stdout, peers.stderr
        words = [shlex.split(line) for line in started.stdout.splitlines() if line.startswith("  ")]
        for name, value in (part.split("=", 1) for line in words if line[0] == "export" for part in line[1:]):
            if name != "PATH":
                monkeypatch.setenv(name, value)
        commands = [line[1:] for line in words if line[0] == "agentworld"]
        assert [line[0] for line in commands] == ["keys", "submit", "status", "verify", "down"]
        for command in commands[:-1]:
            result = await run_fresh_cli(*command)
            assert result.returncode == 0, result.stderr
            assert (link in result.stdout) == (command == ["status"])

        reset = await run_cli("reset", "--yes")
        assert reset.returncode == 0, reset.stderr
        assert not (await json_of("list"))[0]["running"]
        stopped = await run_cli("module", "list")
        assert (stopped.returncode, "connection refused" in stopped.stderr) == (3, True), stopped.stderr
        again = await json_of("up", "--port", "0", "--detach")
        assert again["height"] == 0
        assert again["genesis_hash"] not in started.stdout
        assert (tmp_path / "share/agentworld/aurora/tokens/default").read_text().strip() not in link
    finally:
        ended = await run_cli(*commands[-1])
    assert ended.returncode == 0, ended.stderr
    assert f"agentworld up {before['world']}" in ended.stdout
