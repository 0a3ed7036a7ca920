"""Safety checks that hold under any fault: no lost or duplicated action, no fork, and no decreasing term."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence

from agentworld_client.gateway import GatewayClient
from agentworld_core.ledger.block import block_hash_of
from tests.e2e.kube import TIMEOUT_SECONDS


async def chain_at(url: str) -> tuple[dict[int, str], list[int], Counter[str]]:
    """Read a node's chain and return the block hashes by height, each block's term, and the action id counts."""
    hashes: dict[int, str] = {}
    terms: list[int] = []
    actions: Counter[str] = Counter()
    async with GatewayClient(url, patience=TIMEOUT_SECONDS) as client:
        height = 1
        while bundles := await client.blocks(height):
            for bundle in bundles:
                hashes[bundle.block.height] = block_hash_of(bundle.block)
                terms.append(bundle.block.term)
                actions.update(action.action_id for action in bundle.batch.actions)
            height += len(bundles)
    return hashes, terms, actions


def assert_one_history(urls: Iterable[str], acknowledged: Sequence[str]) -> None:
    """Assert that all nodes serve the same chain, terms never decrease, and each acknowledged action occurs once."""
    hashes_by_height: dict[int, str] = {}
    for url in urls:
        hashes, terms, actions = asyncio.run(chain_at(url))
        for height, block_hash in hashes.items():
            assert hashes_by_height.setdefault(height, block_hash) == block_hash, (
                f"two blocks at height {height}, one at {url}"
            )
        assert terms == sorted(terms), f"a block of an older term was accepted: {terms}"
        missing = [action_id for action_id in acknowledged if actions[action_id] == 0]
        assert not missing, f"{len(missing)} of {len(acknowledged)} committed actions are not at {url}: {missing[:3]}"
        duplicates = [action_id for action_id, count in actions.items() if count > 1]
        assert not duplicates, f"in the ledger of {url} more than once: {duplicates[:3]}"
