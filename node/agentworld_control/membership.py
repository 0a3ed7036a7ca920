"""Driver of membership changes: revokes and rotates keys, adds and removes validators, for both homes of a world.

A home is a folder on one machine or a namespace on Kubernetes. One pass takes these steps:

1. follow the signed directories from the genesis to the one in force;
2. sign the revocations that are asked for, and give all of them to every node: nothing else is as urgent;
3. plan (``agentworld_core.planning.membership``);
4. make keys and switch signing;
5. sign the next directory, unless one is on its way, and submit it;
6. write the key folders of the validators, then destroy the keys that nothing trusts any more.

Each pass starts from what is there, so a home that is killed anywhere continues with its next pass. What is signed is
stored before any node receives it: no epoch gets a second document while the first may still come into force.
Signatures that the home cannot give itself ``agentworld_control.signature_collector`` collects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Collection, Iterable, Mapping
from dataclasses import field, replace
from typing import Any

from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.status import NodeStatus, in_step
from agentworld_client.util.clock import parse_time
from agentworld_control.backend import Backend, SignedDocuments
from agentworld_control.signature_collector import (
    PartySignatureCollector,
    SignatureCollector,
    governance_names,
    governance_signers,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.cosigning import Cosigner, History
from agentworld_core.membership.directory import (
    FORKED,
    OUTDATED,
    DirectoryChanges,
    check_next_directory,
    check_threshold,
    find_member,
    is_shared,
    revoked_key,
    trusted_key_ids,
)
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import governance_keys
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.membership.rotation import NodeReport, RefusedChange, Rotation, Wait
from agentworld_core.messages import Directory, Genesis, KeyEntry, Revocation, RevokedKey
from agentworld_core.planning.membership import (
    FORCE_REVOKE,
    SIGNED_AT_ONCE,
    MembershipInputs,
    RevocationPlan,
    UpkeepPlan,
    build_next,
    keys_in_use,
    may_follow,
    members_elsewhere,
    next_rotation_ms,
    node_of_key,
    plan_membership,
    plan_revocations,
)
from agentworld_core.planning.topology import NodePlan, Topology
from agentworld_core.signing import signed_bytes, valid_signatures

log = logging.getLogger(__name__)

REFUSAL_BACKOFF_MS = 10_000
"""How long no other directory is signed after one that every node refused for good."""

_NAME_TAKEN = (
    "put a copy of it back, or have the others admit a new card with --replace. If this home never was the party"
    " {party}, that name is taken: choose another"
)


@dataclass(frozen=True, kw_only=True)
class Observation:
    """Input of one pass; nodes go by the name of their Validator resource or gateway, times are wall milliseconds.

    ``statuses`` are those of the nodes that answer now. ``peer_ids`` are the stored network identities of validators.
    ``members_known_at`` is a height that the world has had: nodes below it may know older members alone.
    """

    topology: Topology
    genesis: Genesis | None
    statuses: Mapping[str, NodeStatus]
    peer_ids: Mapping[str, str]
    now_ms: int
    members_known_at: int = 0
    kept_key_ids: Collection[str] = ()
    """Keys that the home still has of validators whose manifests are gone: these members are its own to remove."""
    unknown_key_ids: Collection[str] = ()
    """The entries of ``spec.revoked`` that matched no key when nodes last answered, if the home has stored them."""


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """A node's refusal that no repetition changes; without a node, the reason why a document cannot be signed."""

    error: AgentWorldError
    node: str = ""


