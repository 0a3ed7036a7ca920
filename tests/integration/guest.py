"""Scenario: a browser on another host joins a world through a share link.

``test_sharing.py`` runs this program in its own network namespaces, which have no route to the outside.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.browser import WholeChromium, page
from tests.integration.blackbox.isolation import is_inside
from tests.integration.blackbox.machines import NAMESPACES, open_network, run
from tests.integration.pages import join
from tests.integration.worlds import CLI

HOST = "198.18.0.10"
THERE = ("nsenter", f"--net={NAMESPACES / 'host'}")


class Guest(WholeChromium):
    @staticmethod
    def options(profile: Path) -> list[str]:
        return [option.replace("EXCLUDE", f"EXCLUDE {HOST}, EXCLUDE", 1) for option in WholeChromium.options(profile)]


def on_the_host(*words: str) -> str:
    return subprocess.run([*THERE, *CLI, *words], stdout=subprocess.PIPE, text=True, check=True).stdout


def plug_in_the_host() -> None:
    open_network()
    run("ip", "netns", "add", "host")
    run("ip", "link", "add", "port", "type", "veth", "peer", "name", "eth0", "netns", "host")
    run("ip", "link", "set", "port", "master", "hub", "up")
    run(*THERE, "ip", "addr", "add", f"{HOST}/24", "dev", "eth0")
    for device in ("eth0", "lo"):
        run(*THERE, "ip", "link", "set", device, "up")


async def visit(folder: Path, links: dict[str, str]) -> None:
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientConnectorError):
            await session.get(f"http://{HOST}:8080/v1/status")
    async with page(folder, Guest) as seen:
        await seen.open(f"https://{HOST}:8443/")
        await seen.shows("#details-button", "")  # on the browser's certificate warning
        await seen.waits_for("document.readyState === 'complete'", "the warning takes clicks")
        await seen.click("#details-button")
        await seen.click("#proceed-link")
        await seen.shows("body", "invitation link")

        await seen.open(links["play"])
        await seen.shows("#world", "aurora")
        assert await seen.run("location.href + document.cookie") == f"https://{HOST}:8443/"
        seen.problems.clear()
        await seen.click("#act", "Join")
        async with seen.submitting_over_a_socket():
            await join(seen, "ivy")
        await seen.shows("#agents > div", "ivy")
        await seen.shows("#details-title", "ivy")
        await seen.run("document.querySelector('#map').focus()")
        await seen.press("ArrowRight")
        await seen.put("#details [name=to]", "ada")
        await seen.put("#details [name=body]", "hello from afar")
        await seen.click("#details button", "Sign and submit")
        await seen.shows("#events li", "wrote to ada: hello from afar")
        assert not seen.problems

        await seen.open(links["look"])
        await seen.shows("#events li", "hello from afar")
        assert await seen.run("document.querySelector('#act').hidden")
        await seen.click("#events button", "hello from afar")
        await seen.shows("#details .command", "--gateway LINK")
        await seen.shows("#details", "Replace LINK")


def main(folder: Path) -> None:
    assert is_inside()
    os.environ["XDG_DATA_HOME"] = str(folder / "home")
    os.environ.pop("AGENTWORLD_SHARE_AT", None)
    plug_in_the_host()
    gateway = ("--gateway", "http://127.0.0.1:8080")
    links = json.loads(on_the_host("up", "--detach", "--share", "--data", str(folder / "world"), "-o", "json"))[
        "shared"
    ]
    assert links["play"].startswith(f"https://{HOST}:8443/invite/")
    on_the_host("submit", *gateway, "--agent", "ada", "agent.register", '{"position": [0, 0]}')
    asyncio.run(visit(folder, links))
    (moved,) = map(json.loads, on_the_host("events", "agent.moved", *gateway, "-o", "json").splitlines())
    assert moved["agent_id"] == "ivy"
    on_the_host("down", "--data", str(folder / "world"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
