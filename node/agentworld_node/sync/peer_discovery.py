"""Discover peers through the DHT, and decide which peers may stay connected.

Each node publishes records about its head, its membership directories, its latest snapshot and the ranges of blocks
that it provides. A node that is missing blocks, or has too few peers, looks up providers and connects to them in
addition to the peers in its peers file (the *listed* peers).

A peer of another world is disconnected for a while. So is an unknown peer, one that is neither a member nor listed, if
it repeatedly sends invalid messages. With ``network.peers: Members``, only admitted peers are connected at all.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Sequence

from agentworld_core.access import AccessPolicy
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.discovery import BLOCKS_PER_KEY, RepublishSchedule, key_of_block, keys_of_blocks, proven_height
from agentworld_core.errors import AgentWorldError, StateMismatch, WrongWorld
from agentworld_core.ids import head_key, membership_key, providers_key
from agentworld_core.messages import Directory, GetBlocks, WorldHeadAnnounce
from agentworld_core.peer_admission import build_admission
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import LogStart, create_log_start
from agentworld_node.network.interface import Network, Peer, RequestFailed
from agentworld_node.network.lookup_cache import CachedLookups
from agentworld_node.sync.blob_repair import BlobRepairer
from agentworld_node.sync.block_sync import GET_BLOCKS, MAX_HEAD_BYTES, Synchronizer
from agentworld_node.sync.genesis_check import GenesisCheck
from agentworld_node.sync.peer_requests import REQUEST_TIMEOUT_SECONDS
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms, world_ms

log = logging.getLogger(__name__)

# The interval at which a node publishes its new records, regardless of how often it commits.
PUBLISH_INTERVAL_SECONDS = 30.0
# If more records are due, they are published in batches with a short delay in between, because libp2p accepts only ten
# records in ten seconds from one peer.
PUBLISH_BATCH_SIZE = 4
PUBLISH_BATCH_DELAY_SECONDS = 6.0
LOOKUP_INTERVAL_SECONDS = 10.0
# Below this number of peers, we look for more. Otherwise a node that was given a single address would be isolated as
# soon as that peer disconnects.
MIN_PEERS = 2
MAX_PROVIDERS = 8
ADMIT_SECONDS = 1.0
# An unknown peer is disconnected after this many recent bans. A single ban may be innocent: the peer may run a newer
# version, or a clock may be behind.
MAX_RECENT_BANS = 3
# Bans in the peer scores apply to a subject. A ban for this subject disconnects the peer, even if it is a member.
CONNECTION_SUBJECT = "any connection"
MAX_MEMBERSHIP_RECORD_BYTES = 1024 * 1024
# The membership record grows with each epoch, so an old world does not publish it. A node that is behind then gets the
# directories with a snapshot offer or with their blocks.
MAX_PUBLISHED_EPOCHS = 512


@dataclass(eq=False, kw_only=True)
class PeerFinder:
    """Finds peers through the DHT and connects to them, and publishes there which data this node provides.

    It also connects to the peers that are listed in the node's peers file. ``fetch_directories`` takes the content ids
    of the membership directories from epoch 2 on. It returns all directories, verified, or raises an AgentWorldError.

    A node that is not ``discoverable`` publishes nothing, because other nodes may be unable to reach it. Such a node
    may depend on peers that are neither members nor listed. It therefore does not disconnect them for repeated
    misbehavior until a member or a listed peer is connected.
    """

    ledger: Ledger
    network: Network
    sync: Synchronizer
    blob_repairer: BlobRepairer
    settings: SettingsFile
    fetch_directories: Callable[[Sequence[str]], Awaitable[Sequence[Directory]]]
    discoverable: bool = True
    access: Callable[[], AccessPolicy | None] = lambda: None
    """Returns the node's current access policy."""
    proposed: Callable[[], Sequence[Directory]] = tuple
    """Returns the membership directories that are collecting signatures."""

    def __post_init__(self) -> None:
        self._world_id = self.ledger.genesis.world_id
        self._lookups = CachedLookups(self.network.discovery)
        self._publish_schedule = RepublishSchedule()
        self._listed: Sequence[Peer] = ()
        self._discovered: Sequence[Peer] = ()
        self._failed_providers: set[str] = set()  # providers that were unreachable or did not deliver
        self._lookup_height = 0  # the block height of the last provider lookup
        self._membership_record = create_log_start(self.ledger.chain)
        self._fetched_directories: Sequence[Directory] = ()
        self.genesis_check = GenesisCheck(
            self.ledger.genesis, self.ledger.genesis_hash, self.network, on_result=self.sync.presence.record_genesis
        )
        self.restrict()  # the network starts before the discovery loops, and must not be open until then

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start storing the world's DHT records for other nodes, and run the discovery loops in the task group."""
        self.network.discovery.register_key(head_key(self._world_id), self._height_of)
        self.network.discovery.register_key(membership_key(self._world_id), self._epoch_of)
        self.genesis_check.start()
        if self.discoverable:
            tasks.create_task(self._provide_forever(), name="provide")
        tasks.create_task(self._find_forever(), name="find-peers")
        tasks.create_task(self._admit_forever(), name="admit-peers")

    def set_listed_peers(self, listed: Sequence[Peer]) -> None:
        """Replace the peers that are configured in the peers file. Discovered peers are kept."""
        self._connect(listed, self._discovered)

    async def provide(self) -> bool:
        """Publish one batch of the discovery records that are new or due for republishing.

        The records cover the head, the membership directories, the latest snapshot and the blocks. Returns whether the
        batch was full, so that more records may be due.
        """
        head = self.sync.head()
        if head is None:
            return False
        values = {head.block_hash: (head_key(self._world_id), encode(head))}
        if 1 < len(self.ledger.chain.carried) <= MAX_PUBLISHED_EPOCHS:
            membership = self._own_membership_record()
            values[membership.directories[-1].content_hash] = (membership_key(self._world_id), encode(membership))
        keys = [*values, *self._snapshot_key()]
        keys += keys_of_blocks(self._world_id, self._first_served(), head.height)
        interval_ms = self.settings.content.network.republish_interval_ms
        due = self._publish_schedule.due(keys, monotonic_ms(), interval_ms=interval_ms, limit=PUBLISH_BATCH_SIZE)
        for key in due:
            if key in values:
                await self.network.discovery.put(*values[key])
            else:
                await self.network.discovery.provide(key)
        return len(due) == PUBLISH_BATCH_SIZE

    async def find(self) -> None:
        """Look up the world's latest head in the DHT, and connect to providers of the blocks that we need next."""
        for value in await self._lookups.get(head_key(self._world_id)):
            try:
                head = decode(WorldHeadAnnounce, value, limit=MAX_HEAD_BYTES)
                if self._directory(head.directory_epoch) is None:
                    await self._look_up_directories()
                self.sync.record_decided(proven_height(head, self._directory))
            except AgentWorldError as error:
                log.debug("ignoring a block announcement from a peer lookup: %s", error)
        providers = await self._find_providers(self._needed_height() or self.ledger.height + 1)
        self._connect(self._listed, providers)  # the listed peers may have changed during the lookups

    def known(self) -> set[str]:
        """Return the peer ids of the current members and of the peers in the peers file."""
        chain = self.ledger.chain
        members = chain.directory_at(chain.next_height).members
        return {member.peer_id for member in members} | {peer.peer_id for peer in self._listed}

    def _first_served(self) -> int:
        """Return the lowest height from which this node serves all blocks, from its disk or from the bucket."""
        first = self.ledger.first_height
        return 1 if self.ledger.retention.archived == first - 1 else first

    def _needed_height(self) -> int:
        """Return the block height for which to look up providers, or 0 if this node is missing no blocks or blobs."""
        first = self.ledger.first_height
        if not self.sync.has_peer_contact or self.sync.behind() is not None:
            return self.ledger.height + 1
        if self.ledger.retention.keeps_history and self._first_served() > 1:
            return first - 1
        if self.blob_repairer.missing:
            return first  # a provider of our first block also has the later blocks, and thus any damaged blob
        return 0

    async def _find_providers(self, height: int) -> Sequence[Peer]:
        """Look up the providers of the block at ``height``, and return the best ones to connect to.

        Members and listed peers come first. Providers that have been unreachable or have not delivered come last.
        """
        connected, known = self.network.connected(), self.known()
        is_stuck = height == self._lookup_height and height <= self.sync.network_height
        self._failed_providers |= {
            peer.peer_id for peer in self._discovered if is_stuck or peer.peer_id not in connected
        }
        self._lookup_height = height
        providers = await self._lookups.providers(key_of_block(self._world_id, height), useless=self._failed_providers)
        is_old = BLOCKS_PER_KEY <= height <= self.sync.network_height - BLOCKS_PER_KEY
        if is_old and all(peer.peer_id in self._failed_providers for peer in providers):
            first_key = key_of_block(self._world_id, 1)  # see ``keys_of_blocks``
            providers = [*providers, *await self._lookups.providers(first_key, useless=self._failed_providers)]
        # Keep the earlier providers that are still connected. No node may have published the next blocks yet, and these
        # providers may be our only route to other nodes.
        candidates = {
            peer.peer_id: peer
            for peer in (*self._discovered, *providers)
            if peer in providers or peer.peer_id in connected
        }
        self._failed_providers &= candidates.keys()
        if len(self._failed_providers) == len(candidates):
            self._failed_providers.clear()  # every provider has failed, so give them all another chance
        ranked = sorted(
            candidates.values(), key=lambda peer: (peer.peer_id in self._failed_providers, peer.peer_id not in known)
        )
        return ranked[:MAX_PROVIDERS]

    def _connect(self, listed: Sequence[Peer], discovered: Sequence[Peer]) -> None:
        """Have the network connect to the listed and the discovered peers, and remember both lists."""
        listed_ids = {peer.peer_id for peer in listed}
        self.network.set_peers([*listed, *(peer for peer in discovered if peer.peer_id not in listed_ids)])
        self._listed, self._discovered = listed, discovered
        self.restrict()

    # Connections

    def restrict(self) -> None:
        """Give the network the admission rule for the current policy, membership directories and listed peers."""
        admission = build_admission(
            self.access(),
            self.ledger.chain,
            listed=[peer.peer_id for peer in self._listed],
            now_ms=world_ms(self.ledger.chain),
            proposed=self.proposed(),
            revoked=self.ledger.revocations.key_ids,
            own_pass=self.settings.content.passes.get(self.network.peer_id, ""),
        )
        self.network.restrict(admission)

    def admit(self) -> None:
        """Update the network's admission lists: the known peers, and the peers whose connections are refused."""
        self.restrict()
        scores = self.sync.requester.scores
        now = monotonic_ms()
        known = self.known()
        connected = self.network.connected()
        needs_unknown_peers = not self.discoverable and known.isdisjoint(connected)

        def is_refused(peer_id: str) -> bool:
            # Never disconnect members and listed peers for repeated bans: a node that is behind may ban honest peers
            # for messages that it cannot verify yet.
            is_needed = peer_id in known or needs_unknown_peers
            _, _, recent_bans = scores.penalty_rank(peer_id, now)
            return scores.is_banned(peer_id, CONNECTION_SUBJECT, now) or (
                recent_bans >= MAX_RECENT_BANS and not is_needed
            )

        refused = list(filter(is_refused, scores.banned(now)))
        scores.protected = frozenset((*connected, *refused))
        self.network.admit(known, banned=[*refused, *self.genesis_check.refused()])

    async def _admit_forever(self) -> None:
        """Check the world and genesis of each newly connected peer, and update the admission lists periodically."""
        checked_peers: tuple[str, ...] = ()
        async with asyncio.TaskGroup() as checks:
            while True:
                connected = self.network.connected()
                for peer_id in [candidate for candidate in connected if candidate not in checked_peers]:
                    checks.create_task(self._check_peer(peer_id), name="ask-world")
                checked_peers = connected
                self.admit()
                # A peer of another world stays connected until the next round, so that it can detect the mismatch too.
                await sleep_aligned(ADMIT_SECONDS)

    async def _check_peer(self, peer_id: str) -> None:
        """Ban a peer if it belongs to another world, and otherwise compare genesis hashes with it."""
        # Probe with a request for zero blocks, which a node of another world rejects.
        request = encode(GetBlocks(self._world_id, from_height=1, limit=0))
        try:
            await self.network.request(peer_id, GET_BLOCKS, request, timeout=REQUEST_TIMEOUT_SECONDS)
        except AgentWorldError as error:
            if isinstance(error, RequestFailed) and error.remote_code == WrongWorld.code:
                self.sync.requester.scores.ban(
                    peer_id, CONNECTION_SUBJECT, monotonic_ms(), why="belongs to a different world"
                )
                return
        await self.genesis_check.compare(peer_id, is_known=peer_id in self.known())

    def _snapshot_key(self) -> list[str]:
        """Return the DHT key of the latest snapshot as a one-element list, or an empty list if there is no snapshot."""
        height = self.ledger.height
        block = self.ledger.block(height - height % self.ledger.genesis.parameters.snapshot_interval)
        snapshot = None if block is None else block.snapshot_ref
        return [] if snapshot is None else [providers_key(self._world_id, snapshot)]

    def _height_of(self, head: bytes) -> int:
        """Verify a DHT record that announces a node's latest block, and return that block's height.

        The height decides which of several such records is the newest.
        """
        return proven_height(decode(WorldHeadAnnounce, head, limit=MAX_HEAD_BYTES), self._directory)

    # The membership record, which lists the content ids of the membership directories from epoch 2 on

    def _own_membership_record(self) -> LogStart:
        """Return the DHT record that lists the content ids of this node's membership directories.

        The record is cached, and rebuilt whenever the chain has a new directory.
        """
        if len(self._membership_record.directories) + 1 != len(self.ledger.chain.carried):
            self._membership_record = create_log_start(self.ledger.chain)
        return self._membership_record

    def _epoch_of(self, value: bytes) -> int:
        """Verify a DHT record that lists a world's membership directories, and return the epoch of the last one.

        The epoch decides which of several such records is the newest. Raises an AgentWorldError unless the list is a
        prefix of this node's own list of directories.
        """
        record, own = decode(LogStart, value, limit=MAX_MEMBERSHIP_RECORD_BYTES), self._own_membership_record()
        count = len(record.directories)
        if record != dataclasses.replace(own, directories=own.directories[:count]):
            raise StateMismatch("do not match this node's membership directories", field="directories", value=count)
        return count + 1

    def _directory(self, epoch: int) -> Directory | None:
        """Return the membership directory of an epoch from the ledger or from a lookup, or None if it is unknown."""
        fetched = self._fetched_directories
        return self.ledger.directory(epoch) or (fetched[epoch - 1] if 1 <= epoch <= len(fetched) else None)

    async def _look_up_directories(self) -> None:
        """Look up and fetch the membership directories that are newer than the ledger's, to verify newer heads."""
        for value in await self._lookups.get(membership_key(self._world_id)):
            try:
                links = decode(LogStart, value, limit=MAX_MEMBERSHIP_RECORD_BYTES).directories
                if len(links) >= max(len(self._fetched_directories), len(self.ledger.chain.directories)):
                    self._fetched_directories = await self.fetch_directories([link.content_hash for link in links])
            except AgentWorldError as error:
                log.debug("failed to look up newer membership directories: %s", error)

    async def _provide_forever(self) -> None:
        while True:
            has_more = bool(self.network.connected()) and await self.provide()
            interval_ms = self.settings.content.network.republish_interval_ms
            await asyncio.sleep(
                min(PUBLISH_BATCH_DELAY_SECONDS if has_more else PUBLISH_INTERVAL_SECONDS, interval_ms / 1000)
            )

    async def _find_forever(self) -> None:
        while True:
            await sleep_aligned(LOOKUP_INTERVAL_SECONDS)
            if len(self.network.connected()) < MIN_PEERS or self._needed_height():
                await self.find()
