"""State sync: a node starts from a peer's snapshot after verifying it, and skips peers that fail or lie."""

import asyncio
import dataclasses
from collections.abc import Callable
from unittest.mock import AsyncMock

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, Busy
from agentworld_core.hashing import content_id
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import Directory
from agentworld_core.signing import add_signature
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.ledger.blocks import result_refs
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import create_log_start
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_node.sync.state_sync import GET_SNAPSHOT, SnapshotOffer, StateSync
from tests.effort import few_of
from tests.unit.core.ledger.chains import Chain, make_certificate
from tests.unit.core.membership.worlds import signer, successor
from tests.unit.node.conftest import ALONE
from tests.unit.node.maintenance.data_dirs import long_chain, needed_blobs
from tests.unit.node.material import Material, make_genesis, member, next_epoch, registrations
from tests.unit.node.rig import ME, Rig, rig
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world
from tests.unit.node.storage.damage import flip_blob
from tests.unit.node.sync.slow_links import SlowDownloads
from tests.waiting import eventually


@pytest.fixture(scope="module")
def chain() -> Chain:
    """Return 13 blocks with snapshots at heights 3, 6, 9 and 12, and a membership directory in the second block."""
    return long_chain()


def joining(it: Rig, *, sandbox: Sandbox | None = None) -> StateSync:
    asker = PeerRequester(it.network)
    content = BlobExchange(world_id="aurora", requester=asker, read=it.ledger.each_blob)
    return StateSync(ledger=it.ledger, content=content, sandbox=sandbox)


class Provider:
    """A peer that offers the snapshot of a height, and serves the blobs of a chain; a test may change both."""

    def __init__(self, chain: Chain, height: int):
        bundle = chain.bundles[height - 1]
        carried = tuple(item.content_hash for item in create_log_start(chain.state).directories)
        self.offer = SnapshotOffer(bundle, carried)
        self.blobs = dict(chain.blobs)
        for item in chain.state.directories:
            self.put(encode(item.directory))
        chunks = load_manifest(bundle.block.snapshot_ref or "", chain.blobs.__getitem__).chunks
        self.chunks = [chunk.content_hash for chunk in chunks]
        self.served = 0

    def put(self, data: bytes) -> str:
        self.blobs[content_id(data)] = data
        return content_id(data)

    async def join(self, it: Rig, name: str) -> Provider:
        network = await it.peer(name)
        self.network = network
        network.serve(GET_SNAPSHOT, AsyncMock(side_effect=lambda *_: encode(self.offer)))
        self.serve(self.read)
        return self

    def serve(self, read: Callable[[str], bytes | None]) -> None:
        BlobExchange(
            world_id="aurora", requester=PeerRequester(self.network), read=lambda names: map(read, names)
        ).start()

    def read(self, name: str) -> bytes | None:
        self.served += 1
        return self.blobs.get(name)


async def test_the_newest_offered_snapshot_is_used(it, chain):
    await Provider(chain, 9).join(it, "peer-a")
    newest = await Provider(chain, 12).join(it, "peer-b")
    await Provider(chain, 6).join(it, "peer-c")
    assert newest.served == 0
    assert await joining(it).start_from_peers()
    assert (it.ledger.first_height, it.ledger.height) == (12, 12)
    await it.ledger.apply(chain.bundles[12])
    assert it.ledger.chain == chain.state


async def test_state_sync_is_skipped_if_the_chain_is_short_or_peers_do_not_support_it(it, chain):
    assert not await joining(it).start_from_peers()
    await it.peer("peer-old")
    await Provider(chain, 3).join(it, "peer-a")
    assert not await joining(it).start_from_peers()
    assert it.ledger.height == 0


async def test_a_busy_peer_is_retried(it, chain):
    busy = await Provider(chain, 12).join(it, "peer-a")
    answer = AsyncMock(side_effect=[Busy("too many requests"), encode(busy.offer)])
    busy.network.serve(GET_SNAPSHOT, answer)
    assert await joining(it).start_from_peers()
    assert (it.ledger.height, answer.call_count) == (12, 2)


