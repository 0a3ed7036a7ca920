"""Decide whether a node is in sync, may serve clients, can vote, and can become the leader."""

from __future__ import annotations

import asyncio

from agentworld_client.nodes.status import NO_PEER, NOT_COMPARED, STOPPING, SyncKind
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.recovery import RecoveryState
from agentworld_core.dataclass import dataclass
from agentworld_core.instances import Stage
from agentworld_core.planning.node_config import NodeConfig
from agentworld_node.config_files import SettingsFile
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.keyring import NodeKeyring
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.instance_guard import InstanceGuard
from agentworld_node.network.interface import Network
from agentworld_node.sync.availability import Availability
from agentworld_node.sync.backfill import HistoryFetcher
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.link_monitor import LinkMonitor

_NO_CONTACT = (SyncKind.NO_QUORUM, SyncKind.NO_ANSWER)
_HAS_LATEST_BLOCKS = (SyncKind.MAY_NOT_VOTE, SyncKind.VOTES_LOST, SyncKind.LACKS_OLD_BLOCKS)


@dataclass(frozen=True)
class Reason:
    """Why a node is not ready. Decisions use the ``kind``, and the ``message`` is for users."""

    kind: SyncKind
    message: str


@dataclass(eq=False, kw_only=True)
class NodeHealth:
    """Judges the state of a node's components. It changes none of them."""

    config: NodeConfig
    settings: SettingsFile
    ledger: Ledger
    keyring: NodeKeyring
    network: Network
    instance_guard: InstanceGuard | None
    sync: Synchronizer
    links: LinkMonitor
    history: HistoryFetcher
    engine: ConsensusEngine
    validator: ValidatorRole
    revocations_synced: asyncio.Event
    stopping: asyncio.Event
    is_draining: bool = False

    def __post_init__(self) -> None:
        self.availability = Availability(
            ledger=self.ledger,
            network=self.network,
            sync=self.sync,
            history=self.history,
            settings=self.settings,
            revocations_synced=self.revocations_synced,
            is_ready=self.is_ready,
            has_contact=self.has_contact,
        )

    @property
    def network_height(self) -> int:
        """The greatest height that is known to be committed."""
        return self.sync.network_height

    def reason(self) -> Reason | None:
        """Return the reason why the node is not in sync with a working world, or None if it is."""
        if own := self._own_problem():
            return own
        if self._is_sole_validator():
            return _reason(SyncKind.BEHIND, self.sync.behind() if self.sync.lost_blocks else None)
        if contact := self._contact_problem():
            return contact
        # A rolling update relies on a ready validator being able to vote, so only the other nodes may lag.
        behind = self.sync.behind(allow_brief_lag="validator" not in self.config.roles)
        votes = self.validator.vote_reports
        return (
            _reason(SyncKind.BEHIND, self.links.explain_lag(behind))
            or _reason(SyncKind.VOTES_LOST if votes.needs_all_members else SyncKind.MAY_NOT_VOTE, votes.blocker())
            or _reason(SyncKind.LACKS_OLD_BLOCKS, self.history.missing())
        )

    def is_ready(self) -> bool:
        """Return whether the node is in sync with a working world."""
        return self.reason() is None

    def not_ready(self) -> str | None:
        """Return the message of ``reason``, or None if the node is ready."""
        reason = self.reason()
        return None if reason is None else reason.message

    def not_serving(self) -> str | None:
        """Return the reason why the node should not receive requests now, or None if it should.

        This is ``not_ready``, except that a node that does not vote continues to serve reads without a quorum.
        """
        reason = self.reason()
        if "validator" not in self.config.roles:
            self.availability.sample()  # the node may lose the quorum right after it has first reported ready
            if reason is not None and reason.kind in _NO_CONTACT and self.availability.serves_without_quorum():
                return None
        return None if reason is None else reason.message

    def is_behind(self) -> bool:
        """Return whether the node is out of sync in a way that may leave it without the latest blocks."""
        reason = self.reason()
        return reason is not None and reason.kind not in _HAS_LATEST_BLOCKS

    def has_contact(self) -> bool:
        """Return whether the node has enough peers to know whether it is in sync."""
        return self._contact_problem() is None

    def can_commit(self) -> bool:
        """Return whether the node can store blocks, and is the only validator or has contact with a quorum."""
        return not self.ledger.write_problem and (self._is_sole_validator() or self.has_contact())

    def is_proposer(self, leader_id: str | None) -> bool:
        """Return whether this node will normally build the next block, given the holder of the leader lease."""
        is_leader = leader_id == self.config.node_id and not self.ledger.chain.parameters.leaseless
        return is_leader or self._is_sole_validator()

    def voters(self) -> list[str]:
        """Return the ids of the validators that are able to vote: the in-sync peers, and this node if it can vote."""
        own_id, height = self.config.node_id, self.ledger.chain.next_height
        can_vote = (
            self.keyring.signer_at(height) is not None
            and not self.ledger.write_problem
            and self.sync.behind() is None
            and self.validator.vote_reports.blocker() is None
        )
        other_ids = [member.node_id for member in self.sync.presence.members(exclude=own_id) if member.in_step]
        return [own_id, *other_ids] if can_vote else other_ids

    def leader_blocker(self) -> str | None:
        """Return the reason why this node cannot become the leader now, or None if it can."""
        if "sequencer" not in self.config.roles:
            return "it does not have the sequencer role"
        if self.keyring.signer_at(self.ledger.chain.next_height) is None:
            return "it has no valid signing key (missing, revoked, or not in the membership directory)"
        if self.engine.recovery_state is RecoveryState.STANDBY:
            return self.validator.vote_reports.abstention()
        return self.not_ready()

    def _own_problem(self) -> Reason | None:
        if self.is_draining or self.stopping.is_set():
            return Reason(SyncKind.STOPPING, STOPPING)
        if self.instance_guard is not None and (problem := self.instance_guard.problem()):
            is_searching = self.instance_guard.claim.stage is Stage.SEARCHING
            return Reason(SyncKind.SEARCHING if is_searching else SyncKind.DUPLICATE, problem)
        error = self.ledger.write_problem or self.ledger.failure or self.sync.conflict
        return Reason(SyncKind.CANNOT_STORE, str(error)) if error else None

    def _contact_problem(self) -> Reason | None:
        refusal_hint = next((f": {refusal}" for refusal in self.network.refusals()), "")
        if not self.network.connected():
            unresolved = self.network.unresolved()
            dns_hint = f": cannot resolve {unresolved[0]}; check that DNS is working" if unresolved else ""
            return Reason(SyncKind.NO_QUORUM, f"{NO_PEER}{refusal_hint or dns_hint}")
        if not self.sync.has_peer_contact:
            message = "catching up" if self.sync.has_peer_ahead else "no peer has answered yet"
            return Reason(SyncKind.NO_ANSWER, message)
        if self.revocations_synced.is_set() or self.config.only_observes:
            return None
        return Reason(SyncKind.NO_QUORUM, f"{NOT_COMPARED}{refusal_hint}")

    def _is_sole_validator(self) -> bool:
        """Return whether this node is the world's only validator, and therefore needs no peer to be in sync."""
        chain = self.ledger.chain
        members = chain.directory_at(chain.next_height).members
        return len(members) == 1 and self.keyring.signer_at(chain.next_height) is not None


def _reason(kind: SyncKind, message: str | None) -> Reason | None:
    return Reason(kind, message) if message else None
