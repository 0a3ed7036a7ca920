"""A new user's first steps: start a world without manifests, submit an action, and reset the world."""

import json
import re
import shlex

from agentworld_supervisor.status import WorldState
from tests.integration.worlds import LocalWorld, output_of, run_cli, run_fresh_cli, run_json, world


async def list_worlds() -> list[dict]:
    return json.loads(await output_of("list", "--output", "json"))


async def check_status(gateway: str) -> None:
    assert (await run_json("status", "--gateway", gateway))["local_world"]["world"] == "aurora"
    shown = await output_of("status", "--gateway", gateway)
    assert "World aurora: running" in shown
    assert "Node aurora-gateway-0" in shown
    assert "progress idle:" in shown
    why = await output_of("consensus", "status", "--node", "aurora-0")
    assert "ok idle:" in why
    assert re.search(r"World aurora\b.* aurora-0", why)


async def test_default_world_starts_detached_and_its_suggested_commands_status_reset_and_down_work(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.chdir(tmp_path)
    tried = await run_cli("up", "--dry-run", "--port", "0")
    assert "world/aurora created (dry run)" in tried.stdout, tried.stderr
    assert not (tmp_path / "share").exists()
    local = LocalWorld(tmp_path)
    local.data = tmp_path / "share/agentworld/aurora"
    try:
        started = await run_fresh_cli("up", "--port", "0", "--detach")
        assert started.returncode == 0, started.stderr
        (before,) = await list_worlds()
        assert (before["world"], before["running"]) == ("aurora", True)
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

        await output_of("reset", "--yes")
        assert not (await list_worlds())[0]["running"]
        stopped = await run_cli("module", "list")
        assert (stopped.returncode, "connection refused" in stopped.stderr) == (3, True), stopped.stderr

        manifest = json.dumps(world(1, network={"port": 4002}))
        again = await run_cli("up", "-f", "-", "--port", "0", "--detach", "--output", "json", typed=manifest)
        assert again.returncode == 0, again.stderr
        (ignored,) = [note for note in json.loads(again.stdout)["notices"] if "no effect" in note]
        assert ignored.startswith("World aurora: spec.network.port ")
        state = WorldState.from_dict(json.loads(again.stdout))
        assert (state.phase, state.data, state.height) == ("Running", str(local.data), 0)
        assert state.genesis_hash not in started.stdout
        assert local.token not in link
        await check_status(state.gateway)

        assert "agentworld up aurora" in await output_of("down")
        assert local.note_processes() == {}
        ended = await run_cli(*commands[-1])
        assert (ended.returncode, "not running" in ended.stderr) == (3, True), ended.stderr
    finally:
        await run_cli("down", "aurora")
        await local.kill()
