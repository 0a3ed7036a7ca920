"""A running node does its periodic work without being asked, with the default settings and in virtual time.

Each test is the guard of a task in ``tests/background_tasks.py``, so none of them calls the task's code itself.
"""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.access import PlayerRules
from agentworld_core.ids import topic
from agentworld_core.membership.directory import revoked_key
from agentworld_core.membership.omitted import OMIT_AT
from agentworld_core.ordering.lease import LeaseWrite
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.lease.file import FileLeaseStore
from agentworld_node.membership.revocation_sync import SharedCheckpoints
from agentworld_node.network.interface import Peer
from agentworld_node.storage.errors import BlobNotFound
from agentworld_node.time_control import TIME_FILE, TimeState, encode_time_state
from agentworld_util.files import write_atomically
from tests.signing_keys import IssuerKey
from tests.unit.core.consensus.test_evidence import proof
from tests.unit.node.alerts.conftest import receiver
from tests.unit.node.alerts.test_service import add_dead_letters
from tests.unit.node.api.routes import open_gate
from tests.unit.node.material import WORLD, Material, next_epoch, peer_id, registrations, revocation, signer
from tests.unit.node.running import MemoryWorld, RunningNode, get, memory_world
from tests.unit.node.test_defaults import Bucket, bucket, commit_block, new_world, with_backup, within

__all__ = ["bucket", "receiver"]  # fixtures


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    """Provide a new world with the validator v0 and the gateways g0 and g1. No node is started yet."""
    material = Material(tmp_path, validators=("v0",), others=("g0", "g1"), parameters=NEW_WORLD, lease=LeaseConfig())
    async with memory_world(material, start=False) as world:
        yield world


@pytest.fixture
async def pair(world: MemoryWorld) -> tuple[RunningNode, RunningNode]:
    """Return v0 and g0, which are in sync at the first block."""
    validator, gateway = await world.start("v0", "g0")
    await commit_block(world)
    await within(lambda: gateway.height == 1 and gateway.node.health.not_ready() is None)
    return validator, gateway


async def status_of(running: RunningNode) -> NodeStatus:
    return NodeStatus.from_json(json.loads((await get(running.url, "/v1/status"))[1]))


# The backup


async def restore_copy(world: MemoryWorld, bucket: Bucket) -> tuple[RunningNode, MemoryWorld]:
    """Back up a block of v0. Return that node, and an unstarted world for its copy, which has a network of its own."""
    with_backup(world.material, instance={"id": "a" * 32})
    (original,) = await world.start("v0")
    await commit_block(world)
    await within(lambda: bucket.has_head_of(original))
    folder = world.material.folder / "copy"
    folder.mkdir()
    material = Material(folder, validators=("v0",), parameters=NEW_WORLD, lease=LeaseConfig())
    shutil.copy(world.material.genesis_file, material.genesis_file)
    return original, MemoryWorld(with_backup(material, instance={"id": "b" * 32, "isRestored": True}, reached=1))


async def test_a_restored_world_gets_its_backup_after_three_minutes(world, bucket):
    original, copy_world = await restore_copy(world, bucket)
    await original.kill()
    try:
        (copy,) = await copy_world.start()
        await copy_world.height(1)
        await commit_block(copy_world)
        await asyncio.sleep(150)
        assert not bucket.has_head_of(copy)
        await within(lambda: bucket.has_head_of(copy), "the first backup", seconds=90)
    finally:
        await copy_world.stop()


async def test_an_idle_original_objects_to_a_drill(world, bucket):
    _, copy_world = await restore_copy(world, bucket)
    try:
        (copy,) = await copy_world.start()
        await asyncio.sleep(80)
        assert "the original world is alive" in (await status_of(copy)).bucket_problem
    finally:
        await copy_world.stop()


