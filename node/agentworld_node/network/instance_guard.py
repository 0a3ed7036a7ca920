"""Apply the rules of ``agentworld_core.instances`` to the streams of a TLS network.

A stream stays in its setup until both ends have accepted each other's instance. Until then it carries no gossip and no
request, and does not replace an existing stream with the same peer id. No other component therefore ever sees a copy.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from agentworld_core import instances
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Busy, InvalidField
from agentworld_core.ids import protocol
from agentworld_core.instances import Claim, Claimant, Finding, Search, Stage
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.parties import address_of, party_of, party_of_id
from agentworld_core.messages import Directory
from agentworld_core.planning.node_config import Instance
from agentworld_node.network.interface import Peer, PeerUnavailable
from agentworld_node.network.tls import TlsNetwork
from agentworld_node.network.tls_stream import TlsStream
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms
from agentworld_util.files import write_atomically
from agentworld_util.os_errors import reason_of

logger = logging.getLogger(__name__)

INSTANCE_FILE = "instance.json"
PROVE_LIFE = protocol("prove_life")
PROBE_SECONDS = 10.0
"""The time for a connected instance to answer. With less, a copy could replace an original that is merely busy."""
TICK_SECONDS = 1.0
_SETUP_POLL_SECONDS = 0.1
_MAX_SIGN_BYTES = 128
_PROBLEMS = {
    Stage.SEARCHING: instances.SEARCHING,
    Stage.APART: instances.ORIGINAL_ALIVE,
    Stage.REPLACED: instances.REPLACED,
}


@dataclass(kw_only=True, eq=False)
class InstanceGuard:
    """Holds a node's claim, and decides which streams may finish their setup.

    ``on_absence`` is called whenever another instance of this node's party may get a chance to vote.
    """

    network: TlsNetwork
    data_folder: Path
    is_validator: bool
    instance: Callable[[], Instance]
    directory: Callable[[], Directory]
    listed: Callable[[], Sequence[Peer]] = tuple
    on_absence: Callable[[], None] = lambda: None
    has_original_objected: Callable[[], bool] = bool
    """Returns whether the original has shown in the bucket that it is alive."""

    def __post_init__(self) -> None:
        self._path = self.data_folder / INSTANCE_FILE
        self._instance = self.instance()
        self._stored = self._read()
        self._shunned = self._stored[1]
        self._write_problem = ""
        self._search = Search(monotonic_ms())
        self.claim = self._initial_claim()
        self.network.guard = self
        self.network.serve(PROVE_LIFE, self._serve_probe)
        # An observer has connected earlier, to fetch the genesis. Prefer an original to its copy.
        for stream in sorted(self.network.streams.values(), key=lambda stream: stream.claim.is_restored):
            if not self._is_compatible(self._claimant(stream)) or self._awaits_followed(stream):
                self.network.disconnect(stream)
            elif not stream.is_closed:
                self.note_accepted(stream)

    def problem(self) -> str | None:
        """Return why this node stays away from the other parties, or None if it does not."""
        return _PROBLEMS.get(self.claim.stage)

    def own_addresses(self) -> list[Peer]:
        """Return the public addresses of this party during a search. No other party may be reachable to find it."""
        if self.claim.stage is not Stage.SEARCHING:
            return []
        members = [member for member in self.directory().members if party_of(member) == self.claim.party]
        return [Peer("", (address,)) for address in map(address_of, members) if address]

    async def run(self) -> None:
        """Follow the settings and end a search, until canceled."""
        self._search = Search(monotonic_ms())
        while True:
            await sleep_aligned(TICK_SECONDS)
            if self.instance() != self._instance:
                self._instance = self.instance()
                self._change(self._initial_claim())
            self._store()
            # A copy may have joined while its original was restarting, and must then make way again.
            if self._may_be_copy() and self.has_original_objected():
                self._enter(Stage.APART)
            elif self._is_search_over():
                self._enter(Stage.ACTIVE)

    # The setup of a stream

    async def vet(self, stream: TlsStream) -> bytes | None:
        """Wait until a stream may be used, and return None. To refuse it, return a sign of life or empty bytes."""
        look_until_ms: int | None = monotonic_ms() + instances.LOOK_MS
        while not stream.is_closed:
            stream.send_claim()
            peer = self._claimant(stream)
            if self._is_foreign(peer):
                return instances.sign_life(self.network.identity, self.claim, nonce=stream.peer_nonce)
            if rivals := self._rivals(peer):
                if (sign := await self._probe_all(rivals, peer, nonce=stream.peer_nonce)) is not None:
                    return sign
            elif self.accepts(stream):
                return None
            elif peer.claim.is_isolated and look_until_ms is not None and monotonic_ms() >= look_until_ms:
                look_until_ms = None
                stream.send_all_clear()
            await asyncio.sleep(_SETUP_POLL_SECONDS)
        return b""

    def accepts(self, stream: TlsStream) -> bool:
        """Return whether a stream may be used right now."""
        peer = self._claimant(stream)
        return self._is_compatible(peer) and not self._rivals(peer) and not self._awaits_followed(stream)

    def note_accepted(self, stream: TlsStream) -> None:
        """Draw the conclusions from the claim on a usable stream."""
        peer, own = self._claimant(stream), self.claim
        if instances.is_sibling(own, peer):
            is_cleared = own.stage is Stage.SEARCHING and peer.claim.stage is Stage.ACTIVE
            is_refused = self._may_be_copy() and peer.claim.stage is Stage.APART
            if (is_cleared or is_refused) and peer.peer_id in self._party_peer_ids():
                self._enter(peer.claim.stage)
        elif peer.is_member and peer.claim.own_id:
            self._disconnect(peer.conflicts_with)
            if not own.own_id and not peer.party and own.id != peer.claim.id:
                if own.id:
                    self._shunned = instances.with_shunned(self._shunned, own.id)
                self._change(Claim(id=peer.claim.id, stage=Stage.FOLLOWING, is_restored=peer.claim.is_restored))

    def note_closed(self, stream: TlsStream) -> None:
        """Report an absence if the loss of a member's stream leaves this party without a quorum."""
        if self.claim.party and self._claimant(stream).is_member and not self._reaches_quorum(without=stream.peer_id):
            self.on_absence()

    def note_all_clear(self, stream: TlsStream) -> None:
        """Record that a peer has found no other instance of this party."""
        self._record(self._claimant(stream), Finding.NOTHING)

    def note_objection(self, stream: TlsStream, sign: bytes) -> None:
        """Handle a peer's refusal of this node's instance."""
        peer, own = self._claimant(stream), self.claim
        if not own.party:
            return
        if not instances.proves_other_instance(sign, own, nonce=stream.nonce, party_peer_ids=self._party_peer_ids()):
            if peer.claim.stage is not Stage.APART:
                self._record(peer, Finding.ALLEGED)
        elif own.stage is Stage.SEARCHING:
            self._enter(Stage.APART)
        elif peer.is_member and peer.party != own.party:
            if own.stage is Stage.ACTIVE and not self._reaches_quorum(without=peer.peer_id):
                self._enter(Stage.REPLACED)
            self._record(peer, Finding.PROVEN)

    async def _probe_all(self, rivals: list[TlsStream], peer: Claimant, *, nonce: bytes) -> bytes | None:
        """Return the sign of life with which to refuse a peer, which may be empty, or None if its rivals are gone."""
        probes = [asyncio.create_task(_probe(rival, nonce)) for rival in rivals]
        try:
            for probe in asyncio.as_completed(probes):
                if (sign := await probe) is not None:
                    if self.claim.stage is Stage.FOLLOWING and peer.is_member and peer.claim.is_restored:
                        self._shunned = instances.with_shunned(self._shunned, peer.claim.id)
                        self._store()
                    return sign
        finally:
            for task in probes:
                task.cancel()
        if not peer.is_member:
            return b""  # a stranger must not be able to have a slow member disconnected
        for rival in rivals:
            self.network.disconnect(rival)
        return None

    async def _serve_probe(self, _peer_id: str, nonce: bytes) -> bytes:
        return instances.sign_life(self.network.identity, self.claim, nonce=nonce)

    # Peers

    def _claimant(self, stream: TlsStream) -> Claimant:
        peer_id, claim = stream.peer_id, stream.claim
        member = next((member for member in self.directory().members if member.peer_id == peer_id), None)
        party = claim.party if member is None else party_of(member) or claim.party
        is_member = member is not None
        return Claimant(peer_id=peer_id, claim=claim, party=party, is_member=is_member, is_dialed=stream.is_outbound)

    def _is_foreign(self, peer: Claimant) -> bool:
        return peer.peer_id == self.network.peer_id or instances.is_foreign(self.claim, peer, shunned=self._shunned)

    def _is_compatible(self, peer: Claimant) -> bool:
        is_isolated = self.claim.is_isolated or peer.claim.is_isolated
        return not self._is_foreign(peer) and (not is_isolated or instances.is_sibling(self.claim, peer))

    def _awaits_followed(self, stream: TlsStream) -> bool:
        """Return whether a follower still looks for its own instance, before it moves on to that of the stream."""
        is_other = self.claim.stage is Stage.FOLLOWING and stream.claim.own_id not in ("", self.claim.id)
        return is_other and 1000 * (time.monotonic() - stream.created_at) < instances.LOOK_MS

    def _rivals(self, peer: Claimant) -> list[TlsStream]:
        if instances.is_sibling(self.claim, peer):
            return []
        # Skip inbound strangers early. They are never rivals, and this runs often for each stream that is held.
        streams, peer_ids = self.network.streams, {peer.peer_id, *(item.peer_id for item in self.directory().members)}
        connected = [self._claimant(item) for item in streams.values() if item.is_outbound or item.peer_id in peer_ids]
        return [streams[peer_id] for peer_id in instances.find_rivals(peer, connected)]

    def _disconnect(self, is_unwanted: Callable[[Claimant], bool]) -> None:
        for stream in [*self.network.streams.values()]:
            if is_unwanted(self._claimant(stream)):
                self.network.disconnect(stream)

    def _party_peer_ids(self) -> set[str]:
        """Return the peer ids of this party's validators. A node without blocks may know them only from its list."""
        party = self.claim.party
        members = {member.peer_id for member in self.directory().members if party_of(member) == party}
        listed = {peer.peer_id for peer in self.listed() if party_of_id(peer.node_id) == party}
        return {self.network.peer_id, *members, *listed}

    def _reaches_quorum(self, *, without: str) -> bool:
        peer_ids, directory = {self.network.peer_id, *self.network.streams} - {without}, self.directory()
        return is_quorum(directory, [member.member_id for member in directory.members if member.peer_id in peer_ids])

    # This node's own stage

    def _record(self, peer: Claimant, finding: Finding) -> None:
        # A restored node may have an outdated directory, so the peers at its configured addresses count too.
        if (peer.is_member or peer.is_dialed) and peer.party != self.claim.party:
            self._search.record(peer, finding, now_ms=monotonic_ms())

    def _may_be_copy(self) -> bool:
        return bool(self.claim.party) and self.claim.is_restored and self.claim.stage is not Stage.APART

    def _is_search_over(self) -> bool:
        # A gateway waits for its validators. It may have lost its disk, and with it the record that it is a copy.
        stage, directory = self.claim.stage, self.directory()
        if stage is not Stage.REPLACED and not (stage is Stage.SEARCHING and self.is_validator):
            return False
        own = [member.member_id for member in directory.members if party_of(member) == self.claim.party]
        others = [member.peer_id for member in directory.members if member.member_id not in own]
        return self._search.is_over(monotonic_ms(), others=others, is_quorum_alone=is_quorum(directory, own))

    def _initial_claim(self) -> Claim:
        instance, (stored, _) = self._instance, self._stored
        if not instance.id:
            return stored if stored.stage is Stage.FOLLOWING else Claim()
        stage = Stage.ACTIVE
        if instance.party and instance.is_restored:
            stage = stored.stage if stored.own_id == instance.id else Stage.SEARCHING
        return Claim(id=instance.id, party=instance.party, stage=stage, is_restored=instance.is_restored)

    def _enter(self, stage: Stage) -> None:
        self._change(dataclasses.replace(self.claim, stage=stage))
        logger.warning("%s", self.problem() or "no other instance of this party was found; joining the other parties")

    def _change(self, claim: Claim) -> None:
        self.claim, self._search = claim, Search(monotonic_ms())
        self._store()
        if claim.is_isolated:
            self.on_absence()
        self._disconnect(lambda peer: not self._is_compatible(peer))
        self.network.claim_changed()

    def _read(self) -> tuple[Claim, tuple[str, ...]]:
        try:
            row = json.loads(self._path.read_bytes())
            claim = Claim(id=row["id"], party=row["party"], stage=Stage(row["stage"]), is_restored=row["is_restored"])
            instances.parse_claim(instances.encode_claim(claim, bytes(instances.NONCE_BYTES)))
            return claim, tuple(map(str, row["shunned"]))
        except FileNotFoundError:
            return Claim(), ()
        except (InvalidField, ValueError, KeyError, TypeError) as error:
            logger.warning("ignoring the damaged file %s: %r", self._path, error)
            return Claim(), ()

    def _store(self) -> None:
        """Write the result of a search, or the instance that this node follows. ``run`` retries after a failure."""
        claim = self.claim
        is_result = bool(claim.party) and claim.is_restored and claim.stage in (Stage.ACTIVE, Stage.APART)
        if (claim, self._shunned) == self._stored or not (is_result or claim.stage is Stage.FOLLOWING):
            return
        row = dataclasses.asdict(claim) | {"stage": claim.stage.value, "shunned": self._shunned}
        try:
            write_atomically(self._path, json.dumps(row).encode())
        except OSError as error:
            if reason_of(error) != self._write_problem:
                logger.warning("failed to write %s: %s; retrying", self._path, reason_of(error))
            self._write_problem = reason_of(error)
        else:
            self._stored, self._write_problem = (claim, self._shunned), ""


async def _probe(rival: TlsStream, nonce: bytes) -> bytes | None:
    """Return a connected peer's sign of life, empty bytes if it answers without one, or None if it does not answer."""
    try:
        reply = await rival.request(PROVE_LIFE, nonce, timeout=PROBE_SECONDS)
    except Busy:
        return b""
    except PeerUnavailable, TimeoutError:
        return None
    return reply.body[:_MAX_SIGN_BYTES] if reply.ok else b""
