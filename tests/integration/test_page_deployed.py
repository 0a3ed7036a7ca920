"""The web page of a world with several validators and a pruned history: for its owner, and behind a reverse proxy."""

from pathlib import Path

import pyrage
import pytest
from yarl import URL

from agentworld_client import keys
from agentworld_client.agent import ConnectedAgent, connect
from agentworld_client.bucket.layout import PAGE_ROWS
from agentworld_supervisor.ports import free_port
from tests.browser import Chromium, Page, page
from tests.integration.buckets import SECRET, object_store, serving
from tests.integration.pages import create_world, verify
from tests.integration.test_pruning import SNAPSHOT_INTERVAL, wait_until_pruned
from tests.integration.test_sharing import behind_proxy
from tests.integration.worlds import LocalWorld
from tests.system_packages import provide

pytestmark = pytest.mark.integration

BANK = """from agentworld import on, rows

accounts = rows("accounts")


@on("bank.set")
def set_gold(state, action, gold: int):
    accounts[action.actor] = {"gold": gold}
"""
VALIDATORS = ["aurora-0", "aurora-1", "aurora-2"]
HIGH, LOW, LAST = 228, 4, 77


def create_bank(folder: Path, bucket_port: int) -> LocalWorld:
    storage = {"snapshotInterval": SNAPSHOT_INTERVAL, "retainSnapshots": 1, "pruneToBucket": True}
    spec = {
        "consensus": {"blockInterval": "10ms"},
        "storage": {"objectStore": object_store(bucket_port), **storage},
        "backup": {"recipients": [str(pyrage.x25519.Identity.generate().to_public())], "recoveryPoint": "1s"},
    }
    return create_world(folder, "bank", BANK, SECRET, validators=len(VALIDATORS), **spec)


async def test_page_reads_pruned_blocks_for_the_owner_and_for_guests_behind_a_proxy(tmp_path):
    if missing := provide({"caddy": "caddy"}):
        pytest.skip(missing)
    port = free_port()
    with serving(tmp_path, port):
        async with create_bank(tmp_path, port) as local:
            gateway = (await local.up()).gateway
            async with connect(gateway, key=keys.generate(), agent="ada") as ada:
                await ada.register()
                peak = await ada.act("bank.set", gold=HIGH)
                receipt = await ada.act("bank.set", gold=LOW)
                while receipt.height <= PAGE_ROWS + SNAPSHOT_INTERVAL:
                    receipt = await ada.act("bank.set", gold=100 + receipt.height % 7)
                await ada.act("bank.set", gold=LAST)
                await wait_until_pruned(local, *VALIDATORS)
                async with page(tmp_path, Chromium) as seen:
                    await seen.open(f"{gateway}/#token={local.token}")
                    await check_history(seen, gateway, peak.height)
                    async with behind_proxy(local, tmp_path) as links:
                        await seen.call("Security.setIgnoreCertificateErrors", ignore=True)  # Caddy has its own CA
                        await seen.open(links["look"])
                        await check_history(seen, str(URL(links["look"]).origin()), peak.height)
                        await check_playing(seen, links["play"], ada)
                    assert not seen.faults


async def check_history(seen: Page, address: str, peak_height: int) -> None:
    """Chart, rewind, verify and compare blocks that no node has any more."""
    await seen.click("#modules td button", f"{LAST}")
    await seen.shows("#details .chart:not(.partial)", f"last {LAST} high {HIGH} low {LOW}")

    await seen.open(f"{address}/#{peak_height}&row=bank/accounts/ada")
    await seen.shows("#details", f"gold {HIGH}")
    await verify(seen, f"Block {peak_height}", "aurora-")

    await seen.open(f"{address}/#block={peak_height}")
    await seen.shows("#details", "bank.set", f"gold {HIGH}", "proposed", *VALIDATORS)

    await seen.open(f"{address}/#{peak_height}-{peak_height + 1}")
    await seen.shows("#changes li", f"gold {HIGH} → {LOW}")


async def check_playing(seen: Page, link: str, ada: ConnectedAgent) -> None:
    """The proxy passes on the stream of blocks without delay, and the socket for actions."""
    await seen.open(link)
    await seen.shows("#world", "aurora")
    assert await seen.run("location.href") == f"{URL(link).origin()}/"
    await seen.click("#modules td button", f"{LAST}")
    await seen.shows("#details .chart", f"last {LAST}")
    await ada.act("bank.set", gold=999)
    await seen.shows("#details .chart", "last 999 high 999")
    await seen.click("#act", "Join")
    async with seen.submitting_over_a_socket():
        await seen.click("#join-form button")
    await seen.shows("#events li:first-child", "joined")