async def test_a_restored_node_fetches_many_revocations_from_the_bucket(world, bucket):
    with_backup(world.material)
    (original,) = await world.start("v0")
    statements = [revocation(signer(f"old-{number}").key_id) for number in range(OMIT_AT)]
    for statement in statements:
        await original.node.membership.submit_revocation(statement, force=True)
    directory = next_epoch(original.node.ledger.next_directory(), revoked=[*map(revoked_key, statements)])
    await original.node.membership.submit_directory(directory)
    await within(lambda: original.node.ledger.next_directory().epoch == 2 and bucket.has_head_of(original))
    await original.stop()

    shutil.rmtree(original.node.config.data_folder)
    with_backup(world.material, reached=original.height)
    (restored,) = await world.start("v0")
    await within(lambda: len(restored.node.ledger.revocations) == OMIT_AT, "the revocations")


# Storage


async def test_a_growing_node_reports_when_it_will_be_full(world):
    (running,) = await world.start("v0", max_blob_bytes=100_000_000)

    async def grow_and_ask() -> int | None:
        await running.node.ledger.store_blobs([os.urandom(100_000)])
        return (await status_of(running)).storage_seconds_left

    assert 3600 < await within(grow_and_ask, "a forecast", seconds=400, pause=10) < 4 * 3600


async def test_a_node_that_cannot_repair_a_block_no_longer_counts_as_checked(world):
    (running,) = await world.start("v0")
    await commit_block(world)
    assert (await status_of(running)).storage_checked
    ledger = running.node.ledger
    ledger._world.delete([ledger.block(1).segments[0].content_hash])
    with pytest.raises(BlobNotFound):
        ledger.block_events(1)
    await asyncio.sleep(5)
    status = await status_of(running)
    assert (status.storage_checked, status.storage_missing) == (False, 1)


# Peers


async def test_gateways_that_know_only_a_validator_find_each_other(world):
    world.peers_of = lambda name: [] if name == "v0" else [Peer(peer_id("v0"))]
    _, first, _ = await world.start()
    await commit_block(world)
    await within(lambda: peer_id("g1") in first.network.connected(), "a connection between the gateways")


async def test_a_node_gets_the_evidence_that_was_found_in_its_absence(world):
    (validator,) = await world.start("v0")
    await validator.node.evidence.store(proof("v0", directory=world.material.genesis.directory, key=signer("v0")))
    (gateway,) = await world.start("g0")
    await asyncio.sleep(20)
    assert len((await status_of(gateway)).evidence) == 1


async def test_a_validator_fetches_the_checkpoints_whose_gossip_it_has_missed(tmp_path):
    async with memory_world(new_world(tmp_path, 4), start=False) as world:
        world.hub.partition(*([*map(peer_id, (name, "v1", "v2"))] for name in ("v0", "v3")))
        (first,) = await world.start("v0")
        receive, lost_topic = first.network.receive, topic(WORLD, SharedCheckpoints.gossip)
        first.network.receive = lambda name, *message: name == lost_topic or receive(name, *message)
        await world.start("v1", "v2", "v3")
        comparer = first.node.revocation_comparer
        await within(lambda: "v3" in comparer.report.named("in_sync"), "a checkpoint of v3", seconds=100)


async def test_a_directory_that_reached_no_validator_is_repeated(world, pair):
    validator, gateway = pair
    world.hub.partition([peer_id("v0")], [peer_id("g0")])
    await gateway.node.membership.submit_directory(next_epoch(gateway.node.ledger.next_directory(), reason="a test"))
    world.hub.heal()
    await within(lambda: validator.node.ledger.next_directory().epoch == 2, "the second epoch", seconds=15)


async def test_a_gateway_that_no_probe_asks_notices_an_outage(pair):
    validator, gateway = pair
    await validator.stop()
    await asyncio.sleep(45)
    assert (await get(gateway.url, "/readyz"))[1].startswith("stalled: ")


async def test_a_node_learns_of_a_new_leader_sooner_than_by_polling(world):
    (gateway,) = await world.start("g0")
    store, version = FileLeaseStore(world.material.folder / "lease.json"), None
    for term in (1, 2, 3):  # a poll every two seconds would miss one of them
        record = await store.write(LeaseWrite(holder="v0", term=term, duration_ms=15_000, expected_version=version))
        version = record.version
        await asyncio.sleep(1)
        assert gateway.node.leader() == ("v0", term)