@dataclass(frozen=True, kw_only=True)
class MembershipResult:
    """Result of one pass.

    ``directory`` is in force, None while no node answers; ``pending`` is on its way. ``active`` has the signing key id
    of each MembershipKey in use, ``peer_ids`` the network identity that counts for each validator.
    """

    directory: Directory | None = None
    behind: bool = False
    """True while no node has the newest blocks that are known of. The directory may then be one of before them."""
    pending: Directory | None = None
    plan: UpkeepPlan | None = None
    active: Mapping[str, str] = field(default_factory=dict)
    peer_ids: Mapping[str, str] = field(default_factory=dict)
    statements: Mapping[str, Revocation] = field(default_factory=dict)
    revocations: RevocationPlan = field(default_factory=RevocationPlan)
    wrong_keys: tuple[tuple[str, InvalidField], ...] = ()
    """Why a key is lost, cannot be made, or its revocation not be signed, by name of the MembershipKey."""
    lost: tuple[str, ...] = ()
    """The MembershipKeys of which nodes trust keys alone that this home does not have."""
    refused_revocations: tuple[tuple[str, Refusal], ...] = ()
    """By key id."""
    refused_directory: Refusal | None = None
    refused_until_ms: int = 0
    """Until when no other directory is signed."""
    moved: bool = False
    """True when something was made, switched or signed, which the nodes have to follow."""
    due_ms: tuple[int, ...] = ()
    """When a wait of a rotation is over, or the next rotation begins."""
    unsigned: tuple[Draft, ...] = ()
    """Documents that wait for signatures of keys that are kept elsewhere."""
    elsewhere: tuple[str, ...] = ()
    """The ids of the members that others run."""
    history: History = field(default_factory=History)
    """What the epochs up to ``directory`` tell together."""

    @property
    def in_force(self) -> Directory | None:
        """The directory by which members may be judged, None while nobody knows it."""
        return None if self.behind else self.directory

    @property
    def refused_change(self) -> RefusedChange | None:
        """The reason why a requested change of members cannot be made, or None if nothing was refused."""
        if self.plan is not None and isinstance(self.plan.members, RefusedChange):
            return self.plan.members
        return None

    def is_member(self, node: NodePlan) -> bool:
        """Return whether ``directory`` lists the node. The result is False while no node answers."""
        return self.directory is not None and find_member(self.directory, node.node_id) is not None

    def can_vote(self, node: NodePlan, status: NodeStatus | None) -> bool:
        """Return whether a node is a member and reports in ``status`` that it is in sync and has a valid key."""
        return status is not None and status.in_sync and status.voting and self.is_member(node)

    def present_elsewhere(self, statuses: Iterable[NodeStatus]) -> list[str]:
        """Return the sorted ids of the members that others run and that our nodes' statuses report as in sync."""
        return [member_id for member_id in in_step(statuses, self.directory) if member_id in self.elsewhere]


async def reconcile_membership(
    home: Backend, seen: Observation, *, acting: bool, before: MembershipResult | None = None
) -> MembershipResult:
    """Takes members, keys and revocations of a world one step further; without ``acting`` it changes nothing.

    ``before`` is the result of the last pass over the same genesis; it saves requests, and may be lost.
    """
    return await _MembershipReconciler(home, seen).run(before or MembershipResult(), acting=acting)


