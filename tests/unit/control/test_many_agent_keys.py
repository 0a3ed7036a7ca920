"""The work for AgentKeys grows no faster than their number."""

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest

from agentworld_control.agent_keys import assign
from agentworld_control.agent_keys.records import read_records
from agentworld_control.agent_keys.requests import Request
from agentworld_control.proposals.step import STEP_TIMEOUT_SECONDS, run_step
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.world.agent_keys import KeyRecord
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.key_assignments import MAX_ASSIGNMENTS
from tests.simulation.control import ledger as simulated
from tests.unit.core.manifests.samples import manifest
from tests.unit.node.material import signer

pytestmark = pytest.mark.quick


WORLD = parse_manifest(manifest("World", "aurora", {}))
GOVERNOR, KEY = signer("gov"), signer("new").public_key


class CountingLedger(simulated.Ledger):
    """A ledger that counts the requests for state, and the entries in its answers."""

    def __init__(self) -> None:
        super().__init__(lambda: [SimpleNamespace(world_id="aurora")], lambda: 0)
        self.requests = self.entries = 0
        self.seconds_per_request = 0.0

    async def value(self, key: str) -> Any:
        self.requests += 1
        self.entries += 1
        await asyncio.sleep(self.seconds_per_request)
        return await super().value(key)

    async def state_entries(self, prefix: str, **options: Any) -> list[dict[str, str]]:
        page = await super().state_entries(prefix, **options)
        self.requests += 1
        self.entries += len(page)
        return page

    def assign(self, requests: list[Request]) -> Any:
        return assign.KeyAssigner().assign(self, requests, signers=[GOVERNOR], world=WORLD)


@pytest.fixture(autouse=True)
def governed(monkeypatch: pytest.MonkeyPatch) -> None:
    simulated.submit_to_ledgers(monkeypatch)
    for module in ("tests.simulation.control.ledger", "agentworld_control.proposals.ledger"):
        monkeypatch.setattr(f"{module}.governance_of", lambda _directory: Governance((GOVERNOR.key_id,)))


def assignments(count: int) -> list[Request]:
    return [Request(agent_id=f"p{number}", public_key=KEY, revision="1") for number in range(count)]


@pytest.mark.slow
async def test_each_key_is_read_a_few_times_and_a_later_ban_needs_few_requests():
    ledger, count = CountingLedger(), 16 * MAX_ASSIGNMENTS
    plan = await ledger.assign(assignments(count))
    assert [change.reason for change in plan.changes.values()] == ["KeyAssigned"] * count
    assert ledger.requests < count / 2
    assert ledger.entries < 5 * count

    ledger.requests = 0
    settled = [change.request for change in plan.changes.values()]
    plan = await ledger.assign([*settled, Request(agent_id="ada", public_key=None, revision="2")])
    assert (plan.changes["ada"].reason, len(plan.changes)) == ("AgentBanned", count + 1)
    assert ledger.requests < 50


@pytest.mark.slow
async def test_a_slow_world_that_keeps_committing_is_not_blamed_and_the_turn_ends():
    ledger = CountingLedger()
    ledger.seconds_per_request = STEP_TIMEOUT_SECONDS / 20
    plan = await run_step(ledger.assign(assignments(8 * MAX_ASSIGNMENTS)), WORLD)
    assert plan.actions
    assert {change.reason for change in plan.changes.values()} == {"KeyAssigned", "Deploying"}


@pytest.mark.parametrize("share", [0.01, 0.3, 1])
async def test_records_are_found_among_others_without_listing_them_all(share):
    draw = random.Random(share)
    names = sorted({"".join(draw.choices("09az-", k=draw.randint(0, 5))) + draw.choice("09az") for _ in range(600)})
    stored = {name: KeyRecord(height=number) for number, name in enumerate(names) if draw.random() < 0.8}
    items = [(KeyRecord.key(name), record.encode()) for name, record in stored.items()]
    ledger = CountingLedger()
    ledger.tree = SimpleNamespace(items=lambda _prefix: items)
    wanted = draw.sample(names, int(share * len(names)))
    assert await read_records(ledger, KeyRecord, wanted) == {name: stored[name] for name in wanted if name in stored}
    assert ledger.requests <= (2 if share == 1 else len(wanted))
    assert ledger.entries <= 3 * len(wanted)