# Actions


async def test_a_validator_gets_the_pending_actions_as_soon_as_it_reconnects(world, pair):
    validator, gateway = pair
    for action in registrations(3)[1]:  # the repeat every three seconds can deliver only one of them in time
        world.hub.partition([peer_id("v0")], [peer_id("g0")])
        await gateway.node.gateway.submit([action])
        await asyncio.sleep(0.25)
        world.hub.heal()
        await asyncio.sleep(0.75)
        assert action.action_id in validator.node.mempool or validator.node.ledger.receipt(action.action_id)


async def test_an_action_that_a_validator_has_dropped_is_repeated(pair):
    validator, gateway = pair
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(validator.network, "receive", lambda *_: None)
        await gateway.node.gateway.submit(registrations(1)[1])
        await asyncio.sleep(1)
    assert (validator.height, len(validator.node.mempool)) == (1, 0)
    await within(lambda: validator.height == 2, "the commit", seconds=20)


async def test_an_action_that_waits_in_a_pause_is_committed_when_the_world_resumes(world):
    """The world's clock also reads the file once a second. The pauses end at different points between those reads."""
    world.material.write_settings({})
    time_file, control = world.material.folder / TIME_FILE, "http://127.0.0.1:1"
    time_file.write_bytes(encode_time_state(TimeState(control=control)))
    (running,) = await world.start("v0")
    async with running.client(patience=0) as client:
        for action in registrations(3)[1]:
            write_atomically(time_file, encode_time_state(TimeState(paused=True, control=control)))
            submission = asyncio.create_task(client.submit([action], wait=True))
            await asyncio.sleep(1.3)
            assert not submission.done()
            write_atomically(time_file, encode_time_state(TimeState(control=control)))
            (receipt,) = await asyncio.wait_for(submission, 0.3)
            assert receipt["status"] == "committed"


# Clients


async def test_the_stream_of_an_idle_world_gets_keep_alives(world):
    (running,) = await world.start("v0")
    async with aiohttp.ClientSession() as session, session.get(f"{running.url}/v1/events") as response:
        for _ in range(3):
            assert await asyncio.wait_for(response.content.readuntil(b"\n\n"), 20)


async def test_a_node_fetches_the_keys_of_the_players_issuer(world):
    key = IssuerKey()

    async def respond(request: web.Request) -> web.Response:
        url = str(request.url.origin())
        return web.json_response({"issuer": url, "jwks_uri": f"{url}/keys", "keys": [key.jwk()]})

    app = web.Application()
    app.router.add_get("/{path:.*}", respond)
    async with TestServer(app, host="127.0.0.1") as issuer, open_gate(world, "http") as gate:
        url = f"http://127.0.0.1:{issuer.port}"
        await gate.start(players=PlayerRules(issuer=url, audience="game", claims={"sub": "*"}, world_name=WORLD))
        await within(lambda: [item.key_id for item in gate.node.access_file.issuer_keys.keys] == [key.key_id])


# Alerts


async def test_alertmanager_is_reminded_of_a_lasting_problem_every_minute(world, receiver):
    world.material.write_settings({"revocation": {"delivery": {"sinks": [{"alertmanager": {"url": receiver.url}}]}}})
    (running,) = await world.start("v0")
    await running.node.evidence.store(proof("v0", directory=world.material.genesis.directory, key=signer("v0")))
    for _ in range(4):  # the ordinary repetitions are soon minutes apart
        receiver.requests.clear()
        await asyncio.sleep(62)
        assert receiver.requests


async def test_a_node_takes_the_free_replay_lease_and_redelivers_dead_letters(world, receiver):
    delivery = {"sinks": [{"webhook": {"url": receiver.url}}]}
    replay_lease = str(world.material.folder / "replay")
    world.material.write_settings({"revocation": {"delivery": delivery}, "replayLease": replay_lease})
    (running,) = await world.start("v0")
    await add_dead_letters(running.node.alerts, 1)
    await within(lambda: receiver.taken() == ["code_0"], "the redelivery")