class _MembershipReconciler:
    """One pass; every step returns its result, and ``run`` puts them together."""

    def __init__(self, home: Backend, seen: Observation):
        self._backend = home
        self._observation = seen
        self._topology = seen.topology
        self._keys = {key.name: key for key in keys_in_use(seen.topology)}
        self._validators = [node for node in seen.topology.nodes if node.kind == "validator"]
        self._history = History()
        self._remote_members: list[str] = []
        self._reports = {
            name: NodeReport(
                epoch=status.directory.epoch,
                pending_epoch=status.pending.epoch if status.pending is not None else 0,
                revoked=frozenset(status.revoked),
                active_key_id=status.active_key_id,
                peer_id=status.peer_id,
                in_sync=status.in_sync,
                rules=status.rules,
            )
            for name, status in seen.statuses.items()
        }

    async def run(self, before: MembershipResult, *, acting: bool) -> MembershipResult:
        # 1. Follow the directories.
        signed = self._backend.signed()
        proven = await self._fetch_active_directory(before)
        behind = proven is not None and self._is_behind(proven)
        current = None if behind else proven
        if current is not None:
            signed = replace(
                signed, revocations=self._verify_stored_revocations(current, signed.revocations, before.statements)
            )
        lost = tuple(item for item in before.wrong_keys if item[0] in before.lost)
        if current is not None and acting:
            lost = await self._recover_keys(current, signed.revocations)
        found = MembershipResult(
            directory=proven,
            behind=behind,
            history=self._history,
            elsewhere=tuple(self._remote_members),
            wrong_keys=lost,
            lost=tuple(name for name, _ in lost),
            active={name: self._active_key(name, current) for name in self._keys},
            peer_ids=self._peer_ids(current),
            statements=signed.revocations,
        )
        if current is not None:
            return await self._reconcile_with_directory(current, found, before, signed, acting=acting)
        found = replace(found, revocations=RevocationPlan(unknown=self._still_unknown(before)))
        if acting and self._observation.genesis is not None:
            # Validators start with a key folder, before any of them can name a directory.
            return replace(found, active=await self._write_key_directories(found.active, ()))
        return found

    def _still_unknown(self, before: MembershipResult) -> tuple[str, ...]:
        """Return the entries of ``spec.revoked`` that matched no key when the directory was last known.

        Without this, a mistyped id would count as a pending revocation whenever no node answers.
        """
        unknown = {*before.revocations.unknown, *self._observation.unknown_key_ids}.difference(self._key_ids())
        listed = dict.fromkeys(entry.key_id for key in self._topology.keys for entry in key.spec.revoked)
        return tuple(key_id for key_id in listed if key_id in unknown)

    async def _reconcile_with_directory(
        self,
        current: Directory,
        found: MembershipResult,
        before: MembershipResult,
        signed: SignedDocuments,
        *,
        acting: bool,
    ) -> MembershipResult:
        # 2. Revoke.
        statements = {**signed.revocations, **await self._fetch_unknown_revocations(current, signed.revocations)}
        collector = self._create_collector(current, before, acting=acting)
        others = await collector.of_others(statements)
        complete = [draft.document for draft in others if not draft.lacks()]
        statements |= {item.key_id: item for item in complete if isinstance(item, Revocation)}
        found = replace(
            found,
            statements=statements,
            revocations=plan_revocations(
                self._topology.keys, current, statements, made=self._key_ids(), present=self._present_members(current)
            ),
            refused_directory=before.refused_directory if self._observation.now_ms < before.refused_until_ms else None,
            refused_until_ms=before.refused_until_ms,
        )
        if acting:
            found = await self._revoke(current, found, signed, collector)
        else:
            found = replace(found, unsigned=before.unsigned)
        # 3. Plan. A signed directory that trusts a key which was revoked since may not follow any more.
        revoked = [item.key_id for item in _revoked(current, found.statements)]
        if signed.directory is not None and may_follow(current, signed.directory, revoked):
            found = replace(found, pending=collector.signed_since(signed.directory, found.statements))
        if found.pending is None:
            found = replace(found, pending=next((item for item in complete if isinstance(item, Directory)), None))
        plan = plan_membership(self._plan_inputs(current, found))
        found = replace(found, plan=plan)
        # 4. to 6. Change keys, publish the next directory, write key folders.
        if not acting:
            return found
        found = await self._apply_plan(current, found, plan, collector)
        mine = [draft.file_name for draft in found.unsigned]
        waiting = (*found.unsigned, *(draft for draft in others if draft.lacks() and draft.file_name not in mine))
        await collector.keep(waiting, found.statements)
        return replace(found, unsigned=waiting)

    def _create_collector(self, current: Directory, before: MembershipResult, *, acting: bool) -> SignatureCollector:
        if not is_shared(current):
            return SignatureCollector(self._backend, self._topology, current, before.unsigned)
        cosigner = Cosigner(
            party=self._topology.party,
            current=current,
            history=self._history,
            revoked=[item.key_id for item in current.revoked],
            signers=governance_signers(self._backend, self._topology) if acting else [],
            key_ids=self._key_ids(),
            peer_ids=list(self._observation.peer_ids.values()),
            now_ms=self._observation.now_ms,
        )
        return PartySignatureCollector(self._backend, self._topology, cosigner, before.unsigned, sorted(self._reports))

    # Step 1: the directory in force, and what follows from it

    async def _fetch_active_directory(self, before: MembershipResult) -> Directory | None:
        """Returns the newest directory that a node proves, None when no node does; notes history and who runs whom."""
        genesis = self._observation.genesis
        if genesis is None:
            return None
        current = before.directory or genesis.directory
        self._history = before.history if before.directory else History().then(None, current)
        for name, report in sorted(self._reports.items(), key=lambda item: (-item[1].epoch, item[0])):
            try:
                while current.epoch < report.epoch:
                    earlier = current
                    current = await follow_directories(self._backend.client(name), earlier, earlier.epoch + 1)
                    self._history = self._history.then(earlier, current)
            except AgentWorldError as error:
                log.warning("the directories of node %s: %s", name, error)
            else:
                held = {*self._key_ids(), *self._observation.peer_ids.values(), *self._observation.kept_key_ids}
                self._remote_members = members_elsewhere(self._topology, genesis.directory, current, held)
                return current
        return None

    def _is_behind(self, proven: Directory) -> bool:
        """True while nodes may know older members alone. By these nobody judges keys, and nothing is signed.

        Nodes of a restored world begin with the directory of the genesis, and so do those of a party that comes late.
        """
        if is_shared(proven) and not any(report.in_sync for report in self._reports.values()):
            return True
        heights = [status.head.height for status in self._observation.statuses.values()]
        return max(heights, default=0) < self._observation.members_known_at

    async def _recover_keys(self, current: Directory, revoked: Collection[str]) -> tuple[tuple[str, InvalidField], ...]:
        """Has copies taken up of keys that nodes trust and this home has lost; returns which it has not, and why."""
        wrong = [(node.key, _taken(node.node_id)) for node in self._validators if node.node_id in self._remote_members]
        for name, trusted in self._find_lost_keys(current, revoked).items():
            try:
                await self._backend.recover(self._keys[name], trusted)
            except InvalidField as error:
                if is_shared(current) and name in self._topology.governance_keys:
                    error.remedy = _NAME_TAKEN.format(party=self._topology.party)
                wrong.append((name, error))
        return tuple(wrong)

    def _find_lost_keys(self, current: Directory, revoked: Collection[str]) -> dict[str, list[KeyEntry]]:
        """Returns the keys that nodes trust, newest first, of each MembershipKey of which none of them is here."""
        found = {}
        for node in [node for node in self._validators if node.node_id not in self._remote_members]:
            member = find_member(current, node.node_id)
            trusted = [key for key in member.keys if key.key_id not in revoked] if member is not None else []
            held = [signer.key_id for signer in self._backend.signers(node.key).values()]
            if not any(key.key_id in held for key in trusted):
                found[node.key] = trusted
        found |= self._find_lost_governance_keys(current, revoked)
        newest_first = {name: sorted(keys, key=lambda key: -key.generation) for name, keys in found.items()}
        return {name: keys for name, keys in newest_first.items() if keys}

    def _find_lost_governance_keys(self, current: Directory, revoked: Collection[str]) -> dict[str, list[KeyEntry]]:
        """Returns the same for governance, empty while those that are left can sign: they bring in others.

        No directory says whose a key is. It was that of who has signed with it, and where nobody is known to have, it
        may be that of everybody who has none.
        """
        names, _ = governance_names(self._backend, self._topology)
        trusted = [key for key in current.governance if key.key_id not in revoked]
        unknown = [key for key in trusted if key.key_id not in names]
        if is_shared(current):
            own = governance_keys(current).get(self._topology.party)
            name = self._topology.governance_keys[0]
            held = [signer.key_id for signer in self._backend.signers(name).values()]
            return {name: [key for key in trusted if key.key_id == own and own not in held]}
        if len(trusted) - len(unknown) >= current.governance_threshold:
            return {}
        having = {names[key.key_id] for key in trusted if key not in unknown}
        rings = {name: self._backend.ring(name) for name in self._topology.governance_keys if name in self._keys}
        nobodys = [key for key in unknown if all(key.key_id != ring.active_key_id for ring in rings.values())]
        lost = {}
        for name, ring in rings.items():
            is_new = not ring.active_key_id and bool(ring.generations)  # created, but it has never signed
            if name in having or is_new:
                continue
            last_active = [key for key in unknown if key.key_id == ring.active_key_id]
            lost[name] = last_active or nobodys
        return lost

    def _active_key(self, name: str, current: Directory | None) -> str:
        """Returns the key id that a MembershipKey signs with, empty before the first."""
        ring = self._backend.ring(name)
        if ring.active_key_id:
            return ring.active_key_id
        node = node_of_key(self._topology, name)
        if node is not None:
            # A running node keeps the keys of a folder that was deleted: until it trusts others it must not lose them.
            report = self._reports.get(node.name)
            return "" if report is None else report.active_key_id
        directory = current or (self._observation.genesis.directory if self._observation.genesis else None)
        trusted = [entry.key_id for entry in directory.governance] if directory else []
        return next((item.key_id for item in reversed(ring.generations) if item.key_id in trusted), "")

    def _peer_ids(self, current: Directory | None) -> dict[str, str]:
        """Returns the network identities that count: a member gets a new one once its node says that it runs with it.

        A node reads its identity when it starts. If the directory were ahead of it, others would drop all it says.
        """
        found = dict(self._observation.peer_ids)
        for node in self._validators:
            member = find_member(current, node.node_id) if current is not None else None
            report = self._reports.get(node.name)
            if member is not None and (report is None or report.peer_id != found.get(node.name, "")):
                found[node.name] = member.peer_id
        return found

    # Step 2: revocations

    def _key_ids(self) -> list[str]:
        """Returns the ids of all keys that the MembershipKeys of the world have had."""
        return [item.key_id for key in self._topology.keys for item in self._backend.ring(key.name).generations]

    def _present_members(self, current: Directory) -> list[str]:
        """Returns the validators that can decide now."""
        reports = self._reports
        own = [node.node_id for node in self._validators if node.name in reports and reports[node.name].in_sync]
        return [*own, *self._remote_reports(current)]

    def _remote_reports(self, current: Directory) -> dict[str, NodeReport]:
        """Returns the members that others run and that are in step, each with the epoch of a node that sees it so."""
        return {
            name: NodeReport(epoch=status.directory.epoch, in_sync=True)
            for status in sorted(self._observation.statuses.values(), key=lambda status: status.directory.epoch)
            for name in in_step([status], current)
            if name in self._remote_members
        }

    def _verify_stored_revocations(
        self, current: Directory, stored: Mapping[str, Revocation], proven: Mapping[str, Revocation]
    ) -> dict[str, Revocation]:
        """Returns the revocations of this home that governance has signed: others may write to where they are stored.

        A key that has signed one may have been replaced before a directory listed it, so former keys count too.
        """
        rings = [self._backend.ring(key.name) for key in self._topology.keys if key.spec.purpose == "Governance"]
        former = [entry for ring in rings for entry in ring.generations]
        known = {entry.key_id: entry.public_key for entry in (*former, *current.governance)}
        listed = set(current.revoked)
        found = {}
        for key_id, item in stored.items():
            if is_shared(current) and revoked_key(item) not in listed and _is_to_sign_again(item, current):
                continue
            if proven.get(key_id) != item and revoked_key(item) not in listed:
                # One signature per key, so that repeating a key id cannot cause many verifications.
                signatures = {entry.key_id: entry for entry in item.signatures}
                valid = valid_signatures(signatures.values(), known, signed_bytes(item))
                if len(valid) < current.governance_threshold:
                    log.warning("the revocation of %s is ignored, as governance has not signed it", key_id)
                    continue
            found[key_id] = item
        return found

    async def _fetch_unknown_revocations(self, current: Directory, known: Collection[str]) -> dict[str, Revocation]:
        """Returns the revocations that nodes hold and this home does not: governance gave them to a node itself.

        Each must prove itself under the directory in force; no node is believed that a key is revoked.
        """
        found: dict[str, Revocation] = {}
        for name, report in sorted(self._reports.items()):
            if all(key_id in known or key_id in found for key_id in report.revoked):
                continue
            try:
                received = (await self._backend.client(name).revocations()).statements
            except AgentWorldError as error:
                log.warning("the revocations of node %s: %s", name, error)
                continue
            for statement in received:
                if statement.key_id in known or statement.key_id in found:
                    continue
                await asyncio.sleep(0)  # there may be thousands, and the home has other work
                try:
                    check_revocation(statement, current, revoked_key_ids=known, forced=True)
                except AgentWorldError as error:
                    says = "the revocation of %s, which node %s tells of, proves nothing: %s"
                    log.warning(says, statement.key_id, name, error)
                else:
                    found[statement.key_id] = statement
        return found

    async def _revoke(
        self, current: Directory, found: MembershipResult, signed: SignedDocuments, collector: SignatureCollector
    ) -> MembershipResult:
        """Signs the revocations that are due, and gives each node those that it does not confirm."""
        statements = dict(found.statements)
        wrong = list(found.wrong_keys)
        drafts = []
        for request in found.revocations.sign:
            key_id = request.entry.key_id
            unsigned = Revocation(
                world_id=current.world_id,
                key_id=key_id,
                reason=request.entry.reason,
                revoked_at_ms=self._observation.now_ms,
                requester_id=request.key,
                signatures=(),
            )
            try:
                wished_ms = parse_manifest_time(request.entry.at, field="spec.revoked")
                statement = collector.revocation(unsigned, wished_ms, statements)
                draft = collector.waiting(statement, statements)
                if draft is None:
                    check_threshold(statement, current)
            except AgentWorldError as error:
                says = f"the revocation of {key_id} cannot be signed: {error}"
                wrong.append((request.key, InvalidField(says, remedy="restore the private keys of governance")))
                continue
            if draft is not None:
                drafts.append(draft)
                continue
            statements[key_id] = statement
            log.warning("key %s of %s is revoked: %s", key_id, request.key, request.entry.reason)
        await self._backend.store(replace(signed, revocations=statements))
        refusals = await self._publish_revocations(current, statements)
        lacking = max((len(statements.keys() - report.revoked) for report in self._reports.values()), default=0)
        has_signed = len(statements) > len(found.statements)
        has_more_to_send = lacking > SIGNED_AT_ONCE and not refusals
        return replace(
            found,
            statements=statements,
            wrong_keys=tuple(wrong),
            refused_revocations=refusals,
            moved=has_signed or has_more_to_send,
            unsigned=tuple(drafts),
        )

    async def _publish_revocations(
        self, current: Directory, statements: Mapping[str, Revocation]
    ) -> tuple[tuple[str, Refusal], ...]:
        """Gives each node some of those that it lacks, first of the keys that it trusts; the next pass goes on."""
        trusted = trusted_key_ids(current)
        ordered = sorted(statements.items(), key=lambda item: (item[0] not in trusted, item[0]))
        # What one node has taken all others have to take, also when nobody forces it any more.
        forced = {key_id for report in self._reports.values() for key_id in report.revoked}
        forced |= {
            entry.key_id
            for key in self._topology.keys
            if key.metadata.annotations.get(FORCE_REVOKE) == "true"
            for entry in key.spec.revoked
        }
        missing = [
            (name, statement)
            for name, report in sorted(self._reports.items())
            for statement in [item for key_id, item in ordered if key_id not in report.revoked][:SIGNED_AT_ONCE]
        ]
        refusals = await asyncio.gather(
            *(
                _refusal(name, self._backend.client(name).publish_revocation(item, force=item.key_id in forced))
                for name, item in missing
            )
        )
        answers = zip(missing, refusals, strict=True)
        return tuple((statement.key_id, refusal) for (_, statement), refusal in answers if refusal is not None)

    # Step 3: the plan

    def _plan_inputs(self, current: Directory, found: MembershipResult) -> MembershipInputs:
        reports = self._reports
        # A lost key gets a successor as long as governance can sign that nodes trust it.
        governs = all(self._keys[name].spec.purpose == "Validator" for name in found.lost)
        taken = [node.key for node in self._validators if node.node_id in self._remote_members]
        own = [node for node in self._validators if node.name in reports and node.key not in taken]
        return MembershipInputs(
            topology=self._topology,
            current=current,
            pending=found.pending,
            reports=self._remote_reports(current) | {node.node_id: reports[node.name] for node in own},
            rings={
                name: replace(self._backend.ring(name), active_key_id=found.active[name])
                for name in self._keys
                if name not in taken and (name not in found.lost or governs)
            },
            peer_ids={
                node.node_id: found.peer_ids[node.name] for node in self._validators if node.name in found.peer_ids
            },
            revoked=_revoked(current, found.statements),
            replace_first=found.revocations.replace_first,
            lost=found.lost,
            elsewhere=self._remote_members,
            now_ms=self._observation.now_ms,
        )

    # Steps 4 to 6: keys, the next directory, key folders

    async def _apply_plan(
        self, current: Directory, found: MembershipResult, plan: UpkeepPlan, collector: SignatureCollector
    ) -> MembershipResult:
        """Does what the plan asks for; whatever fails is tried again in the next pass."""
        active = {**found.active, **dict(plan.switch)}
        due = []
        wrong = list(found.wrong_keys)
        for name, rotation in plan.rotations.items():
            await self._backend.save_rotation(name, rotation.progress, active[name])
            if isinstance(rotation.step, Wait):
                due.append(rotation.step.until_ms)
            due.append(
                next_rotation_ms(self._keys[name].spec, self._backend.ring(name), now_ms=self._observation.now_ms)
            )
        for name, generation in plan.make:
            log.info("make generation %d of key %s", generation, name)
            try:
                await self._backend.make_key(self._keys[name], generation)
            except InvalidField as error:
                wrong.append((name, error))
        for name, key_id in plan.switch:
            log.info("key %s signs with %s from now on", name, key_id)
        found = replace(
            found,
            wrong_keys=tuple(wrong),
            moved=bool(found.moved or plan.make or plan.switch),
            due_ms=tuple(until for until in due if until is not None),
        )
        found = await self._publish_directory(current, found, plan.publish, collector)
        active = await self._write_key_directories(active, plan.rotations.values())
        for name, key_id in plan.ended:
            # No node finds it in its key folder any more.
            await self._backend.destroy_keys(name, [key_id])
        return replace(found, active=active)

    async def _publish_directory(
        self,
        current: Directory,
        found: MembershipResult,
        changes: DirectoryChanges | None,
        collector: SignatureCollector,
    ) -> MembershipResult:
        """Signs the next epoch when one is due and none is on its way, and submits the one that is."""
        before = found
        announced = any(report.pending_epoch > current.epoch for report in self._reports.values())
        if changes is not None and found.pending is None and not announced and found.refused_directory is None:
            try:
                proposed = collector.directory(
                    build_next(current, changes, now_ms=self._observation.now_ms), found.statements
                )
            except AgentWorldError as error:
                log.warning("directory epoch %d of %s: %s", current.epoch + 1, current.world_id, error)
                found = replace(found, refused_directory=Refusal(error=error))
            else:
                if not collector.binds and (draft := collector.waiting(proposed, found.statements)):
                    return replace(found, unsigned=(*found.unsigned, draft))
                log.info("directory epoch %d of %s: %s", proposed.epoch, proposed.world_id, proposed.reason)
                found = replace(found, pending=proposed, moved=True)
        signed = SignedDocuments(revocations=found.statements, directory=found.pending)
        await self._backend.store(signed)
        if found.pending is None:
            return found
        if self._backend.signed().directory != found.pending:
            # It cannot be stored. If a node had it, a second document could be signed for its epoch.
            return before
        draft = collector.waiting(found.pending, found.statements)
        if draft is not None:
            return replace(found, unsigned=(*found.unsigned, draft))
        refusal = await self._submit(found.pending)
        if refusal is None:
            return found
        # Nothing can put it in force any more, so another may be signed for its epoch.
        await self._backend.store(replace(signed, directory=None))
        if not collector.binds and refusal.error.reason in (FORKED, OUTDATED):
            return replace(found, pending=None)  # another party was first
        return replace(
            found,
            pending=None,
            refused_directory=refusal,
            refused_until_ms=self._observation.now_ms + REFUSAL_BACKOFF_MS,
        )

    async def _submit(self, pending: Directory) -> Refusal | None:
        """Gives the directory to every node that lacks it; returns a refusal when every node refuses it for good."""
        missing = [
            name for name, report in self._reports.items() if max(report.epoch, report.pending_epoch) < pending.epoch
        ]
        answers = await asyncio.gather(
            *(_refusal(name, self._backend.client(name).publish_directory(pending)) for name in missing)
        )
        refusals = [refusal for refusal in answers if refusal is not None]
        if not refusals or len(refusals) < len(self._reports):
            return None
        log.warning("directory epoch %d is refused: %s", pending.epoch, refusals[0].error)
        return refusals[0]

    async def _write_key_directories(self, active: Mapping[str, str], rotations: Iterable[Rotation]) -> dict[str, str]:
        """Writes each validator's key folder; returns the signing keys, with a first one for a new validator."""
        chosen = dict(active)
        over = [key_id for rotation in rotations for key_id in rotation.ended]
        for node in self._validators:
            signers = self._backend.signers(node.key)
            signing = chosen.get(node.key, "")
            if not signing and signers:
                signing = signers[max(signers)].key_id
            if signing not in [signer.key_id for signer in signers.values()]:
                # The file of the signing key is lost: the folder still has the key, so it stays as it is.
                continue
            chosen[node.key] = signing
            # The signing key stays, even when it is revoked, until another one signs.
            kept = {n: signer for n, signer in signers.items() if signer.key_id == signing or signer.key_id not in over}
            await self._backend.write_key_folder(node, kept, signing)
        return chosen


