"""Observer nodes follow a world and serve reads, but neither vote nor accept actions."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import encode
from agentworld_core.consensus.certificates import build_certificate, vote_from_certificate
from agentworld_core.consensus.equivocation import offender_of
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidField,
    NotAvailable,
    NotFound,
    WrongWorld,
)
from agentworld_core.ids import topic
from agentworld_core.ledger.errors import HeadConflict
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.signing import sign
from agentworld_node import observer as observer_module
from agentworld_node.observer import Observer, Origin, observe
from agentworld_node.sync.blobs import GET_CONTENT
from tests.unit.node.material import WORLD, peer_id, registrations, signer
from tests.unit.node.running import PATIENCE, MemoryWorld
from tests.waiting import eventually

pytestmark = pytest.mark.quick


async def test_observer_follows_the_world_and_refuses_actions_with_a_remedy(alone, text_snapshot):
    (validator,) = await alone.start("v0")
    _, actions = registrations(2)
    await alone.commit("v0", actions[:1])
    (observer,) = await alone.start("g0", roles=("observer",))
    await alone.height(1, "g0")
    await eventually(lambda: observer.node.health.not_ready() is None, what="the observer is ready")
    assert observer.node.ledger.chain.state_root == validator.node.ledger.chain.state_root
    async with observer.client() as client:
        (refused,) = await client.submit(actions[1:])
        assert refused["error"]["code"] == "unsupported"
        assert refused["error"]["remedy"] == text_snapshot
        assert (await client.receipt(actions[0].action_id))["status"] == "committed"
    await alone.commit("v0", actions[1:])
    await alone.height(2, "g0")
    assert len(observer.node.mempool) == 0


class TestStandaloneObserver:
    def origin(self, world: MemoryWorld, **changes: Any) -> Origin:
        return dataclasses.replace(
            Origin(
                world_id=WORLD,
                genesis_hash=genesis_hash(world.material.genesis),
                peers=[f"/ip4/127.0.0.1/tcp/4001/p2p/{peer_id('v0')}"],
            ),
            **changes,
        )

    @asynccontextmanager
    async def observing(
        self, world: MemoryWorld, *, folder: Path | None = None, **changes: Any
    ) -> AsyncIterator[Observer]:
        options = {name: changes.pop(name) for name in ("replay", "http_port") if name in changes}
        network = world.hub.network("peer-outside")
        async with observe(self.origin(world, **changes), folder=folder, network=network, **options) as observer:
            yield observer

    async def fails(self, world: MemoryWorld, **changes: Any) -> AgentWorldError:
        with pytest.raises(AgentWorldError) as failed:
            async with self.observing(world, **changes):
                pytest.fail("it has begun")
        return failed.value

    @pytest.mark.slow
    async def test_starts_from_a_peer_address_and_genesis_hash_and_reports_each_head(self, alone):
        (validator,) = await alone.start("v0")
        _, actions = registrations(3)
        async with self.observing(alone) as observer:
            empty = await observer.sync()
            assert (empty.drained, empty.head["height"]) == (0, 0)
            async with aclosing(observer.follow()) as reports:
                assert (await anext(reports)).head["height"] == 0
                await alone.commit("v0", actions[:1])
                first = await anext(reports)
                await alone.commit("v0", actions[1:])
                second = await anext(reports)
            assert (first.head["height"], first.applied) == (1, 1)
            assert (second.head["height"], second.applied) == (2, 1)
            assert second.state_root == validator.node.ledger.chain.state_root
            again = await observer.sync()
            assert (again.applied, again.drained) == (0, again.ignored)
            assert again.drained > 0
            async with GatewayClient(observer.url) as client:
                assert (await client.status())["head"] == again.head
                assert await client.audit(), "there is no internal port, so the token covers every route"
            async with GatewayClient(observer.url.partition("/#")[0]) as stranger:
                with pytest.raises(AgentWorldError, match="the link that `show` or `observe` has printed"):
                    await stranger.status()

    @pytest.mark.slow
    async def test_resumes_from_its_data_directory_and_refuses_another_genesis(self, alone, tmp_path):
        await alone.start("v0")
        for action in registrations(7)[1]:
            await alone.commit("v0", [action])
        folder = tmp_path / "observer"
        async with self.observing(alone, folder=folder) as observer:
            assert (await observer.sync()).head["height"] == 7
            assert observer.node.ledger.start_height == 6, "that of the newest snapshot"
            identity, token = observer.node.identity.public_key, observer.url.partition("#token=")[2]
        assert (folder / "token").read_text().strip() == token
        assert [path.stat().st_mode & 0o077 for path in (folder, folder / "token")] == [0, 0]
        async with self.observing(alone, folder=folder) as observer:
            assert observer.node.ledger.height == 7
            assert observer.node.identity.public_key == identity
            assert observer.url.endswith(f"/#token={token}")
        assert isinstance(await self.fails(alone, folder=folder, genesis_hash="0" * 64), InvalidField)
        assert "--replay" in str(await self.fails(alone, folder=folder, replay=True))
        async with self.observing(alone, replay=True) as observer:
            assert (await observer.sync()).head["height"] == 7
            assert observer.node.ledger.start_height == 1
            assert not observer.node.peer_finder.discoverable, "nobody may be able to reach it"

    @pytest.mark.slow
    async def test_replay_waits_for_a_peer_with_old_blocks_and_then_reports_that_none_has_them(
        self, alone, text_snapshot
    ):
        (validator,) = await alone.start("v0", roles=("validator", "sequencer"), retain_snapshots=1)
        (storage,) = await alone.start("g0")
        ledger = validator.node.ledger
        ledger.retention.is_stored_elsewhere = AsyncMock(return_value=True)
        (someone,), entered = registrations(1)
        await alone.commit("v0", entered)
        while ledger.first_height == 1:
            await alone.commit("v0", [someone.act("agent.move", {"to": [1, ledger.height]})])
            await alone.height(ledger.height)
            await ledger.wait_until_idle()
        await storage.stop()
        async with self.observing(alone, replay=True) as observer:
            with pytest.raises(NotFound) as caught:
                async with asyncio.timeout(PATIENCE * 2):
                    await observer.sync()
            assert "--replay" in caught.value.remedy
            assert str(caught.value) == text_snapshot
            waiting = asyncio.create_task(observer.sync())
            await asyncio.sleep(observer_module.STALL_SECONDS / 3)
            await alone.start("g0")
            assert (await waiting).head["height"] == ledger.height

    async def test_follow_raises_after_the_observer_has_stopped(self, alone, text_snapshot):
        await alone.start("v0")
        async with self.observing(alone) as observer:
            await observer.sync()
        with pytest.raises(NotAvailable) as caught:
            async with asyncio.timeout(PATIENCE):
                await anext(observer.follow())
        assert str(caught.value) == text_snapshot

    async def test_conflicting_certified_blocks_stop_the_observer_and_store_evidence(self, alone, tmp_path):
        (validator,) = await alone.start("v0")
        await alone.commit("v0", registrations(1)[1])
        head = validator.node.heads.newest()
        vote = dataclasses.replace(
            vote_from_certificate(head.certificate, head.certificate.votes[0]), block_hash="0" * 64
        )
        twice = build_certificate([sign(vote, signer("v0"))])
        async with self.observing(alone, folder=tmp_path / "observer") as observer:
            assert (await observer.sync()).head["height"] == 1
            await validator.network.publish(
                topic(WORLD, "head"), encode(dataclasses.replace(head, block_hash="0" * 64, certificate=twice))
            )
            with pytest.raises(HeadConflict, match="agentworld evidence list"):
                async for _ in observer.follow():
                    pass
        async with self.observing(alone, folder=tmp_path / "observer") as observer:
            ((_, evidence),) = observer.node.ledger.evidence.items()
            assert offender_of(evidence) == "v0"

    async def test_startup_errors_name_their_cause(self, alone, tmp_path, monkeypatch, text_snapshot):
        silent = await self.fails(alone)
        assert isinstance(silent, NotAvailable)
        assert silent.field == "--peer"
        assert silent.message == text_snapshot
        assert silent.remedy.split(". ") == text_snapshot
        (validator,) = await alone.start("v0")
        assert isinstance(await self.fails(alone, world_id="mars"), WrongWorld)
        assert isinstance(await self.fails(alone, genesis_hash="0" * 64), NotFound)
        assert isinstance(await self.fails(alone, genesis_hash="0"), InvalidField)
        assert (await self.fails(alone, peers=["127.0.0.1"])).field == "--peer"
        assert "port" in str(await self.fails(alone, http_port=validator.node.http_port))
        with monkeypatch.context() as patch:
            patch.setattr(validator.node.content, "read", lambda ids: [b"another genesis"] * len(ids))
            wrong = await self.fails(alone)
        assert isinstance(wrong, HashMismatch)
        assert wrong.field == "--peer"
        del validator.network._server._handlers[GET_CONTENT]
        unserved = await self.fails(alone)
        assert (type(unserved), unserved.message) == (NotAvailable, "the peer does not serve the genesis")
        file = alone.material.genesis_file
        assert isinstance(await self.fails(alone, genesis_file=file, genesis_hash="0" * 64), HashMismatch)
        async with self.observing(alone, genesis_file=file) as observer:
            assert (await observer.sync()).head["height"] == 0
