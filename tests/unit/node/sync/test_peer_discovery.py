"""Nodes find unlisted peers through the DHT, publish their own data there, and disconnect misbehaving peers."""

from collections.abc import Iterable, Iterator, Sequence
from unittest.mock import AsyncMock

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.discovery import key_of_block
from agentworld_core.hashing import content_id
from agentworld_core.ids import head_key, membership_key
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import Directory, GetBlocks, WorldHeadAnnounce
from agentworld_core.peer_scores import MAX_SCORED_PEERS
from agentworld_node.ledger.records import LogStart, StoredDirectory, create_log_start
from agentworld_node.network.interface import Peer
from agentworld_node.sync import peer_discovery
from agentworld_node.sync.blob_repair import BlobRepairer
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.block_sync import GET_BLOCKS
from agentworld_node.sync.peer_discovery import PeerFinder
from agentworld_node.sync.peer_requests import PeerRequester, decode_request
from agentworld_node.sync.state_sync import StateSync
from agentworld_util.clock import monotonic_ms
from tests.memory_network import MemoryNetwork
from tests.unit.core.ledger.chains import Chain, make_head
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import register
from tests.unit.node.maintenance.data_dirs import begin_at, long_chain
from tests.unit.node.material import settings_of
from tests.unit.node.rig import ME, Rig
from tests.unit.node.sync.test_block_sync import create_synchronizer
from tests.waiting import eventually

HEAD = head_key("aurora")
MEMBERSHIP = membership_key("aurora")


def make_finder(it: Rig, *, own: WorldHeadAnnounce | None = None) -> PeerFinder:
    sync = create_synchronizer(it, own=own)
    content = BlobExchange(world_id="aurora", requester=sync.requester, read=it.ledger.each_blob)
    snapshots = StateSync(ledger=it.ledger, content=content, sandbox=None)
    return PeerFinder(
        ledger=it.ledger,
        network=it.network,
        sync=sync,
        settings=settings_of(),
        blob_repairer=BlobRepairer(ledger=it.ledger, content=content),
        fetch_directories=snapshots.directories,
    )


async def test_a_lagging_node_learns_the_height_and_connects_to_a_provider_of_the_blocks(it, monkeypatch):
    chain = Chain()
    chain.commit(register("ada"))
    await it.peer("peer-a")
    far = await it.peer("far", connected_to="peer-a")
    far.discovery.register_key(HEAD, len)
    await far.discovery.put(HEAD, encode(make_head(chain.bundles[0])))
    await far.discovery.provide(key_of_block("aurora", 1))
    finder = make_finder(it)
    finder.set_listed_peers([Peer("peer-a")])
    await finder.find()
    assert finder.sync.network_height == 1
    assert it.network.connected() == ("far", "peer-a")
    finder.set_listed_peers([])
    assert "far" in it.network.connected()
    monkeypatch.setattr(peer_discovery, "key_of_block", lambda _world_id, _height: "blocks that nobody provides yet")
    await finder.find()
    assert "far" in it.network.connected()


async def test_a_provider_of_block_1_is_used_for_other_old_blocks(it):
    await (await it.peer("peer-a")).discovery.provide(key_of_block("aurora", 1))
    finder = make_finder(it)
    finder.sync.record_decided(100_000)
    assert [peer.peer_id for peer in await finder._find_providers(5_000)] == ["peer-a"]


async def test_node_with_a_single_peer_looks_for_others(it):
    await it.peer("peer-a")
    far = await it.peer("far", connected_to="peer-a")
    await far.discovery.provide(key_of_block("aurora", 1))
    finder = make_finder(it)
    finder.sync.has_peer_contact = True
    finder.start(it.tasks)
    await eventually(lambda: it.network.connected() == ("far", "peer-a"))


async def test_a_peer_list_that_changes_during_a_lookup_is_not_overwritten(it, monkeypatch):
    for name in ("peer-a", "peer-b"):
        await it.hub.network(name).start()
    finder = make_finder(it)
    finder.set_listed_peers([Peer("peer-a")])

    async def providers(_key: str) -> list[Peer]:
        finder.set_listed_peers([Peer("peer-b")])
        return []

    monkeypatch.setattr(it.network.discovery, "providers", providers)
    await finder.find()
    assert it.network.connected() == ("peer-b",)


