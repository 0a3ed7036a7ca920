"""Playing on the web page in a real browser: several agents, messages, leaving, and importing keys."""

import contextlib

from agentworld_client import keys
from agentworld_client.access.own_worlds import DEFAULT_TOKEN_FILE
from agentworld_client.agent import connect
from tests.browser import Page
from tests.integration.pages import confirm, join, submit, visiting
from tests.integration.worlds import LocalWorld, resource, run_cli, world
from tests.waiting import until


async def switch(seen: Page, name: str) -> None:
    await seen.shows("#who", name)
    await seen.run(f"{{ who.value = '{name}'; who.dispatchEvent(new Event('change')); }}")
    await seen.shows("#act", name)


async def test_agents_in_one_browser_exchange_messages_and_one_leaves(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1))) as (seen, site):
        await seen.open(site.link)
        await seen.click("#act")
        await seen.shows("#join-form small", "Safari")
        await seen.run("navigator.storage.persist = async () => (window.isPersisted = true), true")
        await join(seen, "Ivy ", icon="🦊", color="teal")  # capitalized and with a trailing space, as on a phone
        await seen.shows("#details-title", "ivy")
        assert await seen.run("`${who.value} ${window.isPersisted}`") == "ivy true"
        await seen.click("#add-agent")
        await join(seen, "timo")
        await seen.shows("#details-title", "timo")
        await submit(seen, to="Ivy ", body="is it you?")
        await seen.shows("#act", "timo · 1")
        assert await seen.run("document.title") == "(1) aurora"

        await switch(seen, "ivy")
        await seen.shows("#mail li", "timo is it you?")
        await seen.click("#mail button")
        await submit(seen, body="it is")
        await seen.shows("#who", "timo · 1")
        await seen.open(site.gateway)
        await seen.click("#act", "ivy · 1")
        await seen.shows("#who", "timo · 1")

        async with site.agent("ada") as ada:
            (look,) = await ada.client.state_entries("object/")
            assert (look["key"], look["value"]["data"]) == ("object/ivy", {"icon": "🦊", "color": "teal"})

        await confirm(seen, "#leave")
        await seen.shows("#notice[data-topics=me]", "ivy")
        await seen.shows("#details-title", "timo")
        await seen.click("#add-agent")
        await join(seen, "ivy")
        await seen.shows("#details-title", "ivy")


async def test_stale_agent_lookup_does_not_undo_later_changes(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1))) as (seen, site):
        await seen.open(site.link)
        await seen.click("#act")
        await join(seen, "ivy")
        await seen.click("#add-agent")
        await join(seen, "timo")
        await seen.shows("#details-title", "timo")
        await seen.hold("agent/timo", most=1)
        await confirm(seen, "#leave")
        await seen.shows("#notice[data-topics=me]", "timo")  # the page learns this from its second request
        await seen.click("#add-agent")
        await join(seen, "rosa")
        await seen.shows("#details-title", "rosa")
        await seen.click("#add-agent")
        await seen.put("#details input", "una")
        await seen.run("release()")
        await seen.click("#join-form button")
        await seen.shows("#details-title", "una")
        await seen.shows("#who", "rosa")


