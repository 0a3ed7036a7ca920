"""Block sync: follows newer heads and fetches the blocks in between.

Every node announces its head again and again, so that a lost message costs one interval. A head with a valid
certificate is proven, whichever peer sent it: the node is behind until it has that block. Any other claim of a greater
height only names a peer to ask. It delays nothing, and a peer that does not serve what it claims is left alone a while.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

from agentworld_client.util.clock import monotonic_ms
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
from agentworld_node.sync.bucket_fallback import BucketFallback
from agentworld_node.sync.peer_requests import PeerAsker, question_of
from agentworld_node.sync.presence import Presence
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

GET_BLOCKS = protocol("get_blocks")
ANNOUNCE_SECONDS = 2.0
ASK_SECONDS = 0.5
BLOCKS_PER_REQUEST = 64
BYTES_PER_ANSWER = 4 * 1024 * 1024
HEAD_LIMIT = 128 * 1024
NOT_TO_BE_HAD = "name one that stores all blocks; without the role storage, a node begins again at a snapshot"
FOLLOW_SECONDS = 5 * ANNOUNCE_SECONDS
"""How long a node that hears of blocks by announced heads alone may lack the newest ones."""
SMALL_LAG = 2
"""Blocks that a node may be behind in normal operation, while others decide the next one."""


@dataclass(eq=False, kw_only=True)
class HeadAnnouncer:
    """Signs each head once; with the identity of the node where it has no key that counts."""

    ledger: Ledger
    keyring: NodeKeyring
    identity: Ed25519Signer
    _newest: WorldHeadAnnounce | None = None

    def newest(self) -> WorldHeadAnnounce | None:
        """Returns the newest committed head, None before the first block; NotFound when its certificate is missing."""
        chain = self.ledger.chain
        if chain.height == 0:
            return None
        if self._newest is None or self._newest.block_hash != chain.block_hash:
            certificate = self.ledger.certificate(chain.height)
            if certificate is None:
                raise NotFound("the certificate of the head is missing", field="height", value=chain.height)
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
    """Follower of the heads of a world, which fetches and applies the blocks that this node lacks."""

    ledger: Ledger
    asker: PeerAsker
    head: Callable[[], WorldHeadAnnounce | None]
    metrics: Metrics
    settings: SettingsFile
    execution_of: Callable[[WorldBlock], Awaitable[Execution | None]]
    begin: Callable[[], Awaitable[bool]] | None = None
    """Lets the ledger begin at a snapshot of a peer; False when it has to go on with the next block, as without it."""
    in_touch: bool = False
    """True once a peer has, since the start, sent a certified head or had no newer block than this node."""
    conflict: HeadConflict | None = None
    report_evidence: Callable[[Equivocation], object] = lambda _evidence: None
    """Keeps the evidence against a validator that has signed both sides of a conflict."""
    add: Callable[[BlockBundle], Awaitable[None]] | None = None
    """Commits the next block without executing it; None where the ledger executes."""
    last_copy: BucketFallback | None = None
    """Gives the blocks that no node has any more."""
    pruned: PrunedHistory | None = None
    """Reads the blocks that this node has pruned, for peers that ask for them."""

    def __post_init__(self) -> None:
        self.heads = Counter[str]()
        """What became of the heads that have come, ``drained`` in all: ``applied``, ``ignored`` or ``rejected``.

        Those are applied that lead further than all before them, as soon as the node has no block to fetch any more.
        """
        self.presence = Presence(self.ledger, self.asker.network)
        self._followed = 0  # the height of the last of these
        self._world_id = self.ledger.genesis.world_id
        self._claims: dict[str, int] = {}  # by peer, the height it says it has; only of peers that are ahead
        self._decided = 0  # the greatest height that is proven to be decided
        self._checked = (0, "")  # height and block hash of the newer head that was checked last
        self._catching_up = False
        self.gone = 0
        """The height of the next block, when there are peers and none has it any more."""
        self._in_step_until_ms = 0
        self._lost_blocks = True
        self.from_copy = False
        """True once there were blocks that no node had, and which may not be the newest."""
        self._wake = asyncio.Event()
        self._topic = topic(self._world_id, "head")

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Serves blocks, listens to heads and runs until the task group ends."""
        self.asker.network.serve(GET_BLOCKS, self._serve_blocks)
        self.asker.network.subscribe(self._topic, self._on_head)
        tasks.create_task(self._announce_forever(), name="announce-head")
        tasks.create_task(self._fetch_forever(), name="fetch-blocks")

    @property
    def network_height(self) -> int:
        """The greatest height that is known to be decided."""
        return max(self.ledger.height, self._decided)

    @property
    def lost_blocks(self) -> bool:
        """True until this node has once had all blocks that are known of; with others like it, it would make new ones.

        That is over for good, as whoever decides blocks is a moment behind each time that others decide one.
        """
        is_restoring = self.last_copy is not None and self.last_copy.is_restoring
        if self._lost_blocks and self.ledger.height >= self._reached and not is_restoring:
            self._lost_blocks = False
        return self._lost_blocks

    @property
    def _reached(self) -> int:
        """A height that the world has had: who runs this node has seen it, or the node itself has voted behind it."""
        return max(self.settings.content.reached, self.ledger.highest_voted_height - 1)

    def behind(self) -> str | None:
        """Returns how far this node is behind, as text; None when it knows of no newer block."""
        if self.lost_blocks and self.ledger.height >= self._reached:
            return "it takes the newest blocks from the bucket"
        if self.lost_blocks:
            has = f"blocks up to {self.ledger.height}" if self.ledger.height else "no block"
            return f"it has {has} of a world that had {self._reached}, and waits for a node that has them"
        if monotonic_ms() < self._in_step_until_ms:
            return None
        lag = self.network_height - self.ledger.height
        if lag > SMALL_LAG:
            reason = f"{lag} blocks behind"
            if self.gone > self.ledger.height:
                reason += f", and no peer has block {self.gone}; {NOT_TO_BE_HAD}"
            return reason
        return "catching up" if self._catching_up else None

    @property
    def has_caught_up(self) -> bool:
        """True once a peer has announced a head, and this node knows of no newer one than its own."""
        return self._decided > 0 and self.behind() is None

    async def announce(self) -> None:
        """Gossips the head of this node, if it has one."""
        head = self.head()
        if head is not None:
            await self.asker.network.publish(self._topic, encode(head))

    def notice(self, peer_id: str, height: int) -> None:
        """Notes an unproven claim: the peer says that it has this height, so it can be asked for blocks."""
        if height > self.ledger.height and peer_id in self.asker.network.connected() and self._is_trusted(peer_id):
            self._claims[peer_id] = max(height, self._claims.get(peer_id, 0))
            self._wake.set()

    def notice_decided(self, height: int) -> None:
        """Notes that a height is decided, by a certificate or by more validators than may be faulty."""
        self._decided = max(self._decided, height)
        if height > self.ledger.height:
            self._wake.set()

    # Heads

    def _on_head(self, peer_id: str, payload: bytes) -> bool:
        outcome = self._take_head(peer_id, payload)
        self.heads.update(("drained", outcome or "ignored"))
        return outcome in ("applied", "ignored")

    def _take_head(self, peer_id: str, payload: bytes) -> str | None:
        """Returns what becomes of a head; None for one that cannot be checked yet, which is ignored and not relayed."""
        try:
            if self.asker.scores.is_banned(peer_id, "head", monotonic_ms()):
                return "rejected"
            head = decode(WorldHeadAnnounce, payload, limit=HEAD_LIMIT)
            if head.world_id != self._world_id:
                raise WrongWorld("the head is of another world", field="world_id", value=head.world_id)
            self.presence.heard(peer_id, head.height)
            if head.height <= self.ledger.height:
                self._on_known_head(head)
            elif not self._on_newer_head(peer_id, head):
                return None
        except AgentWorldError as error:
            self.metrics.count("agentworld_messages_refused_total", topic="head", code=error.code)
            # A peer of another world is misconfigured. Any other head that is refused no honest node sends.
            if not isinstance(error, WrongWorld):
                self.asker.scores.ban(peer_id, "head", monotonic_ms(), why=str(error))
            return "rejected"
        if not self._followed < head.height <= self.network_height:
            return "ignored"
        self._followed = head.height
        return "applied"

    def _on_newer_head(self, peer_id: str, head: WorldHeadAnnounce) -> bool:
        """Returns whether the head is proven. One of an epoch that is not known here stays a claim of the peer."""
        directory = self.ledger.directory(head.directory_epoch)
        place = (head.height, head.block_hash)
        if directory is not None and place != self._checked:  # all peers announce the same one
            if head.height <= self.ledger.chain.horizon and directory != self.ledger.directory_at(head.height):
                raise StateMismatch(
                    "is not in force at this height", field="directory_epoch", value=head.directory_epoch
                )
            check_head(head, directory)
            self._checked = place
            self.in_touch = True
            self.notice_decided(head.height)
        self.notice(peer_id, head.height)
        return place == self._checked

    def _on_known_head(self, head: WorldHeadAnnounce) -> None:
        if head.height < 1:
            raise StateMismatch("heights begin with 1", field="height", value=head.height)
        known = self.ledger.block_hash(head.height)
        if known == head.block_hash:
            self.notice_decided(head.height)
            if self.in_touch:
                return  # it says nothing new, so its certificate is not worth checking
        check_head(head, self.ledger.directory_at(head.height))
        self.in_touch = True
        # Two certified blocks of one height: more validators than may be faulty have signed both.
        if known is not None and known != head.block_hash and self.conflict is None:
            self.conflict = HeadConflict(head, known_hash=known)
            self.metrics.count("agentworld_evidence_total")
            log.critical("%s; more validators than may lie have signed twice", self.conflict)
            certificate = self.ledger.certificate(head.height)
            if certificate is not None:
                for evidence in evidence_from_certificates(certificate, head.certificate):
                    self.report_evidence(evidence)

    # Fetching

    async def _announce_forever(self) -> None:
        while True:
            await self.announce()
            self.presence.tick(self.network_height if self.in_touch else None)
            connected, own = set(self.asker.network.connected()), self.ledger.height
            self._claims = {peer: height for peer, height in self._claims.items() if peer in connected and height > own}
            await sleep_aligned(ANNOUNCE_SECONDS)

    async def _fetch_forever(self) -> None:
        while True:
            # The node asks by itself in two cases: before it is in touch, since a world without blocks announces no
            # head, and while it lacks blocks that are proven to exist.
            polls = not self.in_touch or self._decided > self.ledger.height or self.lost_blocks
            with suppress(TimeoutError):
                async with asyncio.timeout(ASK_SECONDS if polls else None):
                    await self._wake.wait()
            self._wake.clear()
            while await self._fetch_from_peers():
                pass
            self._catching_up = False
            if self.add is not None and self.in_touch and self._decided <= self.ledger.height:
                self._in_step_until_ms = monotonic_ms() + int(FOLLOW_SECONDS * 1000)

    async def _fetch_from_peers(self) -> bool:
        """Asks peers until one has given a valid next block; False when none has."""
        if self.ledger.height == 0 and self.begin is not None and await self.begin():
            return True
        start = self.ledger.height + 1
        lacking, behind = set[str](), set[str]()

        async def take(peer_id: str, answer: bytes) -> None:
            blocks = await asyncio.to_thread(decode, Blocks, answer, limit=2 * BYTES_PER_ANSWER)
            if not blocks.bundles:
                behind.add(peer_id)
            await self._take(peer_id, start, blocks.bundles)

        question = encode(GetBlocks(self._world_id, start, BLOCKS_PER_REQUEST))
        gone = 0
        try:
            await self.asker.ask(
                GET_BLOCKS, question, take, peers=self._candidates(), likely=self._claims, lacking=lacking
            )
        except AgentWorldError as error:
            log.debug("no peer gives block %d: %s", start, error)
            # Nobody has it. Who has no newer block either gives an empty answer, and who has removed it an error.
            if isinstance(error, BucketUnavailable) or (isinstance(error, NotFound) and lacking - behind):
                if self.begin is not None and await self.begin():
                    return True
                gone = start
        self.gone = gone
        if self.last_copy is not None and self.lost_blocks and self.ledger.height < start:
            with suppress(AgentWorldError):  # whoever gave a wrong block is named there
                await self._apply(tuple(await self.last_copy.fetch_blocks(start)))
            if self.ledger.height >= start:
                self.from_copy = True
        if self.ledger.failure is not None:
            raise self.ledger.failure
        # An answer may have been right up to some block, and consensus may have committed the same ones meanwhile.
        return self.ledger.height >= start

    def _candidates(self) -> list[str]:
        """Returns the peers that may have the next block."""
        own, connected = self.ledger.height, self.asker.network.connected()
        if not self.in_touch or self._decided > own:
            return list(connected)
        # There are only claims, so a peer that has broken one is not asked before its pause ends.
        return [peer_id for peer_id in connected if self._claims.get(peer_id, 0) > own and self._is_trusted(peer_id)]

    async def _take(self, peer_id: str, start: int, bundles: tuple[BlockBundle, ...]) -> None:
        """Commits what a peer has sent; raises a typed error when the peer has nothing, or not what it should."""
        if not bundles:
            # An answer with blocks may be a part of them. Only an empty one says that the peer has no more.
            self.in_touch = True
            if self._claims.pop(peer_id, 0) >= start:
                why = f"has not block {start}, as it said"
                self.asker.scores.record_failure(peer_id, GET_BLOCKS, monotonic_ms(), waited_ms=0, why=why)
            raise NotFound("has no newer block", field="height", value=start)
        if bundles[0].block.height != start:
            raise StateMismatch("is not the block that was asked for", field="height", value=bundles[0].block.height)
        self._catching_up = len(bundles) > SMALL_LAG
        await self._apply(bundles)

    async def _apply(self, bundles: tuple[BlockBundle, ...]) -> None:
        """Commits blocks in order; raises a typed error for the first invalid one."""
        for bundle in bundles:
            try:
                if self.add is not None:
                    await self.add(bundle)
                else:
                    await self.ledger.apply(bundle, execution=await self._known_execution(bundle))
            except AgentWorldError as error:
                if self.ledger.failure is not None:
                    return  # the disk of this node has failed, and the peer is not to blame
                self.metrics.count("agentworld_messages_refused_total", topic="get_blocks", code=error.code)
                raise

    async def _known_execution(self, bundle: BlockBundle) -> Execution | None:
        """Returns the execution of a block that this node has validated as a proposal, None for any other block.

        Executing it again would give the same. What a proposal lacks, above all the certificate, is checked here.
        """
        height = self.ledger.chain.next_height
        execution = await self.execution_of(bundle.block)
        if execution is None or bundle.block.height != height:
            return None
        await asyncio.to_thread(check_standalone, bundle, self.ledger.directory_at(height))
        return execution

    async def _serve_blocks(self, _peer_id: str, payload: bytes) -> bytes:
        question = question_of(GetBlocks, payload, world_id=self._world_id, limit=1024)
        limit = min(question.limit, BLOCKS_PER_REQUEST)
        if self.pruned is not None and 0 < question.from_height <= self.pruned.height:
            bundles = await self.pruned.blocks(question.from_height, limit=limit)
            return await asyncio.to_thread(encode, Blocks(bundles))
        return await asyncio.to_thread(
            self.ledger.encoded_blocks, question.from_height, limit=limit, max_bytes=BYTES_PER_ANSWER
        )

    def _is_trusted(self, peer_id: str) -> bool:
        """True for a peer whose word alone is reason enough to ask it."""
        is_banned, is_paused, _ = self.asker.scores.penalty_rank(peer_id, monotonic_ms())
        return not (is_banned or is_paused)
