"""The web page shows only true numbers and results, whatever its users do and whatever happens to the world.

``PAGE_SEED=7`` runs that seed instead of the fixed one, and ``PAGE_STEPS=300`` sets the number of steps.
"""

import contextlib
import os
import random
from pathlib import Path

import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from tests.browser import Chromium, page
from tests.integration.pages import join
from tests.integration.random_page.market import Truth, create_market
from tests.integration.random_page.panels import CHECKS
from tests.integration.random_page.walk import BOTS, PLAYER, Tab, Walk, draw_steps

pytestmark = pytest.mark.integration

SEED, STEPS = int(os.environ.get("PAGE_SEED", "22")), int(os.environ.get("PAGE_STEPS", "100"))
LONG_STEPS, EARLIER_DEALS = 250, 20


async def take_steps(folder: Path, seed: int, count: int) -> Walk:
    async with contextlib.AsyncExitStack() as stack:
        first = await stack.enter_async_context(page(folder, Chromium))
        second = await stack.enter_async_context(first.another_tab())
        local = await stack.enter_async_context(create_market(folder))
        gateway = (await local.up()).gateway
        truth = Truth(await stack.enter_async_context(local.client("aurora-gateway-0")))
        bots = [await stack.enter_async_context(connect(gateway, key=keys.generate(), agent=name)) for name in BOTS]
        for bot in bots:
            await bot.register()
        # With another origin, the owner's page does not find the player's key.
        owner = Tab(first, f"{gateway.replace('127.0.0.1', 'localhost')}/#token={local.token}")
        player = Tab(second, f"{gateway}/#token={(local.data / 'tokens/players').read_text().strip()}")
        walk, rng = Walk(local, truth, bots=bots, owner=owner, player=player), random.Random(seed)
        for _ in range(EARLIER_DEALS):
            await walk.deal(rng)
        await player.open()
        await join(second, PLAYER)
        await second.shows("#view", "gold")
        await owner.open()
        try:
            for step in draw_steps(seed, count):
                await walk.take(step)
            await walk.finish()
            assert not first.faults
        except Exception as error:
            error.add_note("\n".join([f"PAGE_SEED={seed} PAGE_STEPS={count} has taken these steps:", *walk.log]))
            raise
        return walk


async def test_page_shows_only_true_numbers_and_results_during_random_steps(tmp_path):
    walk = await take_steps(tmp_path, SEED, STEPS)
    assert walk.checked == set(CHECKS), "the steps have not reached every panel"


@pytest.mark.long
async def test_new_steps_find_nothing_untrue_on_the_page(tmp_path, new_seed):
    await take_steps(tmp_path, new_seed, LONG_STEPS)