@pytest.mark.parametrize("torn", few_of(["chunk", "manifest", "journal", "directory"]))
async def test_a_blob_torn_by_a_crash_is_fetched_again(tmp_path, chain, torn):
    source = Provider(chain, 12)
    ledger = Ledger.open(tmp_path, chain.genesis)
    await ledger.store_blobs(source.blobs.values())
    ledger.close()
    flip_blob(tmp_path, needed_blobs(chain, 2 if torn == "directory" else 12)[torn])
    async with rig(tmp_path, Chain(chain.genesis)) as it:
        await source.join(it, "peer-a")
        assert await joining(it).start_from_peers()
        assert (it.ledger.height, source.served) == (12, 1)


async def test_chunks_with_the_wrong_hash_are_refused(it, chain):
    """The only peer lies, so state sync fails and the ledger stays empty."""
    liar = await Provider(chain, 12).join(it, "peer-a")
    for name in liar.chunks:
        liar.blobs[name] = b"other bytes"
    assert not await joining(it).start_from_peers()
    assert it.ledger.height == 0


@pytest.mark.parametrize("others", [True, False])
async def test_a_download_survives_a_disconnect_through_another_peer_or_a_retry(it, chain, others):
    first = await Provider(chain, 12).join(it, "peer-a")
    second = await Provider(chain, 12 if others else 3).join(it, "peer-b")
    second.blobs = first.blobs if others else {}
    asked: list[str] = []

    def leave(name: str) -> bytes:
        asked.append(name)
        if name in first.chunks:
            it.hub.partition({ME, "peer-b"})
        return first.blobs[name]

    first.serve(leave)
    second.serve(leave if others else second.read)
    assert await joining(it).start_from_peers() is others
    assert len(asked) > 1
    if not others:
        assert it.ledger.height == 0
        it.hub.heal()
        first.serve(first.read)
        assert await joining(it).start_from_peers()
        assert first.served == len(first.chunks), "all else is here already"
    assert it.ledger.height == 12


def forged(offer: SnapshotOffer, provider: Provider) -> SnapshotOffer:
    bundle = offer.bundle
    certificate = make_certificate(bundle.block, voters=("a", "b"))
    return dataclasses.replace(offer, bundle=dataclasses.replace(bundle, certificate=certificate))


def without_snapshot(offer: SnapshotOffer, provider: Provider) -> SnapshotOffer:
    return dataclasses.replace(offer, bundle=long_chain().bundles[12])


def without_directories(offer: SnapshotOffer, provider: Provider) -> SnapshotOffer:
    return dataclasses.replace(offer, directories=())


def with_usurpers(offer: SnapshotOffer, provider: Provider) -> SnapshotOffer:
    def signed(directory: Directory) -> Directory:
        return add_signature(dataclasses.replace(directory, signatures=()), signer("a"))

    first = long_chain().genesis.directory
    return dataclasses.replace(offer, directories=(provider.put(encode(signed(successor(first, DirectoryChanges())))),))


@pytest.mark.parametrize("change", few_of([forged, without_snapshot, without_directories, with_usurpers], 2))
async def test_an_invalid_offer_is_refused_cheaply_and_its_peer_is_banned(it, chain, change):
    liar = await Provider(chain, 12).join(it, "peer-a")
    liar.offer = change(liar.offer, liar)
    role = joining(it)
    assert not await role.start_from_peers()
    assert it.ledger.height == 0
    assert liar.served <= 1
    assert GET_SNAPSHOT in role.content.requester.scores.score("peer-a").bans
    await Provider(chain, 9).join(it, "peer-b")
    assert await role.start_from_peers()
    assert it.ledger.height == 9


async def grow(world: MemoryWorld, name: str, height: int, *, prefix: str = "a", settles: bool = False) -> None:
    """Register an agent, and let it move until the node has reached ``height``.

    With ``settles``, all nodes finish each block and its snapshot, so that none is skipped and pruning is predictable.
    """
    (someone,), entered = registrations(1, prefix=prefix)
    await world.commit(name, entered)
    while world.nodes[name].height < height:
        await world.commit(name, [someone.act("agent.move", {"to": [world.nodes[name].height, 0]})])
        if settles:
            await world.height(world.nodes[name].height)
            await asyncio.gather(*(running.node.ledger.wait_until_idle() for running in world.nodes.values()))


async def join_late(world: MemoryWorld) -> RunningNode:
    """Start the gateway g0 from the newest snapshot of v0, and return it once it is ready."""
    (gateway,) = await world.start("g0", roles=("gateway",), retain_snapshots=1)
    await eventually(lambda: gateway.height == world.nodes["v0"].height and gateway.node.health.not_ready() is None)
    return gateway