@pytest.mark.parametrize("is_there", [False, True])
async def test_unhelpful_providers_are_replaced_by_others(it, monkeypatch, is_there):
    """The providers are either unreachable, or reachable but do not have the block."""
    liars = [f"liar-{number}" for number in range(peer_discovery.MAX_PROVIDERS)]
    for name in (*(liars if is_there else ()), "far", "peer-b"):
        await it.hub.network(name).start()
    providers = [Peer(name) for name in (*liars, "far", "peer-b")]
    monkeypatch.setattr(it.network.discovery, "providers", AsyncMock(return_value=providers))
    finder = make_finder(it)
    finder.sync.record_decided(1)
    await finder.find()
    assert "far" not in it.network.connected()
    assert "peer-b" in it.network.connected(), "members come first"
    await finder.find()
    assert "far" in it.network.connected()


class TestAdmission:
    """Peers of another world are disconnected, and so are unknown peers that repeatedly send invalid messages."""

    async def test_a_peer_of_another_world_is_banned_temporarily(self, it, monkeypatch, text_snapshot):
        monkeypatch.setattr(peer_discovery, "ADMIT_SECONDS", 0.01)

        async def of_another_world(_peer_id: str, question: bytes) -> bytes:
            decode_request(GetBlocks, question, world_id="borealis", limit=1024)
            raise AssertionError("the question is about this world")

        for name in ("peer-a", "peer-b"):
            (await it.peer(name)).serve(GET_BLOCKS, of_another_world)
        await it.peer("silent")
        finder = make_finder(it)
        finder.start(it.tasks)
        await eventually(lambda: it.network.connected() == ("silent",))
        (ban,) = finder.sync.requester.scores.score("peer-a").bans.values()
        assert ban.why == text_snapshot
        monkeypatch.setattr(peer_discovery, "monotonic_ms", lambda: ban.until_ms + 1)
        await eventually(lambda: "peer-a" in it.network.connected())

    @pytest.mark.parametrize("findable", [True, False])
    async def test_only_unknown_peers_are_disconnected_for_invalid_messages(self, it, findable):
        finder = make_finder(it)
        finder.discoverable = findable
        for name in ("peer-a", "listed", "stranger"):
            await it.peer(name)
        finder.set_listed_peers([Peer("listed")])
        for strikes in (1, 2, 3):
            for name in ("peer-a", "listed", "stranger"):
                finder.sync.requester.scores.ban(name, "head", monotonic_ms(), why="is forged")
            finder.admit()
            assert it.network.connected() == ("listed", "peer-a", "stranger")[: 2 if strikes == 3 else 3]

    async def test_an_observer_keeps_a_banned_peer_while_it_has_no_other_connection(self, it):
        finder = make_finder(it)
        finder.discoverable = False
        await it.peer("stranger")
        for _ in range(3):
            finder.sync.requester.scores.ban("stranger", "head", monotonic_ms(), why="is forged")
        finder.admit()
        assert it.network.connected() == ("stranger",)
        await it.peer("peer-a")
        finder.admit()
        assert it.network.connected() == ("peer-a",)

    async def test_a_flood_of_fake_authors_does_not_evict_the_score_of_a_real_peer(self, it):
        finder = make_finder(it)
        scores = finder.sync.requester.scores
        await it.peer("stranger")
        finder.admit()
        for strikes in (1, 2, 3):
            scores.ban("stranger", "head", monotonic_ms(), why="is forged")
            for number in range(MAX_SCORED_PEERS):
                scores.ban(f"invented-{strikes}-{number}", "head", monotonic_ms(), why="is forged")
            finder.admit()
        assert it.network.connected() == ()
        for number in range(MAX_SCORED_PEERS):
            scores.ban(f"invented-{number}", "head", monotonic_ms(), why="is forged")
        finder.admit()
        assert it.network.connected() == (), "its ban has not ended"


