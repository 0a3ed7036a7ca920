"""Werewolf with the links of ``agentworld share --player``: in Chromium, in Python and in the TypeScript client."""

import asyncio
import json
import ssl
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Any

from agentworld_client import keys
from agentworld_client.agent import connect
from tests.browser import Chromium, Page, page
from tests.disruptive_player import EXPECTED_REFUSALS, disrupting
from tests.integration.node.test_werewolf import VILLAGE, manifests
from tests.integration.pages import PROMPT, submit
from tests.integration.test_typescript_access import run
from tests.integration.worlds import LocalWorld, resource, run_cli
from tests.prerequisites import needs_nodejs
from tests.unit.node.material import signer
from tests.waiting import until

READ_ROLE = r"view.innerText.match(/my_role\s+(werewolf|seer|villager)/)[1]"


async def share(local: LocalWorld, *options: str) -> Any:
    result = await run_cli("share", "--data", str(local.data), "--output", "json", *options)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


async def act(player: Any, kind: str, /, **payload: str) -> None:
    """Submit an action through the form of a page or through a Python client, and wait for its commit."""
    if not isinstance(player, Page):
        await player.act(kind, **payload)
        return
    await submit(player, kind, **payload)
    await player.shows("#action-form .good")


async def read_role(player: Any) -> str:
    if isinstance(player, Page):
        return await player.waits_for(READ_ROLE, "the page shows its player's role")
    return (await player.view())["views"]["werewolf"]["my_role"]


async def play_phase(players: Mapping[str, Any], roles: Mapping[str, str]) -> None:
    """Let all living players choose a werewolf by day, and another player at night. The pages live longest."""
    game = (await players[VILLAGE[-1]].view())["views"]["werewolf"]
    is_day = game["phase"] == "day"
    target = max(name for name in game["living"] if (roles[name] == "werewolf") == is_day)

    async def choose(player: Any) -> None:
        if not isinstance(player, Page):
            return await act(player, "werewolf.choose", player=target)
        await player.shows("#view", f"phase {game['phase']}", f"round {game['round']}")
        assert not await player.run("document.querySelector('#action-form .good:not(.old)') !== null")
        return await act(player, "werewolf.choose", player=f"{target.title()} ")  # as a phone's keyboard types it

    await asyncio.gather(*(choose(players[name]) for name in game["living"]))


def assignment(agent_id: str, **change: Any) -> dict[str, Any]:
    return resource("AgentKey", agent_id, world="aurora", agentId=agent_id, **change)


@needs_nodejs
async def test_two_browsers_and_five_programs_finish_a_game_while_an_eighth_player_is_banned(tmp_path):
    async with LocalWorld(tmp_path, *manifests()) as local, AsyncExitStack() as stack:
        await local.up()
        shared = await share(local, "--at", "127.0.0.1", "--player", ",".join([*VILLAGE, "mallory", "ivy"]))
        links = {ticket["agent"]: ticket["link"] for ticket in shared["tickets"]}
        certificate = (await share(local, "--certificate"))["certificate"]
        pages: dict[str, Chromium] = {}
        for name in VILLAGE[:2]:
            tab = await stack.enter_async_context(page(tmp_path / name, Chromium, Chromium.trust_option(certificate)))
            pages[name] = tab
            await tab.open(links[name])
        programs = {
            name: await stack.enter_async_context(connect(links[name], key=signer(name))) for name in VILLAGE[2:]
        }
        await asyncio.gather(*(program.register() for program in programs.values()))
        players = {**pages, **programs}
        await asyncio.gather(*(tab.shows("#details-title", name) for name, tab in pages.items()))
        await pages["ada"].shows("#action-form #next-step")

        url, _, ticket = links["mallory"].partition("#token=")
        async with disrupting(url, ticket, victim="ada", tls=ssl.create_default_context(cadata=certificate)) as mallory:
            await asyncio.gather(*(act(player, "werewolf.join") for player in players.values()))
            roles = {name: await read_role(player) for name, player in players.items()}
            for _ in range(3):
                await play_phase(players, roles)
            assert mallory.refusals == EXPECTED_REFUSALS
            assert [tab.problems for tab in pages.values()] == [[], []], "no request of a page has failed"

            # The eighth player opens its link on a second device, which gets access only when the organizer agrees.
            device = await stack.enter_async_context(pages["bob"].another_tab())
            await device.open(links["mallory"])
            await device.shows("#other-key button", "Copy")
            public_key = await device.run("document.querySelector('#other-key code').innerText")
            await local.apply(*manifests(assignment("mallory", banned=True)))
            await until(lambda: mallory.is_banned, "the gateway refuses the banned player")
            await device.shows(PROMPT, "mallory is banned")

        await play_phase(players, roles)
        for tab in pages.values():
            await tab.shows("#view", "winner village")

        await local.apply(*manifests(assignment("mallory", publicKey=public_key)))
        await device.open(links["mallory"])
        await device.shows(PROMPT, "revoked", "new link")
        (new_ticket,) = (await share(local, "--player", "mallory"))["tickets"]
        await device.open(new_ticket["link"])
        await device.shows("#sight-title", "mallory")

        keys.save(signer("cy"), tmp_path / "cy.pem")
        await device.open(links["cy"])
        await device.shows("#key-file-form")
        await device.give("#key-file-form input", tmp_path / "cy.pem")
        await device.click("#key-file-form button")
        await device.shows("#view", roles["cy"])

        # A browser takes over an agent from a program, without a reload.
        program = f"""
const [gateway, keyFile] = {json.dumps([links["ivy"], str(tmp_path / "ivy.pem")])};
print(await failure(connect({{ gateway: gateway.replace(/\\.[\\w-]{{43}}#/, `.${{"A".repeat(43)}}#`), keyFile }})));
const ivy = await connect({{ gateway, keyFile }});
print(await failure(ivy.register()));
"""
        forged, registration = await run(program)
        assert "does not match the fingerprint" in forged
        assert registration == "no error"
        await device.open(links["ivy"])
        await device.shows("#other-key", "ivy")
        public_key = await device.run("document.querySelector('#other-key code').innerText")
        await local.apply(*manifests(assignment("ivy", publicKey=public_key)))
        await device.put("#kind", "")
        await device.put("#other-kind", "agent.move")
        await device.put("#action-form textarea", '{"to": [3, 4]}')
        await device.click("#action-form button")
        await device.shows("#action-form .good")
        advice = (await run(program))[1]
        assert "AgentKey" in advice
        assert keys.load(tmp_path / "ivy.pem").public_key.hex() not in advice, "the replaced key may have been stolen"
        assert [text for text in device.problems if not text.startswith("Failed to load resource")] == []

        await share(local, "--renew")
        await pages["ada"].shows("main", "invitation link")