async def test_a_new_gateway_starts_from_the_newest_snapshot_and_follows_the_chain(alone):
    await alone.start("v0")
    await grow(alone, "v0", 13)
    (joined,) = await alone.start("g0", roles=("gateway",), retain_snapshots=1)
    await alone.height(13)
    assert joined.node.ledger.start_height == 12
    _, entered = registrations(1, prefix="b")
    await alone.commit("g0", entered)
    await alone.height(14)
    await eventually(lambda: joined.node.health.not_ready() is None, what="the gateway")
    assert joined.node.ledger.chain == alone.nodes["v0"].node.ledger.chain
    await joined.stop()
    (again,) = await alone.start("g0", roles=("gateway",), retain_snapshots=1)
    assert (again.node.ledger.start_height, again.height) == (12, 14)
    assert 9 <= again.node.ledger.first_height <= 12, "it keeps as much as its snapshot spans"


async def test_a_validator_started_from_a_snapshot_votes(tmp_path):
    material = Material(tmp_path, validators=("v0", "v1"), parameters=ALONE)
    material.write_genesis(make_genesis(("v0",), ALONE))
    async with memory_world(material, start=False) as world:
        (first,) = await world.start("v0")
        await grow(world, "v0", 7)
        proposed = next_epoch(first.node.ledger.chain.directories[-1].directory, members=(member("v0"), member("v1")))
        await first.node.membership.submit_directory(proposed)
        await world.height(9)  # later blocks need the votes of both validators
        (second,) = await world.start("v1")
        await world.height(9)
        assert second.node.ledger.start_height in (6, 9)
        _, entered = registrations(1, prefix="b")
        await world.commit("v1", entered)  # needs the votes of both validators


async def test_a_peer_that_trickles_its_offer_does_not_hold_up_the_start(it, chain):
    await Provider(chain, 9).join(it, "peer-a")
    await Provider(chain, 12).join(it, "peer-b")
    SlowDownloads(it.network).peer_rates["peer-b"] = 1
    assert await joining(it).start_from_peers()
    assert it.ledger.height == 9


async def test_the_only_offer_is_awaited_however_slow_its_link_is(it, chain):
    provider = await Provider(chain, 12).join(it, "peer-a")
    downloads = SlowDownloads(it.network, link_rate=len(encode(provider.offer)) / 20)
    starting = asyncio.create_task(joining(it).start_from_peers())
    await asyncio.sleep(19)
    downloads.link_rate *= 1000
    assert await starting


async def test_membership_directories_are_fetched_together(it, chain):
    directories = [chain.genesis.directory]
    for _ in range(5):
        directories.append(successor(directories[-1], DirectoryChanges()))
    provider = await Provider(chain, 12).join(it, "peer-a")
    assert await joining(it).directories([provider.put(encode(one)) for one in directories[1:]]) == directories
    assert it.network.counters()["requests_sent"] == 2


class TestAddingBlocksWithoutExecution:
    @pytest.fixture
    def plain(self) -> Chain:
        chain = Chain()
        for _ in range(10):
            chain.commit()
        return chain

    async def test_the_results_of_all_blocks_are_fetched_together(self, it, plain, chain):
        (await Provider(chain, 12).join(it, "peer-a")).blobs = plain.blobs
        await joining(it).add(*plain.bundles)
        assert it.ledger.height == 10
        snapshots = sum(bundle.block.snapshot_ref is not None for bundle in plain.bundles)
        assert it.network.counters()["requests_sent"] <= 2 + 2 * snapshots < 10

    async def test_no_results_are_fetched_for_a_forged_block(self, it, plain, chain):
        provider = await Provider(chain, 12).join(it, "peer-a")
        provider.blobs = dict(plain.blobs)
        last, junk = plain.bundles[-1], provider.put(b"junk")
        forged = dataclasses.replace(last, block=dataclasses.replace(last.block, receipts_root=junk))
        with pytest.raises(AgentWorldError):
            await joining(it).add(*plain.bundles[:-1], forged)
        assert it.ledger.height == 9
        assert not it.ledger.has_blob(junk)

    async def test_the_blocks_before_a_missing_result_are_committed(self, it, chain):
        provider = await Provider(chain, 12).join(it, "peer-a")
        del provider.blobs[result_refs(chain.bundles[7].block)[-1].blob_hash]
        with pytest.raises(AgentWorldError, match="not found"):
            await joining(it).add(*chain.bundles)
        assert it.ledger.height == 7
