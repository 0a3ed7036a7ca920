"""Pausing, stepping and speeding up a local world, from the CLI, the hotkeys of ``dev``, and the web page."""

import asyncio
import os
import pty
import re
import subprocess
import termios
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_util.clock import unix_ms
from tests.browser import Chromium, Firefox
from tests.integration.pages import create_world, visiting
from tests.integration.worlds import CLI, SECONDS, LocalWorld, run_cli, verify, world
from tests.waiting import until

pytestmark = pytest.mark.integration

INN = "from agentworld import *\n@every_beat()\ndef ask(inn):\n    emit('inn.asks', fee=1)\n"


def inn(folder: Path, validators: int = 1, beat: str = "1s") -> LocalWorld:
    return create_world(folder, "inn", INN, validators=validators, genesis={"beat": beat})


async def beats_pass(client: GatewayClient, count: int) -> None:
    goal = (await client.time())["beat"] + count

    async def look() -> bool:
        return (await client.time())["beat"] >= goal

    await until(look, f"beat {goal} has come")


async def head(client: GatewayClient) -> dict[str, Any]:
    return (await client.status())["head"]


async def test_pause_blocks_beats_and_actions_until_a_step_or_restart(tmp_path, caplog):
    async with inn(tmp_path, 2) as local:
        gateway = (await local.up()).gateway
        async with connect(gateway, key=keys.generate(), agent="ada") as ada:
            await ada.register()
            client = ada.client
            await local.control().time({"do": "pause"})
            await local.settled()  # a lagging gateway would otherwise receive beats during the pause
            beat = (await local.control().time({"do": "step"}))["beat"]
            before = await head(client)

            client.patience = 2  # much shorter than the pause
            walking = asyncio.create_task(ada.act("agent.move", to=[3, 4]))
            async with GatewayClient(gateway, patience=0) as hasty:
                for _ in range(3):  # long enough that an unpaused world would be reported as stalled
                    with pytest.raises(GatewayError, match=r"paused.*agentworld time run"):
                        await hasty.submit([ada.agent.act("agent.move", {"to": [9, 9]})])
            assert not walking.done()
            assert caplog.text.count("paused; actions") == 1
            assert await head(client) == before
            for name in local.validators():
                async with local.client(name) as node:
                    verdict = (await node.consensus())["verdict"]
                assert (verdict["stalled"], verdict["message"][:6]) == (False, "paused")
            assert not (await local.control().world()).problems

            stepped = await run_cli("time", "step", "--gateway", gateway)
            assert re.fullmatch(rf".*paused.* beat {beat + 1}\n", stepped.stdout), stepped.stderr
            assert (await walking).ok
            assert (await head(client))["time_ms"] == (await client.value("beat"))["due_ms"] - 1000
            assert (await head(client))["time_ms"] <= before["time_ms"] + 1000, "a step is one beat of time"

            client.patience = SECONDS
            walking = asyncio.create_task(ada.act("agent.move", to=[5, 6]))
            await local.down()
            await local.up()
            assert (await walking).ok, "a world that is started again runs"
            await beats_pass(client, 1)
        await verify(gateway, "--replay")


@pytest.mark.long  # the test of the page also speeds a world up
async def test_fast_world_runs_ahead_of_the_wall_clock_and_continues_after_a_restart(tmp_path):
    async with inn(tmp_path, 4, beat="10s") as local:
        gateway = (await local.up()).gateway
        async with connect(gateway, key=keys.generate(), agent="ada") as ada:
            await ada.register()
            fast = await run_cli("time", "--speed", "10", "--gateway", gateway)
            assert re.fullmatch(r".*running 10 times.*\n", fast.stdout), fast.stderr

            async def is_ahead() -> bool:
                await ada.act("agent.move", to=[1, 1])  # actions must not postpone beats
                return (await head(ada.client))["time_ms"] > unix_ms() + 80_000

            await until(is_ahead, "it is further ahead than clocks may differ")
            assert "ahead of this node's clock" not in local.logs()
            await local.down()
            await local.up()
            assert (await ada.client.time())["speed"] == 1
            beat = (await ada.client.time())["beat"]

            async def has_beat() -> bool:
                await ada.act("agent.move", to=[2, 2])
                return (await ada.client.time())["beat"] > beat

            await until(has_beat, "a beat has come among the actions")
        await verify(gateway, "--replay")


