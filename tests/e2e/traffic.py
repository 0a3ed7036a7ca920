"""Background traffic for fault tests, and checks of the ledger against the actions that were acknowledged."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Sequence
from types import TracebackType
from typing import Any

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.player import agent_of_token, identify_world
from agentworld_client.submit import Agent, submit_all
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import ActionEnvelope
from tests.e2e.kube import TIMEOUT_SECONDS

PAUSE_SECONDS = 0.5
BATCH = 5
MAX_ROUNDS = 2000


async def commit(client: GatewayClient, actions: Sequence[ActionEnvelope]) -> list[str]:
    """Submit actions, wait until they are committed, and return their ids. Fail if one is rejected."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        receipts = await submit_all(client, actions, wait=True)
        # A gateway responds after 30 seconds even if the actions are still pending. Resubmission is idempotent.
        while any(item.get("status") == "pooled" for item in receipts):
            receipts = await submit_all(client, actions, wait=True)
    assert all(item.get("status") == "committed" and item["ok"] for item in receipts), receipts
    return [item["action_id"] for item in receipts]


class Traffic:
    """Submits small batches of actions from a background thread, and waits for each batch.

    ``committed`` holds the ids of the acknowledged actions, and ``refused`` the error messages. ``options`` are
    passed to GatewayClient.
    """

    def __init__(self, url: str, **options: Any):
        self._url = url
        self._options = {"patience": TIMEOUT_SECONDS, **options}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._act()), name="traffic")
        self.committed: list[str] = []
        self.refused: list[str] = []

    def __enter__(self) -> Traffic:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()

    async def _act(self) -> None:
        async with GatewayClient(self._url, **self._options) as client:
            world = await identify_world(client)
            agent = Agent(keys.generate(), world_id=world.world_id, actor_id=agent_of_token(world) or _fresh_name())
            await self._submit(client, agent, "agent.register", {"position": [0, 0]}, 1)
            for turn in range(MAX_ROUNDS):
                if self._stop.is_set():
                    return
                await self._submit(client, agent, "agent.move", {"to": [turn, turn]}, BATCH)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _submit(self, client: GatewayClient, agent: Agent, kind: str, payload: dict[str, object], n: int) -> None:
        actions = [agent.act(kind, payload) for _ in range(n)]  # type: ignore[arg-type]
        try:
            receipts = await submit_all(client, actions, wait=True)
        except AgentWorldError as error:
            self.refused.append(str(error))
            return
        self.committed += [item["action_id"] for item in receipts if item.get("status") == "committed"]
        self.refused += [str(item["error"]) for item in receipts if "error" in item]


async def count_in_ledger(url: str, **options: Any) -> Counter[str]:
    """Return how often each action id occurs in the ledger that a gateway serves, in the ledger's order."""
    counts: Counter[str] = Counter()
    async with GatewayClient(url, patience=TIMEOUT_SECONDS, **options) as client:
        height = 1
        while bundles := await client.blocks(height):
            for bundle in bundles:
                counts.update(action.action_id for action in bundle.batch.actions)
            height += len(bundles)
    return counts


async def block_gap_before_term(url: str, term: int) -> float:
    """Return the seconds between the first block of ``term`` or later and its parent, by their timestamps."""
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        height, parent_time_ms = 1, 0
        while bundles := await client.blocks(height):
            for block in (bundle.block for bundle in bundles):
                if block.term >= term:
                    return (block.timestamp_ms - parent_time_ms) / 1000
                parent_time_ms = block.timestamp_ms
            height += len(bundles)
    raise AssertionError(f"no block has term {term} or a higher one")


def assert_each_once(url: str, acknowledged: list[str], **options: Any) -> None:
    """Assert that every acknowledged action is in the ledger, and that no action is in it twice."""
    counts = asyncio.run(count_in_ledger(url, **options))
    missing = [action_id for action_id in acknowledged if counts[action_id] == 0]
    assert not missing, f"{len(missing)} of {len(acknowledged)} committed actions are not in the ledger: {missing[:3]}"
    duplicates = [action_id for action_id, count in counts.items() if count > 1]
    assert not duplicates, f"in the ledger more than once: {duplicates[:3]}"


def assert_in_order(url: str, acknowledged: list[str], **options: Any) -> None:
    """Assert that the actions of one ``Traffic`` are in the ledger once each, and in the order of their submission."""
    own, counts = set(acknowledged), asyncio.run(count_in_ledger(url, **options))
    assert [action_id for action_id in counts.elements() if action_id in own] == acknowledged


def _fresh_name() -> str:
    return f"agent-{keys.generate().key_id[:12]}"