def _is_to_sign_again(statement: Revocation, current: Directory) -> bool:
    """True when a key that signed a revocation has gone: other parties could not check an epoch that lists it."""
    governing = [key.key_id for key in current.governance]
    return statement.key_id not in governing and any(item.key_id not in governing for item in statement.signatures)


def _taken(member_id: str) -> InvalidField:
    """Returns the error that a manifest names a validator which is not of this home."""
    remedy = (
        "give this Validator another id. If the member was of this home, and its keys and its identity are lost, take"
        f" it out first: agentworld governance prepare remove {member_id}"
    )
    return InvalidField(f"{member_id} is a member that somebody else runs, and gets no key here", remedy=remedy)


async def _refusal(node: str, request: Awaitable[Any]) -> Refusal | None:
    """Returns why a node refuses a document for good; None when it took it, does not answer, or may take it later."""
    try:
        await request
    except AgentWorldError as error:
        # A node that fails to answer (500 and above) may do so the next time.
        has_failed = isinstance(error, GatewayError) and error.status >= 500
        if not error.retryable and not has_failed:
            return Refusal(error=error, node=node)
        log.debug("node %s: %s", node, error)
    return None


def _revoked(current: Directory, statements: Mapping[str, Revocation]) -> tuple[RevokedKey, ...]:
    """Returns all revocations known, those that no directory lists yet included."""
    known = {key_id: revoked_key(statement) for key_id, statement in statements.items()}
    known |= {item.key_id: item for item in current.revoked}
    return tuple(known[key_id] for key_id in sorted(known))


async def follow_directories(node: GatewayClient, known: Directory, epoch: int) -> Directory:
    """Returns the directory of an epoch, as a node proves it from one that is known.

    No node is believed: each epoch must follow the one before it, signed by its governance.
    """
    while known.epoch < epoch:
        following = await node.directory(known.epoch + 1)
        check_next_directory(known, following)
        known = following
    return known


def parse_manifest_time(text: str, *, field: str) -> int:
    """Returns the milliseconds since 1970 of a time in a manifest, 0 for no text; InvalidField for other text."""
    if not text:
        return 0
    milliseconds = parse_time(text)
    if milliseconds is None:
        raise InvalidField("is not a time", field=field, value=text, remedy="write it as 2026-01-31T12:00:00Z")
    return milliseconds