async def test_importing_a_key_file_finds_the_agents_that_use_it(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    async with visiting(LocalWorld(tmp_path, world(1)), may_lose_requests=True) as (seen, site):
        keys.save(keys.generate(), tmp_path / "folk.pem")
        async with (
            connect(site.gateway, key=tmp_path / "folk.pem", agents=["bob", "eve"]) as folk,
            connect(site.gateway, agent="worker-3") as worker,
        ):
            for one in (*folk, worker):
                await one.register(5, 5)
            (kept,) = (tmp_path / "home/agentworld/.agents").glob("aurora-*/worker-3.pem")
            (tmp_path / "other.pem").write_text("no key")
            await seen.open(site.link)
            await seen.click("#act")
            for file, shown in ((tmp_path / "other.pem", ["#join-form .bad", "Ed25519"]), (kept, ["#add-agent"])):
                await seen.shows("#join-form button")
                await seen.give("#details input[type=file]", file)
                await seen.click("#join-form button")
                await seen.shows(*shown)
            await seen.shows("#act", "worker-3")
            await seen.click("#add-agent")
            await seen.give("#details input[type=file]", tmp_path / "folk.pem")
            await seen.click("#join-form button")
            await switch(seen, "eve")
            await seen.run("document.querySelector('#map').focus()")
            await seen.press("ArrowUp")

            async def has_walked() -> bool:
                return (await worker.client.state_entries("agent/eve"))[0]["value"]["position"] == [5, 6]

            await until(has_walked, "eve has walked")
            assert len(await worker.client.state_entries("agent/")) == 3
            assert not seen.problems

            await switch(seen, "worker-3")
            await worker.rekey()
            await seen.shows("#notice[data-topics=me]", "worker-3", "key")
            await seen.click("#add-agent")
            (replaced,) = kept.parent.glob("worker-3.previous-*.pem")
            await seen.give("#details input[type=file]", replaced)
            await join(seen, "worker-3")
            await seen.shows("#join-form .bad", "worker-3")
            assert "AgentKey" not in await seen.run("details.innerText"), "a thief may have the key in the file"
            await seen.run("details.querySelector('input[type=file]').value = ''")
            await seen.click("#join-form button")
            await seen.shows("#join-form .bad", "AgentKey")
            public_key = await seen.run("details.innerText.match(/[0-9a-f]{64}/)[0]")
            assignment = resource("AgentKey", "worker-3", world="aurora", agentId="worker-3", publicKey=public_key)
            await site.local.apply(world(1), assignment)
            await seen.click("#join-form button")
            await seen.shows("#details-title", "worker-3")
            await seen.run("governance.click()")
            await seen.click("#events button", "created proposal")
            await seen.shows("#details tr", "worker-3", public_key)
            await seen.click("#act")
            await site.local.apply(
                world(1), resource("AgentKey", "worker-3", world="aurora", agentId="worker-3", banned=True)
            )
            await seen.shows("#notice[data-topics=me]", "worker-3", "banned")


async def test_agent_keys_carry_over_to_another_origin_and_to_a_fork(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    async with visiting(LocalWorld(tmp_path, world(1)), may_lose_requests=True) as (seen, site):
        by_name = site.gateway.replace("127.0.0.1", "localhost")
        await seen.open(site.link)
        await seen.click("#act")
        await join(seen, "rosa")
        await seen.shows("#add-agent")  # her key has been stored by now

        await seen.open(f"{by_name}/#token={site.local.token}")
        await seen.click("#act")
        await seen.shows("#import-form button")
        await seen.put("[name=address]", site.gateway)
        for answer, shown in (("no", "#import-form .bad"), ("yes", "#add-agent")):
            await seen.click("#import-form button")
            async with seen.popup(site.gateway) as other:
                await other.shows("dialog", by_name, "rosa")
                button = f"document.querySelector('dialog button[value={answer}]')"
                with contextlib.suppress(ConnectionError):  # the window closes
                    await other.run(f"{button}.click()")
            await seen.shows(shown)

        fork = ("--data", str(tmp_path / "fork"))
        assert (await run_cli("fork", "--as", "taxed", "-g", site.gateway, *fork)).returncode == 0
        await site.local.down()
        try:
            assert (await run_cli("up", "--detach", "--port", site.gateway.rpartition(":")[2], *fork)).returncode == 0
            token = (tmp_path / "fork" / DEFAULT_TOKEN_FILE).read_text().strip()
            await seen.open(f"{by_name}/#token={token}")
            await seen.shows("#world", "taxed")
            await seen.click("#act", "rosa")
            await seen.click("#action-form button")
            await seen.shows("#action-form [role=status].good", "block")
        finally:
            await run_cli("down", *fork)
