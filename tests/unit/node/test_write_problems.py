"""A node that cannot write names the cause: a full disk, its size limit, or a lock that another process holds."""

import asyncio
import contextlib
import os
import sqlite3
from pathlib import Path

import pytest

from agentworld_core.messages import PREVOTE, Round
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import encode_vote
from agentworld_node.storage.votes_file import VotesFile
from agentworld_node.storage.world_file import WorldFile
from tests.unit.core.consensus.bench import vote
from tests.unit.node.maintenance.data_dirs import long_chain
from tests.unit.node.material import registrations
from tests.unit.node.running import RunningNode
from tests.unit.node.test_node import get
from tests.waiting import eventually

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def short_lock_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for store in (WorldFile, VotesFile):
        monkeypatch.setattr(store, "busy_timeout_seconds", 0.01)


@contextlib.contextmanager
def locked(path: Path):
    """Hold the write lock, as a database viewer does while it has an unsaved edit."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as viewer:
        viewer.execute("BEGIN IMMEDIATE")
        yield


def alerts_of(node: RunningNode) -> dict[str, str]:
    delivery = node.node.alerts.delivery
    return {finding.code: finding.message for finding in delivery.find(delivery.settings.content.revocation)}


@pytest.mark.parametrize("name", ["world.sqlite", "votes.sqlite"])
async def test_locked_database_is_reported_as_locked_and_not_as_full(node, name, text_snapshot):
    agents, actions = registrations(1)
    late = agents[0].act("agent.move", {"to": [1, 1]})
    async with node.client(patience=0) as client:
        with locked(Path(node.node.config.data_folder, name)):
            await client.submit(actions)
            await eventually(node.node.health.not_ready)
            status, metrics = await client.status(), (await get(node.url, "/metrics"))[1]
            (refused,) = await client.submit([late])
            alerts = alerts_of(node)
            assert list(alerts) == ["storage_locked"]
            assert (status["storage"]["state"], status["consensus"]["state"]) == ("locked", "StorageLocked")
            messages = [(await get(node.url, "/readyz"))[1], status["consensus"]["message"], alerts["storage_locked"]]
            cause = node.node.ledger.write_problem.cause
            assert name in cause
            assert cause == text_snapshot
            assert [message for message in (*messages, refused["error"]["message"]) if cause not in message] == []
            assert ("agentworld_storage_full 0" in metrics, "agentworld_storage_locked 1" in metrics) == (True, True)
        await eventually(lambda: node.height == 1 and node.node.health.not_ready() is None)
        assert (await client.submit([late], wait=True))[0]["status"] == "committed"


async def test_write_to_another_database_does_not_clear_the_write_problem(tmp_path):
    chain = long_chain(2)
    with contextlib.closing(Ledger.open(tmp_path, chain.genesis)) as ledger:
        ledger.persistence.retry_seconds = 0.01
        with locked(tmp_path / "world.sqlite"):
            commit = asyncio.create_task(ledger.apply(chain.bundles[0]))
            await eventually(lambda: ledger.write_problem)
            await ledger.store_signed(encode_vote(vote("a", Round(0, 0), PREVOTE, None, height=2), None))
            assert "world.sqlite" in ledger.write_problem.cause
        await commit
        assert ledger.write_problem is None


async def test_the_size_limit_is_not_reported_as_a_small_volume(node):
    node.node.ledger.set_size_limit(1)
    messages = [node.node.health.not_ready(), alerts_of(node)["disk_full"], node.node.progress.verdict().message]
    assert [message for message in messages if "maxBlobBytes" not in message or "volume" in message] == []


async def test_a_node_announces_that_it_will_be_full(node):
    ledger, disk = node.node.ledger, node.node.disk
    await eventually(lambda: node.node.health.not_ready() is None)
    ledger.set_size_limit(ledger.persistence.used_bytes + 1_000_000)
    now = asyncio.get_running_loop().time()
    disk.sample(now)
    await ledger.store_blobs([os.urandom(100_000)])
    disk.sample(now + 3600)
    assert 8 * 3600 < disk.seconds_left < 10 * 3600
    assert f"agentworld_storage_remaining_seconds {disk.seconds_left}" in node.node.metrics.page()
    assert all(word in alerts_of(node)["disk_filling"] for word in ("hours", "maxBlobBytes", "pruneToBucket"))
