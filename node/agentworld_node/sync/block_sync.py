"""Block sync: follow the heads that peers announce, and fetch the blocks that this node is missing.

A *head* is a node's latest committed block. Every node gossips its head periodically, so a lost message delays the sync
by only one interval.

A head with a valid commit certificate proves that its height is committed, no matter which peer sent it. This node then
counts as behind until it has that block. Any other report of a greater height is only a *claim*. A claim tells us which
peer to ask, but never makes the node wait, so a lying peer cannot stall it. We back off from a peer that fails to
deliver the blocks that it has claimed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from statistics import median_high

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import evidence_from_certificates
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound, StateMismatch, WrongWorld
from agentworld_core.ids import protocol, topic
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.errors import HeadConflict
from agentworld_core.ledger.genesis import check_head
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.messages import (
    BlockBundle,
    Blocks,
    Equivocation,
    GetBlocks,
    WorldBlock,
    WorldHeadAnnounce,
)
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_node.backup.pruned_history import PrunedHistory
from agentworld_node.config_files import SettingsFile
from agentworld_node.keyring import NodeKeyring
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.sync.block_ranges import BlockRange, BlockRanges
from agentworld_node.sync.bucket_fallback import BucketFallback
from agentworld_node.sync.lag import LagTimer
from agentworld_node.sync.peer_requests import PeerRequester, decode_request
from agentworld_node.sync.presence import Presence
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

GET_BLOCKS = protocol("get_blocks")
ANNOUNCE_SECONDS = 2.0
POLL_SECONDS = 0.5
BLOCKS_PER_REQUEST = 64
BYTES_PER_RESPONSE = 4 * 1024 * 1024
"""The size of the responses with pruned blocks."""
STEP_BYTES = 512 * 1024
"""The size of other responses. It is small, so that a node on a slow link commits blocks every few seconds."""
MAX_HEAD_BYTES = 128 * 1024
UNAVAILABLE_BLOCK_REMEDY = (
    "add a peer that stores all blocks. A node without the storage role restarts from a snapshot instead"
)
# A lag of this many blocks is normal while the validators are committing the next block.
SMALL_LAG = 2
# The longest time for which a node with a small lag waits for the next block to arrive as a proposal. A proposal that
# is gossiped whole is small. A larger one has a batch that the node downloads.
MAX_PROPOSAL_WAIT_MS = 2_000
MAX_BATCH_WAIT_MS = 30_000
# The time from the last bytes of a batch until its block is usually committed.
BATCH_COMMIT_MS = 1_000
TRANSIT_POLL_SECONDS = 0.05
_NO_BLOCKS = encode(Blocks(()))


class _BlockDeleted(NotFound):
    """No peer has the next block, and at least one has deleted it."""


@dataclass(eq=False, kw_only=True)
class HeadAnnouncer:
    """Creates the signed announcement of this node's latest committed block, and caches it until the next block.

    If the node has no valid signing key, it signs with its network identity key instead.
    """

    ledger: Ledger
    keyring: NodeKeyring
    identity: Ed25519Signer
    _newest: WorldHeadAnnounce | None = None

    def newest(self) -> WorldHeadAnnounce | None:
        """Return the signed announcement of the latest committed block, or None before the first block.

        Raises NotFound if the block's commit certificate is missing.
        """
        chain = self.ledger.chain
        if chain.height == 0:
            return None
        if self._newest is None or self._newest.block_hash != chain.block_hash:
            certificate = self.ledger.certificate(chain.height)
            if certificate is None:
                raise NotFound("the certificate of the latest block is missing", field="height", value=chain.height)
            announce = WorldHeadAnnounce(
                world_id=chain.world_id,
                height=chain.height,
                block_hash=chain.block_hash,
                state_root=chain.state_root,
                timestamp_ms=chain.time_ms,
                signature=b"",
                term=chain.term,
                directory_epoch=certificate.directory_epoch,
                announcer_id=self.keyring.node_id,
                key_id="0" * 32,
                certificate=certificate,
            )
            self._newest = sign(announce, self.keyring.signer_at(chain.height + 1) or self.identity)
        return self._newest


@dataclass(eq=False, kw_only=True)
class Synchronizer:
    """Keeps the ledger up to date with the peers: announces heads, fetches missing blocks, and serves blocks.

    ``head`` returns this node's own head announcement. ``execution_of`` returns the cached result of a block that this
    node has already executed as a proposal, or None.
    """

    ledger: Ledger
    requester: PeerRequester
    head: Callable[[], WorldHeadAnnounce | None]
    metrics: Metrics
    settings: SettingsFile
    execution_of: Callable[[WorldBlock], Awaitable[Execution | None]]
    execution_from_preview: Callable[[BlockBundle], Awaitable[Execution | None]] | None = None
    """Validates a block with the result of its speculative execution, and returns None if there is no such result."""
    start_from_snapshot: Callable[[], Awaitable[bool]] | None = None
    """Tries to start the ledger from a peer's snapshot. If this is None or returns False, we sync block by block."""
    has_peer_contact: bool = False
    """Whether any peer has, since startup, proven the height of its latest block or confirmed that it has no newer
    one.
    """
    conflict: HeadConflict | None = None
    report_evidence: Callable[[Equivocation], object] = lambda _evidence: None
    """Receives the evidence against each validator that has signed two conflicting committed blocks."""
    commit_unexecuted: Callable[[*tuple[BlockBundle, ...]], Awaitable[None]] | None = None
    """Commits the next blocks without executing them. None on a node that executes blocks."""
    is_fetching_batch: Callable[[int], bool] = lambda _height: False
    """Returns whether consensus is downloading the batch of a proposal for a height."""
    bucket_fallback: BucketFallback | None = None
    """The last resort for blocks that no peer has."""
    pruned: PrunedHistory | None = None
    """Reads the blocks that this node has pruned to the bucket, for peers that request them."""
    compiled_at_ms: Callable[[], int | None] = lambda: None
    """Returns the last monotonic time at which this node was compiling a module, or None."""

    def __post_init__(self) -> None:
        self.heads = Counter[str]()
        """The number of announcements of peers' latest blocks (heads) that this node has received, by outcome.

        The keys are ``applied``, ``ignored`` and ``rejected``, and ``drained`` for the total. A verified head counts as
        applied if it is higher than all earlier ones, even if its block has yet to be fetched.
        """
        self.presence = Presence(self.ledger, self.requester.network)
        self._applied_height = 0  # the height of the last head that counted as applied
        self._world_id = self.ledger.genesis.world_id
        self._claims: dict[str, int] = {}  # unverified heights by peer id, only of peers that are ahead
        self._decided_height = 0  # the greatest height that is proven to be committed
        self._verified_head = (0, "")  # height and block hash of the last verified head above ours
        self._catching_up = False
        self.unavailable_height = 0
        """The height of the next block if the peers have deleted it and none can serve it; 0 otherwise."""
        self._lag = LagTimer()
        self._lost_blocks = True
        self.restored_from_bucket = False
        """Whether blocks were restored from the bucket, which may be missing the latest ones."""
        self._wake = asyncio.Event()
        self._ranges = BlockRanges(self._fetch_range)
        self._range_blocks = BLOCKS_PER_REQUEST  # the number of blocks that probably fit in one response
        self._topic = topic(self._world_id, "head")

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start serving blocks and receiving heads, and run the announce and fetch loops in the task group."""
        self.requester.network.serve(GET_BLOCKS, self._serve_blocks)
        self.requester.network.subscribe(self._topic, self._on_head)
        tasks.create_task(self._announce_forever(), name="announce-head")
        tasks.create_task(self._fetch_forever(), name="fetch-blocks")

    @property
    def network_height(self) -> int:
        """The greatest height that is known to be committed, by this node or by its peers."""
        return max(self.ledger.height, self._decided_height)

    @property
    def lost_blocks(self) -> bool:
        """Whether this node started without blocks that the world had already committed, and is still recovering them.

        A validator must not vote in this state: together with other validators that have lost their data, it could
        commit different blocks at the same heights. Once the value is False, it stays False, because every validator
        briefly lags behind whenever the others commit a block.
        """
        is_restoring = self.bucket_fallback is not None and self.bucket_fallback.is_restoring
        if self._lost_blocks and self.ledger.height >= self._known_height and not is_restoring:
            self._lost_blocks = False
        return self._lost_blocks

    async def has_lost_blocks(self) -> bool:
        """Return ``lost_blocks``, after a restored node has looked for newer blocks in its bucket or has given up."""
        while self.bucket_fallback is not None and self.bucket_fallback.is_undecided:  # noqa: ASYNC110
            await asyncio.sleep(TRANSIT_POLL_SECONDS)
        return self.lost_blocks

    @property
    def _known_height(self) -> int:
        """A height that the world is known to have committed, even if the ledger has lost it.

        Either the control plane has observed this height, or this node has voted on the height after it.
        """
        return max(self.settings.content.reached, self.ledger.highest_voted_height - 1)

    def behind(self, *, allow_brief_lag: bool = False) -> str | None:
        """Return a message that explains why this node is not in sync, or None if it is in sync as far as it knows.

        A lag of up to two blocks counts as in sync, unless the node is still working through a backlog. With
        ``allow_brief_lag``, so does any brief lag. A node that does not execute blocks always allows that, because it
        learns of blocks only from announced heads.
        """
        if self.lost_blocks and self.ledger.height >= self._known_height:
            return "the node is fetching the latest blocks from the bucket"
        if self.lost_blocks and self.bucket_fallback is not None and self.bucket_fallback.may_help:
            return f"the node is fetching the blocks up to height {self._known_height} from its peers or the bucket"
        if self.lost_blocks:
            local_blocks = f"blocks only up to height {self.ledger.height}" if self.ledger.height else "no blocks"
            return (
                f"the node has {local_blocks}, but the world had reached height {self._known_height}; waiting for a "
                "peer that has the missing blocks"
            )
        may_lag = allow_brief_lag or self.commit_unexecuted is not None
        is_stuck = self.unavailable_height > self.ledger.height
        if may_lag and not is_stuck and self._is_lag_brief():
            return None
        lag = self.network_height - self.ledger.height
        if lag > SMALL_LAG:
            reason = f"{lag} blocks behind"
            if is_stuck:
                reason += f", and no peer has block {self.unavailable_height}; {UNAVAILABLE_BLOCK_REMEDY}"
            return reason
        return "catching up" if self._catching_up else None

    def _is_lag_brief(self) -> bool:
        compiled_at_ms = self.compiled_at_ms()
        return self._lag.is_brief(height=self.ledger.height, now_ms=monotonic_ms(), compiled_at_ms=compiled_at_ms)

    @property
    def has_peer_ahead(self) -> bool:
        """Whether a peer claims to have later blocks. A claim from a later epoch cannot be verified yet."""
        return any(height > self.ledger.height for height in self._claims.values())

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has learned a committed height from its peers, and is in sync with it."""
        return self._decided_height > 0 and self.behind() is None

    async def announce(self) -> None:
        """Gossip the signed announcement of this node's latest block (its head), unless the ledger has no block yet."""
        head = self.head()
        if head is not None:
            await self.requester.network.publish(self._topic, encode(head))

    def record_claim(self, peer_id: str, height: int) -> None:
        """Record a peer's unverified claim to have blocks up to ``height``, so that the fetch loop asks that peer.

        The claim is ignored if it is not above our height, or if the peer is disconnected, banned or in backoff.
        """
        if height > self.ledger.height and peer_id in self.requester.network.connected() and self._is_trusted(peer_id):
            self._claims[peer_id] = max(height, self._claims.get(peer_id, 0))
            self._wake.set()

    def record_decided(self, height: int) -> None:
        """Record that ``height`` is proven to be committed, and wake the fetch loop if the ledger is below it.

        The caller must have seen a commit certificate, or messages from more validators than can be faulty.
        """
        self._decided_height = max(self._decided_height, height)
        self._lag.record(height, height=self.ledger.height, now_ms=monotonic_ms())
        if height > self.ledger.height:
            self._wake.set()

    # Heads

    def _on_head(self, peer_id: str, payload: bytes) -> bool:
        """Handle a peer's announcement of its latest block, and return whether the network should relay it."""
        outcome = self._process_head(peer_id, payload)
        self.heads.update(("drained", outcome or "ignored"))
        return outcome in ("applied", "ignored")

    def _process_head(self, peer_id: str, payload: bytes) -> str | None:
        """Verify and record a peer's announcement of its latest block (its head), and return the outcome.

        The outcome is ``applied``, ``ignored`` or ``rejected``. Returns None if the head cannot be verified yet. Such a
        head is counted as ignored, but is not relayed.
        """
        try:
            # A ban for other messages must not apply here. A node that is several epochs behind sees valid revocations
            # as invalid, and would never catch up without the heads of their senders.
            if self.requester.scores.is_banned(peer_id, "head", monotonic_ms()):
                return "rejected"
            head = decode(WorldHeadAnnounce, payload, limit=MAX_HEAD_BYTES)
            if head.world_id != self._world_id:
                raise WrongWorld(
                    "the announced block belongs to a different world", field="world_id", value=head.world_id
                )
            self.presence.record_head(peer_id, head.height)
            if head.height <= self.ledger.height:
                self._on_known_head(head)
            elif not self._on_newer_head(peer_id, head):
                return None
        except AgentWorldError as error:
            self.metrics.count("agentworld_messages_refused_total", topic="head", code=error.code)
            # A peer of another world is merely misconfigured. No honest node sends a head that is invalid for any other
            # reason, so we ban the sender.
            if not isinstance(error, WrongWorld):
                self.requester.scores.ban(peer_id, "head", monotonic_ms(), why=str(error))
            return "rejected"
        if not self._applied_height < head.height <= self.network_height:
            return "ignored"
        self._applied_height = head.height
        return "applied"

    def _on_newer_head(self, peer_id: str, head: WorldHeadAnnounce) -> bool:
        """Handle the announcement of a block above the ledger's height, and return whether its certificate was
        verified.

        Verification needs the membership directory of the block's epoch. If this node does not have that yet, it only
        notes that the peer claims to be ahead. Raises an AgentWorldError if the announcement is invalid.
        """
        directory = self.ledger.directory(head.directory_epoch)
        head_id = (head.height, head.block_hash)
        # All peers announce the same head, so we verify it only once.
        if directory is not None and head_id != self._verified_head:
            if head.height <= self.ledger.chain.horizon and directory != self.ledger.directory_at(head.height):
                raise StateMismatch("is not active at this height", field="directory_epoch", value=head.directory_epoch)
            check_head(head, directory)
            self._verified_head = head_id
            self.has_peer_contact = True
            self.record_decided(head.height)
        self.record_claim(peer_id, head.height)
        return head_id == self._verified_head

    def _on_known_head(self, head: WorldHeadAnnounce) -> None:
        """Handle the announcement of a block at or below the ledger's height.

        If it certifies a different block than the one that this node has committed, the conflict is reported.
        """
        if head.height < 1:
            raise StateMismatch("must be at least 1", field="height", value=head.height)
        local_hash = self.ledger.block_hash(head.height)
        if local_hash == head.block_hash:
            self.record_decided(head.height)
            if self.has_peer_contact:
                return  # the head tells us nothing new, so skip verifying its certificate
        check_head(head, self.ledger.directory_at(head.height))
        self.has_peer_contact = True
        # Two different blocks are certified at one height. This is possible only if more validators than the protocol
        # tolerates have signed both.
        if local_hash is not None and local_hash != head.block_hash and self.conflict is None:
            self.conflict = HeadConflict(head, known_hash=local_hash)
            self.metrics.count("agentworld_evidence_total")
            log.critical("%s; more validators have signed conflicting votes than the protocol tolerates", self.conflict)
            certificate = self.ledger.certificate(head.height)
            if certificate is not None:
                for evidence in evidence_from_certificates(certificate, head.certificate):
                    self.report_evidence(evidence)

    # Fetching

    async def _announce_forever(self) -> None:
        while True:
            await self.announce()
            self.presence.tick(self.network_height if self.has_peer_contact else None)
            connected, own_height = set(self.requester.network.connected()), self.ledger.height
            self._claims = {
                peer: height for peer, height in self._claims.items() if peer in connected and height > own_height
            }
            await sleep_aligned(ANNOUNCE_SECONDS)

    async def _fetch_forever(self) -> None:
        while True:
            # Normally a head or a claim wakes this loop. We also poll until the first contact with a peer, because a
            # world without blocks announces no head, and while we are missing blocks that are known to exist.
            must_poll = not self.has_peer_contact or self._decided_height > self.ledger.height or self.lost_blocks
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS if must_poll else None):
                    await self._wake.wait()
            self._wake.clear()
            try:
                while await self._fetch_next_blocks():
                    pass
            finally:
                self._ranges.cancel()
            self._catching_up = False
            if self.has_peer_contact and self._decided_height <= self.ledger.height:
                self._lag.has_been_in_sync = True

    async def _fetch_next_blocks(self) -> bool:
        """Try once to extend the ledger, and return whether its height has increased.

        The sources are the peers' blocks, a peer's snapshot if the ledger is empty or the next block has been deleted
        everywhere, and finally the bucket if this node has lost blocks.
        """
        if self.ledger.height == 0 and self.start_from_snapshot is not None and await self.start_from_snapshot():
            return True
        start = self.ledger.height + 1
        if await self._wait_for_proposal(start):
            return True
        unavailable_height = 0
        try:
            await self._ranges.commit_next(start, count=self._range_blocks)
        except AgentWorldError as error:
            log.debug("failed to fetch block %d from any peer: %s", start, error)
            if isinstance(error, BucketUnavailable | _BlockDeleted):
                if self.start_from_snapshot is not None and await self.start_from_snapshot():
                    return True
                unavailable_height = start
        self.unavailable_height = unavailable_height
        if self.bucket_fallback is not None and self.lost_blocks and self.ledger.height < start:
            with suppress(AgentWorldError):  # an invalid block is only counted in the metrics
                await self._apply(tuple(await self.bucket_fallback.fetch_blocks(start)))
            if self.ledger.height >= start:
                self.restored_from_bucket = True
        if self.ledger.failure is not None:
            raise self.ledger.failure
        # Judge by the height, not by errors: a response may have been valid up to some block, and consensus may have
        # committed the same blocks in the meantime.
        return self.ledger.height >= start

    async def _wait_for_proposal(self, height: int) -> bool:
        """Wait while the next block is probably on its way as a proposal, and return whether it has been committed.

        On a slow link, the small votes and heads that prove a block overtake its proposal. Fetching the block would
        transfer it twice, and so delay the next proposal too.
        """
        if self._catching_up or self._announced_height < height:
            return False
        network, started_ms = self.requester.network, monotonic_ms()
        is_member = any(member.peer_id == network.peer_id for member in self.ledger.directory_at(height).members)
        has_batch, active_ms = False, started_ms
        while self._announced_height < height + SMALL_LAG:
            has_batch = has_batch or self.is_fetching_batch(height)
            if not (is_member or has_batch):
                break
            now, links = monotonic_ms(), network.links().values()
            if any(link.is_receiving for link in links):
                active_ms = now
            # The proposal may be just behind the message that has proven its block. One peer cannot inflate the median.
            expected_ms = active_ms + median_high([link.round_trip_ms or 0 for link in links] or [0])
            if has_batch:
                until_ms = min(expected_ms + BATCH_COMMIT_MS, started_ms + MAX_BATCH_WAIT_MS)
            else:
                until_ms = min(expected_ms, started_ms + MAX_PROPOSAL_WAIT_MS)
            if now >= until_ms:
                break
            if await self.ledger.wait_height(height, seconds=min(TRANSIT_POLL_SECONDS, (until_ms - now) / 1000)):
                return True
        return False

    @property
    def _announced_height(self) -> int:
        """The greatest height that is proven to be committed, or that a peer claims to have."""
        return max([self._decided_height, *self._claims.values()])

    async def _fetch_range(self, wanted: BlockRange) -> None:
        """Request a range of blocks, and commit the blocks of the response once the ledger has reached the range.

        Raises an AgentWorldError if no peer delivers them.
        """
        not_found_peers, peers_not_ahead = set[str](), set[str]()
        first_candidates = self._candidates(wanted.start)

        async def apply_response(peer_id: str, response: bytes) -> None:
            if response == _NO_BLOCKS:
                peers_not_ahead.add(peer_id)
                self._on_empty_response(peer_id, wanted)
                raise NotFound("the peer has no newer block", field="height", value=wanted.start)
            await wanted.is_next.wait()
            await self._apply_response(wanted, response)

        try:
            await self.requester.request(
                GET_BLOCKS,
                encode(GetBlocks(self._world_id, wanted.start, wanted.end - wanted.start)),
                apply_response,
                # A peer that connects during a slow transfer may be a better one.
                peers=lambda: [*dict.fromkeys([*first_candidates, *self._candidates(wanted.start)])],
                preferred=self._claims,
                not_found=not_found_peers,
            )
        except NotFound as error:
            # Detect that the block exists but no peer can serve it. A peer that is merely not ahead of us sends an
            # empty response, whereas a peer that has deleted the block responds with an error.
            if not_found_peers - peers_not_ahead:
                raise _BlockDeleted(error.message) from error
            raise

    def _candidates(self, height: int) -> list[str]:
        """Return the ids of the connected peers that may have the block at a height."""
        connected = self.requester.network.connected()
        if not self.has_peer_contact or self._decided_height >= height:
            return list(connected)
        # The block is not proven, so we rely on claims. A peer that has made a false claim is in backoff, and is not
        # asked again until the backoff ends.
        return [
            peer_id for peer_id in connected if self._claims.get(peer_id, 0) >= height and self._is_trusted(peer_id)
        ]

    def _on_empty_response(self, peer_id: str, wanted: BlockRange) -> None:
        """Handle a peer's statement that it has no block of a range."""
        if wanted.is_next.is_set():
            # A response with blocks may have been truncated. Only an empty one shows that the peer has no more.
            self.has_peer_contact = True
        if self._claims.get(peer_id, 0) >= wanted.start:
            del self._claims[peer_id]
            reason = f"did not return block {wanted.start}, which it had announced"
            self.requester.scores.record_failure(peer_id, GET_BLOCKS, monotonic_ms(), waited_ms=0, why=reason)

    async def _apply_response(self, wanted: BlockRange, response: bytes) -> None:
        """Commit the blocks of a response, and meanwhile download the following ones.

        Raises an AgentWorldError if it has wrong or invalid blocks.
        """
        bundles = (await asyncio.to_thread(decode, Blocks, response, limit=2 * BYTES_PER_RESPONSE)).bundles
        if not bundles or bundles[0].block.height != wanted.start:
            raise StateMismatch("the peer returned different blocks than requested", field="height", value=wanted.start)
        wanted.end = wanted.start + len(bundles)
        self._catching_up = len(bundles) > SMALL_LAG or self._decided_height - self.ledger.height > SMALL_LAG
        self._range_blocks = max(1, min(BLOCKS_PER_REQUEST, STEP_BYTES * len(bundles) // len(response)))
        if self._announced_height - self.ledger.height > SMALL_LAG:
            self._ranges.request_ahead(wanted.end, self._announced_height, count=self._range_blocks)
        await self._apply(bundles)

    async def _apply(self, bundles: tuple[BlockBundle, ...]) -> None:
        """Verify and commit the blocks in order, and raise an AgentWorldError at the first invalid one."""
        try:
            if self.commit_unexecuted is not None:
                await self.commit_unexecuted(*bundles)
                return
            for bundle in bundles:
                await self.ledger.apply(bundle, execution=await self._cached_execution(bundle))
        except AgentWorldError as error:
            if self.ledger.failure is not None:
                return  # this node's disk has failed, so the peer must not be penalized
            self.metrics.count("agentworld_messages_refused_total", topic="get_blocks", code=error.code)
            raise

    async def _cached_execution(self, bundle: BlockBundle) -> Execution | None:
        """Return the cached execution result if this node has executed the next block as a proposal or a preview.

        Returns None for any other block. Execution is deterministic, so it need not be repeated. The parts that a
        proposal does not have, in particular the commit certificate, are verified here.
        """
        height = self.ledger.chain.next_height
        execution = await self.execution_of(bundle.block)
        if execution is None and self.execution_from_preview is not None:
            execution = await self.execution_from_preview(bundle)
        if execution is None or bundle.block.height != height:
            return None
        await asyncio.to_thread(check_standalone, bundle, self.ledger.directory_at(height))
        return execution

    async def _serve_blocks(self, _peer_id: str, payload: bytes) -> bytes:
        """Answer a peer's request for blocks from the ledger, or from the bucket if the blocks are pruned."""
        request = decode_request(GetBlocks, payload, world_id=self._world_id, limit=1024)
        limit = min(request.limit, BLOCKS_PER_REQUEST)
        if self.pruned is not None and 0 < request.from_height <= self.pruned.height:
            bundles = await self.pruned.blocks(request.from_height, limit=limit)
            return await asyncio.to_thread(encode, Blocks(bundles))
        return await asyncio.to_thread(
            self.ledger.encoded_blocks, request.from_height, limit=limit, max_bytes=STEP_BYTES
        )

    def _is_trusted(self, peer_id: str) -> bool:
        """Return whether to ask this peer for the blocks that it claims to have: it is neither banned nor in
        backoff.
        """
        is_banned, in_backoff, _ = self.requester.scores.penalty_rank(peer_id, monotonic_ms())
        return not (is_banned or in_backoff)