async def test_a_node_with_enough_peers_still_finds_providers_for_its_backfill(it, monkeypatch):
    monkeypatch.setattr(peer_discovery, "LOOKUP_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(peer_discovery, "key_of_block", lambda _world_id, height: f"block {height}")
    chain = long_chain()
    await begin_at(it.ledger, chain, 9)
    await it.peer("peer-a")
    await it.peer("peer-b")
    far = await it.peer("far", connected_to="peer-a")
    await far.discovery.provide("block 8")
    finder = make_finder(it)
    finder.sync.has_peer_contact = True
    finder.start(it.tasks)
    await eventually(lambda: "far" in it.network.connected())


async def test_an_invalid_head_on_the_dht_is_ignored(it):
    liar = await it.peer("peer-a")
    liar.discovery.register_key(HEAD, len)
    await liar.discovery.put(HEAD, b"the height is a million")
    finder = make_finder(it)
    await finder.find()
    assert finder.sync.network_height == 0


async def test_a_node_publishes_its_head_and_its_blocks(it):
    chain = Chain()
    chain.commit(register("ada"))
    other = await it.peer("peer-a")
    other.discovery.register_key(HEAD, len)
    await make_finder(it).provide()
    assert list(await other.discovery.get(HEAD)) == []
    await it.apply(*chain.bundles)
    await make_finder(it, own=make_head(chain.bundles[0])).provide()
    (head,) = await other.discovery.get(HEAD)
    assert decode(WorldHeadAnnounce, head).height == 1
    assert await other.discovery.providers(key_of_block("aurora", 1)) == [Peer(ME)]


async def test_all_block_keys_are_published_without_waiting_for_the_next_interval(it, monkeypatch):
    chain = Chain()
    chain.commit(register("ada"))
    keys = [f"blocks {number}" for number in range(9)]
    monkeypatch.setattr(peer_discovery, "PUBLISH_INTERVAL_SECONDS", 3600)
    monkeypatch.setattr(peer_discovery, "keys_of_blocks", lambda _world_id, _first, _last: keys)
    await it.peer("peer-a")
    await it.apply(*chain.bundles)
    make_finder(it, own=make_head(chain.bundles[0])).start(it.tasks)
    await eventually(lambda: it.network.discovery.provided == set(keys))


class Epochs:
    """A peer's list of membership directories on the DHT, together with the directories that the peer serves."""

    def __init__(self, directories: Iterable[Directory]):
        self.asked: list[str] = []
        self._blobs = {content_id(encode(directory)): encode(directory) for directory in directories}
        self.value = encode(
            LogStart("0" * 64, tuple(StoredDirectory(epoch, name, 1) for epoch, name in enumerate(self._blobs, 2)))
        )

    async def say(self, peer: MemoryNetwork, head: WorldHeadAnnounce) -> None:
        BlobExchange(world_id="aurora", requester=PeerRequester(peer), read=self._read).start()
        for key, value in ((HEAD, encode(head)), (MEMBERSHIP, self.value)):
            peer.discovery.register_key(key, len)
            await peer.discovery.put(key, value)

    def _read(self, names: Sequence[str]) -> Iterator[bytes | None]:
        self.asked += names
        return map(self._blobs.get, names)


async def test_a_lagging_node_fetches_membership_directories_to_verify_a_later_head(it):
    chain = long_chain()
    epochs = Epochs(item.directory for item in chain.state.directories[1:])
    await epochs.say(await it.peer("peer-a"), make_head(chain.bundles[-1]))
    finder = make_finder(it)
    await finder.find()
    assert finder.sync.network_height == 13
    assert len(epochs.asked) == 1


@pytest.mark.parametrize("lie", ["nonsense", "forged", "absent", "old"])
async def test_invalid_membership_directories_are_ignored(it, lie):
    chain = long_chain()
    first = chain.genesis.directory
    forged = [successor(first, DirectoryChanges(), "mallory")]
    forged += [successor(forged[0], DirectoryChanges(), "mallory")]
    epochs = Epochs([] if lie == "old" else forged)
    if lie == "nonsense":
        epochs.value = b"the members are all mine"
    if lie == "absent":
        epochs.value = encode(create_log_start(chain.state))
    await epochs.say(await it.peer("peer-a"), make_head(chain.bundles[-1]))
    finder = make_finder(it)
    await finder.find()
    assert finder.sync.network_height == 0
    assert len(epochs.asked) == {"nonsense": 0, "forged": 1, "absent": 1, "old": 0}[lie]


async def test_a_node_keeps_the_longest_valid_directory_list_on_the_dht(it):
    chain = long_chain()
    await it.apply(*chain.bundles)
    other = await it.peer("peer-a")
    make_finder(it).start(it.tasks)
    whole = create_log_start(chain.state)
    for value in (encode(whole), encode(LogStart(whole.genesis_hash, ())), Epochs([chain.genesis.directory]).value):
        await other.discovery.put(MEMBERSHIP, value)
    assert await other.discovery.get(MEMBERSHIP) == [encode(whole)]