async def test_time_control_takes_the_default_token_and_opens_nothing_else(tmp_path):
    tokens = [{"name": name, "role": "Submit"} for name in ("default", "team")]
    manifest = world(1, gateway={"access": {"tokens": tokens}})
    async with LocalWorld(tmp_path, manifest) as local, aiohttp.ClientSession() as session:
        gateway = (await local.up()).gateway
        team = (local.data / "tokens/team").read_text().strip()
        async with GatewayClient(gateway) as client, GatewayClient(gateway, token=team) as other:
            assert [(await each.time())["may_control"] for each in (client, other)] == [True, False]
            control = (await client.time())["control"]

            async def send(
                url: str, wish: object = None, *, token: str = local.token, origin: str = gateway, method: str = "POST"
            ) -> tuple[int, str | None]:
                headers = {"Origin": origin} | ({"Authorization": f"Bearer {token}"} if token else {})
                async with session.request(method, url, json=wish, headers=headers) as answer:
                    return answer.status, answer.headers.get("Access-Control-Allow-Origin")

            url, pause = f"{control}/v1/time", {"do": "pause"}
            for token in ("", team, "tökén"):
                assert await send(url, pause, token=token) == (403, gateway)
            assert await send(url, token="", method="OPTIONS") == (204, gateway)
            for origin in ("null", "https://example.org", "http://127.0.0.1:1", f"{gateway}.example.org"):
                assert await send(url, token="", origin=origin, method="OPTIONS") == (403, None)
            for path in ("world", "apply", "share", "revoke", "stop"):
                for method in ("GET", "POST", "OPTIONS"):
                    assert await send(f"{control}/v1/{path}", {}, method=method) == (403, None)
            assert await send(f"{gateway}/v1/time", pause) == (405, None), "all that a proxy reaches"
            for wrong in ([], {"do": "fly"}, {"do": []}, {"speed": 3}, {"speed": True}, {"speed": 2.0}, {"more": 1}):
                assert await send(url, wrong) == (400, gateway)
            assert not (await client.time())["paused"]
            by_name = gateway.replace("127.0.0.1", "localhost")
            assert await send(url, {"do": "step"}, origin=by_name) == (200, by_name)
            assert (await client.time())["paused"]
        wrong = await run_cli("time", "fly", "--gateway", gateway)
        assert (wrong.returncode, "pause, step, run" in wrong.stderr) == (1, True), wrong.stderr
    nowhere = await run_cli("time", "pause", "--gateway", gateway)
    assert (nowhere.returncode, "on this machine" in nowhere.stderr) == (1, True), nowhere.stderr


@pytest.mark.parametrize("browser", [Chromium, pytest.param(Firefox, marks=pytest.mark.long)])
async def test_page_pauses_steps_and_speeds_up_the_world(tmp_path, browser):
    async with visiting(inn(tmp_path), browser) as (seen, site):
        await seen.open(site.link)
        await seen.click("#pause", "Pause world")
        await seen.shows("#pace", "Paused after beat")
        beat = (await site.local.control().time({"do": "step"}))["beat"]
        await seen.shows("#pace", f"Paused after beat {beat}")
        await seen.click("#step")
        await seen.shows("#pace", f"Paused after beat {beat + 1}")
        await seen.run("{ faster.value = 5; faster.dispatchEvent(new Event('change')); }")
        await seen.click("#pause", "Resume world")
        await seen.shows("#pace", "5\N{MULTIPLICATION SIGN}")


async def test_dev_hotkeys_control_time_and_rules_reload_during_a_pause(tmp_path):
    rules = tmp_path / "inn.py"
    rules.write_text(INN)
    ours, its = pty.openpty()
    os.set_blocking(ours, False)
    usual, screen = termios.tcgetattr(its), bytearray()
    env = {name: value for name, value in os.environ.items() if not name.startswith("AGENTWORLD_")}
    env |= {"XDG_DATA_HOME": str(tmp_path / "share"), "NO_COLOR": "1"}
    words = ["setsid", "--ctty", *CLI, "dev", str(rules)]
    process = await asyncio.to_thread(subprocess.Popen, words, stdin=its, stdout=its, stderr=its, env=env)

    async def says(text: str, *, after: bytes = b"") -> None:
        async def look() -> bool:
            try:
                screen.extend(os.read(ours, 65536))
            except BlockingIOError:
                assert process.poll() is None, screen.decode()
            return text.encode() in screen

        os.write(ours, after)
        await until(look, f"it says {text!r}")

    try:
        await says("keys: space")
        await says('inn.asks {"fee": 1}')
        await says("the world is paused after beat", after=b" ")
        rules.write_text(INN.replace("fee=1", "fee=2"))
        await says("inn 1.0.1 is active")
        assert b'{"fee": 2}' not in screen
        await says('inn.asks {"fee": 2}', after=b"s")
        await says("will run 2 times", after=b"+")
        await says("running 2 times", after=b" ")
        # After Ctrl-Z and fg, the terminal has the shell's settings again.
        termios.tcsetattr(its, termios.TCSANOW, usual)
        await says("normal speed", after=b"-")
        screen.clear()
        await says("the world is paused", after=b" ")
        os.write(ours, b"\x03")
        assert await asyncio.to_thread(process.wait, 60) == 0
        assert termios.tcgetattr(ours) == usual
    finally:
        process.terminate()
        await asyncio.to_thread(process.wait, 60)
        os.close(ours)
        os.close(its)
