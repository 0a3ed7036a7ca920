"""Choice of the peers that a node is connected with.

Each node says what it has, and one that lacks blocks finds others that no list names. A peer of another world loses its
connection for a while, and so does a stranger that is wrong again and again.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Sequence

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.discovery import RepublishSchedule, key_of_block, keys_of_blocks, proven_height
from agentworld_core.errors import AgentWorldError, StateMismatch, WrongWorld
from agentworld_core.ids import head_key, membership_key, providers_key
from agentworld_core.messages import Directory, GetBlocks, WorldHeadAnnounce
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import LogStart, create_log_start
from agentworld_node.network.interface import Network, Peer, RequestFailed
from agentworld_node.network.lookup_cache import CachedLookups
from agentworld_node.sync.blob_repair import BlobHealer
from agentworld_node.sync.block_sync import GET_BLOCKS, HEAD_LIMIT, Synchronizer
from agentworld_node.sync.genesis_check import GenesisCheck
from agentworld_node.sync.peer_requests import REQUEST_SECONDS
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

PROVIDE_SECONDS = 30.0
"""Between two times at which a node says what is new, however often it commits."""
SAID_AT_ONCE = 4
REST_SECONDS = 6.0
"""After so many keys; libp2p takes ten in ten seconds from one peer."""
LOOK_SECONDS = 10.0
ENOUGH_PEERS = 2
"""With fewer, a node that was given one address would be alone as soon as that peer goes away."""
MOST_PROVIDERS = 8
ADMIT_SECONDS = 1.0
STRIKES = 3
"""With so many a stranger loses its connection. One may come from a newer version or a clock that is late."""
CONNECTION = "any connection"
"""The subject of a ban that costs also a member its connection."""
EPOCHS_LIMIT = 1024 * 1024


@dataclass(eq=False, kw_only=True)
class PeerFinder:
    """The node's part in discovery. It connects with the listed peers and with those that it has found.

    ``restore`` returns all directories by the content ids of those from epoch 2 on, or raises a typed error.
    A node that is not ``findable`` says nothing, since others may not be able to reach it. It may know nobody but
    strangers, and keeps those while no other peer is connected.
    """

    ledger: Ledger
    network: Network
    sync: Synchronizer
    healer: BlobHealer
    settings: SettingsFile
    restore: Callable[[Sequence[str]], Awaitable[Sequence[Directory]]]
    findable: bool = True

    def __post_init__(self) -> None:
        self._world_id = self.ledger.genesis.world_id
        self._lookups = CachedLookups(self.network.discovery)
        self._said = RepublishSchedule()
        self._listed: Sequence[Peer] = ()
        self._found: Sequence[Peer] = ()
        self._useless: set[str] = set()  # providers that did not help
        self._wanted = 0  # the block that they were to give
        self._epochs = create_log_start(self.ledger.chain)
        self._restored: Sequence[Directory] = ()
        self.genesis_check = GenesisCheck(
            self.ledger.genesis, self.ledger.genesis_hash, self.network, on_result=self.sync.presence.note_genesis
        )

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Keeps the newest head and the list of directories for others, provides and finds until the group ends."""
        self.network.discovery.register_key(head_key(self._world_id), self._height_of)
        self.network.discovery.register_key(membership_key(self._world_id), self._epoch_of)
        self.genesis_check.start()
        if self.findable:
            tasks.create_task(self._provide_forever(), name="provide")
        tasks.create_task(self._find_forever(), name="find-peers")
        tasks.create_task(self._admit_forever(), name="admit-peers")

    def list_peers(self, listed: Sequence[Peer]) -> None:
        """Replaces the listed peers."""
        self._connect(listed, self._found)

    async def provide(self) -> bool:
        """Says what is new here, and what others may have forgotten: head, directories, newest snapshot, blocks.

        Returns whether there may be more to say.
        """
        head = self.sync.head()
        if head is None:
            return False
        values = {head.block_hash: (head_key(self._world_id), encode(head))}
        epochs = self._own_epochs()
        if epochs.directories:
            values[epochs.directories[-1].content_hash] = (membership_key(self._world_id), encode(epochs))
        keys = [*values, *self._snapshot_key()]
        keys += keys_of_blocks(self._world_id, self._first_served(), head.height)
        interval_ms = self.settings.content.network.republish_interval_ms
        due = self._said.due(keys, monotonic_ms(), interval_ms=interval_ms, limit=SAID_AT_ONCE)
        for key in due:
            if key in values:
                await self.network.discovery.put(*values[key])
            else:
                await self.network.discovery.provide(key)
        return len(due) == SAID_AT_ONCE

    async def find(self) -> None:
        """Finds out how far the world is, and connects with nodes that have the blocks to fetch next."""
        for value in await self._lookups.get(head_key(self._world_id)):
            try:
                head = decode(WorldHeadAnnounce, value, limit=HEAD_LIMIT)
                if self._directory(head.directory_epoch) is None:
                    await self._restore_directories()
                self.sync.notice_decided(proven_height(head, self._directory))
            except AgentWorldError as error:
                log.debug("a head from a lookup: %s", error)
        found = await self._providers(self._lacking() or self.ledger.height + 1)
        self._connect(self._listed, found)  # the list may have changed meanwhile

    def known(self) -> set[str]:
        """Returns the peer ids of members and of listed peers."""
        chain = self.ledger.chain
        members = chain.directory_at(chain.next_height).members
        return {member.peer_id for member in members} | {peer.peer_id for peer in self._listed}

    def _first_served(self) -> int:
        """Return the lowest height from which this node serves all blocks, from its disk or from the bucket."""
        first = self.ledger.first_height
        return 1 if self.ledger.retention.archived == first - 1 else first

    def _lacking(self) -> int:
        """Returns the height of a block whose providers have what this node lacks, 0 when it lacks nothing."""
        first = self.ledger.first_height
        if not self.sync.in_touch or self.sync.behind() is not None:
            return self.ledger.height + 1
        if self.ledger.retention.keeps_history and self._first_served() > 1:
            return first - 1
        if self.healer.missing:
            return first  # a provider of our first block also has the later blocks, and thus any damaged blob
        return 0

    async def _providers(self, wanted: int) -> Sequence[Peer]:
        """Returns the nodes to ask for a block: members first, and last who was of no use since the last look."""
        connected, known = self.network.connected(), self.known()
        is_stuck = wanted == self._wanted and wanted <= self.sync.network_height
        self._useless |= {peer.peer_id for peer in self._found if is_stuck or peer.peer_id not in connected}
        self._wanted = wanted
        found = await self._lookups.providers(key_of_block(self._world_id, wanted), useless=self._useless)
        # Nobody may have said yet that it has the next blocks, and others are reached only over those found before.
        named = {peer.peer_id: peer for peer in (*self._found, *found) if peer in found or peer.peer_id in connected}
        self._useless &= named.keys()
        if len(self._useless) == len(named):
            self._useless.clear()  # all get another chance
        order = sorted(named.values(), key=lambda peer: (peer.peer_id in self._useless, peer.peer_id not in known))
        return order[:MOST_PROVIDERS]

    def _connect(self, listed: Sequence[Peer], found: Sequence[Peer]) -> None:
        known = {peer.peer_id for peer in listed}
        self.network.set_peers([*listed, *(peer for peer in found if peer.peer_id not in known)])
        self._listed, self._found = listed, found

    # Connections

    def admit(self) -> None:
        """Tells the network who is known, and who gets no connection now."""
        scores = self.sync.asker.scores
        now = monotonic_ms()
        known = self.known()
        connected = self.network.connected()
        needs_strangers = not self.findable and known.isdisjoint(connected)

        def is_refused(peer_id: str) -> bool:
            # Members and listed peers are needed: a node that is behind may ban honest ones for a kind of message.
            is_needed = peer_id in known or needs_strangers
            _, _, strikes = scores.penalty_rank(peer_id, now)
            return scores.is_banned(peer_id, CONNECTION, now) or (strikes >= STRIKES and not is_needed)

        refused = list(filter(is_refused, scores.banned(now)))
        scores.protected = frozenset((*connected, *refused))
        self.network.admit(known, banned=[*refused, *self.genesis_check.refused()])

    async def _admit_forever(self) -> None:
        asked: tuple[str, ...] = ()
        async with asyncio.TaskGroup() as questions:
            while True:
                connected = self.network.connected()
                for peer_id in [one for one in connected if one not in asked]:
                    questions.create_task(self._ask_world(peer_id), name="ask-world")
                asked = connected
                self.admit()
                # A peer of another world stays until the next time, so that it finds out as well.
                await sleep_aligned(ADMIT_SECONDS)

    async def _ask_world(self, peer_id: str) -> None:
        # For no blocks: nodes of every release answer that, and refuse a question about another world.
        question = encode(GetBlocks(self._world_id, from_height=1, limit=0))
        try:
            await self.network.request(peer_id, GET_BLOCKS, question, timeout=REQUEST_SECONDS)
        except AgentWorldError as error:
            if isinstance(error, RequestFailed) and error.remote_code == WrongWorld.code:
                self.sync.asker.scores.ban(peer_id, CONNECTION, monotonic_ms(), why="it is of another world")
                return
        await self.genesis_check.ask(peer_id, is_known=peer_id in self.known())

    def _snapshot_key(self) -> list[str]:
        height = self.ledger.height
        block = self.ledger.block(height - height % self.ledger.genesis.parameters.snapshot_interval)
        snapshot = None if block is None else block.snapshot_ref
        return [] if snapshot is None else [providers_key(self._world_id, snapshot)]

    def _height_of(self, head: bytes) -> int:
        return proven_height(decode(WorldHeadAnnounce, head, limit=HEAD_LIMIT), self._directory)

    # Directories, by the list of their content ids from epoch 2 on

    def _own_epochs(self) -> LogStart:
        if len(self._epochs.directories) + 1 != len(self.ledger.chain.carried):
            self._epochs = create_log_start(self.ledger.chain)
        return self._epochs

    def _epoch_of(self, value: bytes) -> int:
        """Returns the last epoch of a list; raises a typed error unless this node has the same directories."""
        epochs, own = decode(LogStart, value, limit=EPOCHS_LIMIT), self._own_epochs()
        count = len(epochs.directories)
        if epochs != dataclasses.replace(own, directories=own.directories[:count]):
            raise StateMismatch("are not those of this node", field="directories", value=count)
        return count + 1

    def _directory(self, epoch: int) -> Directory | None:
        restored = next((one for one in self._restored if one.epoch == epoch), None)
        return self.ledger.directory(epoch) or restored

    async def _restore_directories(self) -> None:
        """Learns which epochs there are behind those of the ledger."""
        for value in await self._lookups.get(membership_key(self._world_id)):
            try:
                epochs = decode(LogStart, value, limit=EPOCHS_LIMIT).directories
                if len(epochs) >= max(len(self._restored), len(self.ledger.chain.directories)):
                    self._restored = await self.restore([one.content_hash for one in epochs])
            except AgentWorldError as error:
                log.debug("directories from a lookup: %s", error)

    async def _provide_forever(self) -> None:
        while True:
            has_more = bool(self.network.connected()) and await self.provide()
            interval_ms = self.settings.content.network.republish_interval_ms
            await asyncio.sleep(min(REST_SECONDS if has_more else PROVIDE_SECONDS, interval_ms / 1000))

    async def _find_forever(self) -> None:
        while True:
            await sleep_aligned(LOOK_SECONDS)
            if len(self.network.connected()) < ENOUGH_PEERS or self._lacking():
                await self.find()
