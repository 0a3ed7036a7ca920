"""Reconcile a world's membership: revoke and rotate keys, and add and remove validators.

The operator and the supervisor both run this code, each with its own ``Backend``. The membership directory is the
signed list of a world's validators and keys. Each version of it has an epoch number, and is signed by the governance
keys of the previous one. One reconcile takes these steps:

1. Verify the chain of directories from the genesis to the active one.
2. Sign the requested revocations, and send all revocations to every node. No other change is as urgent.
3. Plan the changes (``agentworld_core.planning.membership``).
4. Create keys, and switch the keys that are used for signing.
5. Sign the next directory, unless one is already pending, and submit it to the nodes.
6. Write the validators' key directories, then delete the private keys that are no longer trusted.

Every reconcile starts from the stored and observed state, so a backend can be killed at any point and continue with its
next reconcile. A signed document is stored before any node receives it (write-ahead). This ensures that no second
directory is signed for an epoch while the first can still become active. ``signature_collector`` collects the
signatures that the backend cannot provide itself.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import in_step
from agentworld_control.backend import Backend, SignedDocuments, order_revocations
from agentworld_control.lost_keys import recover_keys
from agentworld_control.membership_result import MembershipResult, Observation, Refusal
from agentworld_control.signature_collector import PartySignatureCollector, SignatureCollector, governance_signers
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.cosigning import Cosigner, MembershipHistory
from agentworld_core.membership.directory import (
    FORKED,
    OUTDATED,
    DirectoryChanges,
    check_next_directory,
    check_threshold,
    directory_hash,
    find_member,
    find_revoked,
    is_quorum,
    is_shared,
    revoked_key,
    trusted_key_ids,
)
from agentworld_core.membership.directory_chain import DirectoryChain
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.revocation import check_revocation, is_listed, select_recent
from agentworld_core.membership.rotation import KEPT_GENERATIONS, NodeReport, Rotation, Wait
from agentworld_core.messages import Directory, Revocation, RevokedKey
from agentworld_core.planning.member_changes import is_heard
from agentworld_core.planning.membership import (
    MembershipInputs,
    MembershipPlan,
    build_next_directory,
    is_valid_successor,
    keys_in_use,
    node_of_key,
    plan_membership,
    remote_member_ids,
)
from agentworld_core.planning.outdated_drafts import find_unwanted_changes
from agentworld_core.planning.revocations import (
    FORCE_REVOKE,
    MAX_REVOCATIONS_PER_RECONCILE,
    RevocationPlan,
    members_with_valid_key,
    plan_revocations,
)
from agentworld_core.signing import signed_bytes, valid_signatures
from agentworld_util.clock import parse_time
from agentworld_util.fetch_ahead import fetch_ahead

log = logging.getLogger(__name__)

REFUSAL_BACKOFF_MS = 10_000
"""How long to wait before signing another directory after all nodes have permanently rejected one."""


async def reconcile_membership(
    home: Backend, seen: Observation, *, acting: bool, before: MembershipResult | None = None
) -> MembershipResult:
    """Run one reconcile that moves a world's members, keys and revocations toward the state in its manifests.

    If ``acting`` is False, only observe and plan, and change nothing. ``before`` is the result of the previous
    reconcile for the same genesis. It saves requests to the nodes, and may be omitted, for example after a restart.
    """
    return await _MembershipReconciler(home, seen).run(before or MembershipResult(), acting=acting)


class _PrefixedLog(logging.LoggerAdapter[logging.Logger]):
    def process(self, msg: Any, kwargs: Any) -> tuple[str, Any]:
        return f"{(self.extra or {})['prefix']}{msg}", kwargs


class _MembershipReconciler:
    """A single membership reconcile. ``run`` performs the steps that the module docstring lists.

    A change is logged after it has been stored, because the operator may start a reconcile again at its first write.
    """

    def __init__(self, backend: Backend, observation: Observation):
        self._backend = backend
        self._observation = observation
        self._log = _PrefixedLog(log, {"prefix": observation.log_prefix})
        self._topology = observation.topology
        self._keys = {key.name: key for key in keys_in_use(observation.topology)}
        self._validators = [node for node in observation.topology.nodes if node.kind == "validator"]
        self._history = MembershipHistory()
        self._remote_members: list[str] = []
        self._delivered: list[tuple[str, str]] = []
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
            for name, status in observation.statuses.items()
        }

    async def run(self, before: MembershipResult, *, acting: bool) -> MembershipResult:
        """Perform the reconcile. If the active directory is unknown, only write the validators' key directories."""
        # Step 1: verify the chain of directories, and recover lost keys.
        signed = self._backend.signed()
        verified = await self._fetch_active_directory(before)
        behind = verified is not None and self._is_behind(verified)
        current = None if behind else verified
        archived_ids = self._archived_key_ids(current, signed, before)
        if current is not None:
            signed = self._select_revocations(current, signed, before)
        key_errors = tuple(item for item in before.wrong_keys if item[0] in before.lost)
        if current is not None and acting:
            key_errors = await recover_keys(
                self._backend, self._topology, current, revoked=signed.revocations, remote_members=self._remote_members
            )
        result = MembershipResult(
            directory=verified,
            behind=behind,
            history=self._history,
            elsewhere=tuple(self._remote_members),
            wrong_keys=key_errors,
            lost=tuple(name for name, _ in key_errors),
            active={name: self._active_key(name, current) for name in self._keys},
            peer_ids=dict(self._observation.peer_ids),
            statements=signed.revocations,
            archived_key_ids=archived_ids,
        )
        if current is not None:
            return await self._reconcile_with_directory(current, result, before, signed, acting=acting)
        result = replace(result, revocations=RevocationPlan(unknown=self._still_unknown(before)))
        if acting and self._observation.genesis is not None:
            # A validator needs its key directory to start, which is before any node can report a membership directory.
            return replace(result, active=await self._write_key_directories(result.active, ()))
        return result

    def _requested_key_ids(self) -> list[str]:
        return list(dict.fromkeys(entry.key_id for key in self._topology.keys for entry in key.spec.revoked))

    def _archived_key_ids(
        self, current: Directory | None, stored: SignedDocuments, before: MembershipResult
    ) -> tuple[str, ...]:
        if current is None:  # they would otherwise count as pending whenever no node responds
            return tuple(sorted({*before.archived_key_ids, *self._observation.archived_key_ids}))
        omitted = self._history.omitted
        listed = [key_id for key_id in self._requested_key_ids() if key_id in omitted or find_revoked(current, key_id)]
        held = set(self._key_ids() if listed else ())
        return tuple(key_id for key_id in listed if key_id not in held or key_id not in stored.revocations)

    def _still_unknown(self, before: MembershipResult) -> tuple[str, ...]:
        """Return the entries of ``spec.revoked`` that matched no key when the directory was last known.

        Without this, a mistyped ID would count as a pending revocation whenever no node responds.
        """
        unknown = {*before.revocations.unknown, *self._observation.unknown_key_ids}.difference(self._key_ids())
        return tuple(key_id for key_id in self._requested_key_ids() if key_id in unknown)

    async def _reconcile_with_directory(
        self,
        current: Directory,
        result: MembershipResult,
        before: MembershipResult,
        signed: SignedDocuments,
        *,
        acting: bool,
    ) -> MembershipResult:
        """Revoke and rotate keys, and add and remove members, given the active membership directory ``current``.

        These are steps 2 to 6 of the module docstring. Return ``result`` with their outcome added. ``before`` is the
        result of the previous reconcile. If ``acting`` is False, only plan the changes.
        """
        # Step 2: revoke keys.
        statements = {**signed.revocations, **await self._fetch_unknown_revocations(current, signed.revocations)}
        collector = self._create_collector(current, before, acting=acting)
        external_drafts = [draft for draft in await collector.of_others(statements) if not self._is_obsolete(draft)]
        complete = [draft.document for draft in external_drafts if not draft.lacks()]
        statements |= {item.key_id: item for item in complete if isinstance(item, Revocation)}
        result = self._with_revocation_plan(current, replace(result, statements=statements), before, signed)
        if acting:
            result = await self._revoke(current, result, signed, collector)
        else:
            result = replace(result, unsigned=before.unsigned)

        # Step 3: plan.
        result = self._with_quorum(current, result, before)
        result = self._with_pending_directory(current, result, signed, collector, complete=complete)
        inputs = self._plan_inputs(current, result)
        plan = plan_membership(inputs)
        incomplete = [draft for draft in external_drafts if draft.lacks()]
        own_draft = collector.waiting(result.pending, result.statements) if result.pending and collector.binds else None
        own_drafts = [own_draft] if own_draft else []
        unwanted = self._find_unwanted_changes(inputs, own_drafts if collector.binds else incomplete)
        approved = tuple(collector.approved(result.statements))
        result = replace(result, plan=plan, unwanted_changes=unwanted, approved=approved)

        # Steps 4 to 6: change keys, publish the next directory, and write the key directories.
        if acting:
            result = await self._apply_plan(current, result, plan, collector)
            result = _with_unsigned(result, incomplete)
            await collector.keep(result.unsigned, result.statements, unwanted)
        else:
            result = _with_unsigned(result, own_drafts)
        has_unknown_successor = self._has_unknown_successor(current, result.pending, refusal=result.refused_directory)
        return replace(result, has_unknown_successor=has_unknown_successor)

    def _with_revocation_plan(
        self, current: Directory, result: MembershipResult, before: MembershipResult, signed: SignedDocuments
    ) -> MembershipResult:
        """Add the plan for the requested revocations."""
        used_ids = [item for item in self._requested_key_ids() if self._history.has_used(self._topology.party, item)]
        # The nodes may activate this directory even if it trusts a key that is revoked by now.
        stored_next = (
            signed.directory if signed.directory and is_valid_successor(current, signed.directory, ()) else None
        )
        return replace(
            result,
            revocations=plan_revocations(
                self._topology.keys,
                current,
                result.statements,
                own_key_ids={*self._key_ids(), *used_ids},
                omitted=self._history.omitted,
                present=self._in_sync_ids(current),
                pending=stored_next,
                is_next_unknown=self._has_unknown_successor(current, stored_next, refusal=before.refused_directory),
            ),
        )

    def _with_quorum(self, current: Directory, result: MembershipResult, before: MembershipResult) -> MembershipResult:
        """Add whether a quorum can vote, and the network identities and the earlier rejection that depend on it."""
        statuses = self._observation.statuses
        local = [node.node_id for node in self._validators if result.can_vote(node, statuses.get(node.name))]
        # The statuses do not show a revocation that this reconcile has just sent.
        voters = {*local, *self._remote_reports()} & set(members_with_valid_key(current, result.statements))
        has_quorum = is_quorum(current, voters)
        return replace(
            result,
            has_quorum=has_quorum,
            peer_ids=self._peer_ids(current, has_quorum=has_quorum),
            refused_directory=self._lasting_refusal(current, before, has_quorum=has_quorum),
            refused_until_ms=before.refused_until_ms,
        )

    def _with_pending_directory(
        self,
        current: Directory,
        result: MembershipResult,
        signed: SignedDocuments,
        collector: SignatureCollector,
        *,
        complete: Iterable[object],
    ) -> MembershipResult:
        """Add the next directory: the stored one, or else one of the ``complete`` documents that others have signed.

        The stored directory is dropped if it is outdated, or trusts a key that has since been revoked.
        """
        revoked = [item.key_id for item in self._revoked_keys(current, result.statements)]
        if signed.directory is not None and is_valid_successor(current, signed.directory, revoked):
            result = replace(result, pending=collector.signed_since(signed.directory, result.statements))
        if result.pending is None:
            result = replace(result, pending=next((item for item in complete if isinstance(item, Directory)), None))
        return result

    def _find_unwanted_changes(self, inputs: MembershipInputs, drafts: Iterable[Draft]) -> dict[str, tuple[str, ...]]:
        """Return the changes that the manifests no longer ask for, by the file name of each draft that has any."""
        return {
            draft.file_name: changes
            for draft in drafts
            if (changes := find_unwanted_changes(inputs, draft, peer_ids=self._observation.peer_ids))
        }

    def _lasting_refusal(self, current: Directory, before: MembershipResult, *, has_quorum: bool) -> Refusal | None:
        """Return the nodes' last rejection of a directory, unless it is time to sign another one."""
        refusal = before.refused_directory
        # Without a quorum, the directory that the nodes have preferred keeps waiting, so a retry would fail again.
        is_stuck = refusal is not None and refusal.error.reason == FORKED and before.directory == current
        return refusal if self._observation.now_ms < before.refused_until_ms or (is_stuck and not has_quorum) else None

    def _has_unknown_successor(self, current: Directory, pending: Directory | None, *, refusal: Refusal | None) -> bool:
        """Return whether the nodes have scheduled a directory other than ``pending``, or have refused ours for one."""
        if refusal is not None and refusal.error.reason == FORKED:
            return True
        scheduled = [status.pending for status in self._observation.statuses.values() if status.pending is not None]
        known_hash = None if pending is None else directory_hash(pending)
        return any(item.epoch > current.epoch and item.hash != known_hash for item in scheduled)

    def _is_obsolete(self, draft: Draft) -> bool:
        """Return whether a draft revokes or trusts a key that only earlier directories list as revoked."""
        document, omitted = draft.document, self._history.omitted
        if isinstance(document, Directory):
            return any(key_id in omitted for key_id in trusted_key_ids(document))
        return isinstance(document, Revocation) and document.key_id in omitted

    def _create_collector(self, current: Directory, before: MembershipResult, *, acting: bool) -> SignatureCollector:
        """Create the signature collector for this reconcile. In a shared world it also co-signs with other parties."""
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

    # Step 1: the active directory, and the state of the keys.

    async def _fetch_active_directory(self, before: MembershipResult) -> Directory | None:
        """Fetch the directories up to the newest epoch that a node can prove, and return the last one.

        Nodes are tried in descending order of epoch. Return None if there is no genesis, or if no node provides a valid
        chain. As a side effect, record the membership history and the remote members.
        """
        genesis = self._observation.genesis
        if genesis is None:
            return None
        current = before.directory or genesis.directory
        self._history = before.history if before.directory else MembershipHistory().then(None, current)
        for name, report in sorted(self._reports.items(), key=lambda item: (-item[1].epoch, item[0])):
            try:
                async for following in self._fetch_directories(name, range(current.epoch + 1, report.epoch + 1)):
                    check_next_directory(current, following, omitted=self._history.omitted)
                    current, self._history = following, self._history.then(current, following)
            except AgentWorldError as error:
                self._log.warning("failed to fetch valid membership directories from node %s: %s", name, error)
            else:
                held = {*self._key_ids(), *self._observation.peer_ids.values(), *self._observation.kept_key_ids}
                self._remote_members = remote_member_ids(self._topology, genesis.directory, current, held)
                return current
        return None

    def _fetch_directories(self, node: str, epochs: range) -> AsyncIterator[Directory]:
        return fetch_ahead(lambda epoch: self._backend.client(node).directory(epoch), epochs)

    def _is_behind(self, verified: Directory) -> bool:
        """Return whether the nodes are still catching up, so that their membership directory may be outdated.

        No key is evaluated and nothing is signed on the basis of such a directory. The nodes of a restored world, and
        those of a party that joins late, start with the directory of the genesis.
        """
        if is_shared(verified) and not any(report.in_sync for report in self._reports.values()):
            return True
        heights = [status.head.height for status in self._observation.statuses.values()]
        return max(heights, default=0) < self._observation.members_known_at

    def _active_key(self, name: str, current: Directory | None) -> str:
        """Return the ID of the key that a MembershipKey currently signs with, or an empty string if it has none yet."""
        ring = self._backend.ring(name)
        if ring.active_key_id:
            return ring.active_key_id
        node = node_of_key(self._topology, name)
        if node is not None:
            # A running node keeps its keys in memory even if its key directory was deleted. Use the key that it
            # reports, so that the node does not lose this key before a replacement is trusted.
            report = self._reports.get(node.name)
            return "" if report is None else report.active_key_id
        directory = current or (self._observation.genesis.directory if self._observation.genesis else None)
        trusted = [entry.key_id for entry in directory.governance] if directory else []
        return next((item.key_id for item in reversed(ring.generations) if item.key_id in trusted), "")

    def _peer_ids(self, current: Directory, *, has_quorum: bool) -> dict[str, str]:
        """Return the network identity (peer ID) to list in the directory for each validator, by name.

        A member's new identity is used only after its node reports that it runs with it. A node reads its identity at
        startup, and if the directory changed before the restart, its peers would drop all its messages. The others
        must also have a quorum, or the directory would wait until the user has taken the change back. An
        identity that has been replaced is never listed again, because it may have leaked.
        """
        peer_ids = dict(self._observation.peer_ids)
        for node in self._validators:
            member = find_member(current, node.node_id)
            report, stored = self._reports.get(node.name), peer_ids.get(node.name, "")
            is_running = report is not None and report.peer_id == stored
            is_replaced = stored in self._history.replaced and self._observation.refuses_replaced_identities
            if member is not None and (is_replaced or not is_running or not has_quorum):
                peer_ids[node.name] = member.peer_id
        return peer_ids

    # Step 2: revocations.

    def _key_ids(self) -> list[str]:
        """Return the key IDs of all generations of all MembershipKeys of the world."""
        return [item.key_id for key in self._topology.keys for item in self._backend.ring(key.name).generations]

    def _in_sync_ids(self, current: Directory) -> list[str]:
        """Return the IDs of the validators that are in sync. A validator counts even if it is no member yet."""
        reports = {node.node_id: self._reports[node.name] for node in self._validators if node.name in self._reports}
        local = [name for name, report in reports.items() if report.in_sync and is_heard(current, name, report.peer_id)]
        return [*local, *self._remote_reports()]

    def _remote_reports(self) -> dict[str, NodeReport]:
        """Return a synthetic report for each remote member that a local node sees as in sync, by member ID.

        Remote nodes are not polled, so each report takes the highest epoch among the local nodes that see the member.
        """
        return {
            name: NodeReport(epoch=status.directory.epoch, in_sync=True)
            for status in sorted(self._observation.statuses.values(), key=lambda status: status.directory.epoch)
            for name in in_step([status])
            if name in self._remote_members
        }

    def _revoked_keys(self, current: Directory, statements: Mapping[str, Revocation]) -> tuple[RevokedKey, ...]:
        """Return the revoked keys of the directory, of the statements and of our key rings, sorted by key ID."""
        omitted = self._history.omitted
        known = {item.key_id: item for item in map(omitted.get, self._key_ids() if omitted else ()) if item}
        known |= {item.key_id: item for item in current.revoked}
        for key_id, statement in statements.items():
            if key_id not in known and key_id not in omitted:
                known[key_id] = revoked_key(statement)
        return tuple(known[key_id] for key_id in sorted(known))

    def _select_revocations(
        self, current: Directory, signed: SignedDocuments, before: MembershipResult
    ) -> SignedDocuments:
        """Return the stored documents with only the valid and recent revocations."""
        omitted, earlier = self._history.omitted, before.statements if before.in_force else {}
        # The backend may have had no room for some, which we would otherwise fetch from a node in every reconcile.
        listed = {
            key_id: item for key_id, item in earlier.items() if key_id in omitted or find_revoked(current, key_id)
        }
        verified = listed | self._verify_stored_revocations(current, signed.revocations, earlier)
        recent = select_recent([verified[key_id] for key_id in sorted(verified)], omitted)
        return replace(signed, revocations=recent, expired=verified.keys() - recent.keys())

    async def _store(self, current: Directory, signed: SignedDocuments) -> None:
        ordered = order_revocations(signed.revocations.values(), current, self._history.omitted)
        await self._backend.store(replace(signed, revocations=ordered, active=current))

    def _verify_stored_revocations(
        self, current: Directory, stored: Mapping[str, Revocation], already_verified: Mapping[str, Revocation]
    ) -> dict[str, Revocation]:
        """Return the stored revocations that have enough valid governance signatures, by key ID.

        The check is needed because others may have write access to the storage. It is skipped for revocations that the
        directory lists or that are in ``already_verified``. Signatures of previous governance keys are valid too,
        because a signing key may have been rotated before a directory listed the revocation.
        """
        rings = [self._backend.ring(key.name) for key in self._topology.keys if key.spec.purpose == "Governance"]
        ring_entries = [entry for ring in rings for entry in ring.generations]
        public_keys = {entry.key_id: entry.public_key for entry in (*ring_entries, *current.governance)}
        omitted = self._history.omitted
        verified = {}
        for key_id, statement in stored.items():
            if (
                is_shared(current)
                and _needs_new_signatures(statement, current)
                and not is_listed(statement, current, omitted)
            ):
                continue
            if already_verified.get(key_id) != statement and not is_listed(statement, current, omitted):
                # One signature per key, so that repeating a key id cannot cause many verifications.
                signatures = {entry.key_id: entry for entry in statement.signatures}
                valid = valid_signatures(signatures.values(), public_keys, signed_bytes(statement))
                if len(valid) < current.governance_threshold:
                    self._log.warning(
                        "ignoring the revocation of key %s: it does not have enough valid governance signatures", key_id
                    )
                    continue
            verified[key_id] = statement
        return verified

    async def _fetch_unknown_revocations(self, current: Directory, known: Collection[str]) -> dict[str, Revocation]:
        """Fetch the revocations that nodes have but whose key IDs are not in ``known``, and return the valid ones.

        Such revocations exist if a governance key holder sent them directly to a node. Nodes are not trusted, so each
        revocation is verified against the active directory.
        """
        verified: dict[str, Revocation] = {}

        def is_known(key_id: str) -> bool:
            return key_id in known or key_id in verified or key_id in self._history.omitted

        for name, report in sorted(self._reports.items()):
            if all(map(is_known, report.revoked)):
                continue
            try:
                received = (await self._backend.client(name).revocations()).statements
            except AgentWorldError as error:
                self._log.warning("failed to fetch revocations from node %s: %s", name, error)
                continue
            for statement in received:
                if is_known(statement.key_id):
                    continue
                await asyncio.sleep(0)  # there may be thousands, so let other tasks run
                try:
                    check_revocation(statement, current, revoked_key_ids=known, forced=True)
                except AgentWorldError as error:
                    log_format = "ignoring an invalid revocation of key %s reported by node %s: %s"
                    self._log.warning(log_format, statement.key_id, name, error)
                else:
                    verified[statement.key_id] = statement
        return verified

    async def _revoke(
        self, current: Directory, result: MembershipResult, signed: SignedDocuments, collector: SignatureCollector
    ) -> MembershipResult:
        """Sign and store the planned key revocations, and send each node the revocations that it lacks.

        Return the updated result. A revocation that still needs signatures from other key holders is added to the
        result's ``unsigned`` as a draft.
        """
        statements = dict(result.statements)
        key_errors = list(result.wrong_keys)
        drafts = []
        for request in result.revocations.sign:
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
                requested_ms = parse_manifest_time(request.entry.at, field="spec.revoked")
                statement = collector.revocation(unsigned, requested_ms, statements)
                draft = collector.waiting(statement, statements)
                if draft is None:
                    check_threshold(statement, current)
            except AgentWorldError as error:
                message = f"the revocation of {key_id} cannot be signed: {error}"
                key_errors.append((request.key, InvalidField(message, remedy="restore the private governance keys")))
                continue
            if draft is not None:
                drafts.append(draft)
                continue
            statements[key_id] = statement
        await self._store(current, replace(signed, revocations=statements))
        for request in result.revocations.sign:
            if request.entry.key_id in statements:
                self._log.warning("revoked key %s of %s: %s", request.entry.key_id, request.key, request.entry.reason)
        # A node does not report all omitted revocations, so we cannot tell whether it lacks one. Its peers can.
        reported = {key_id: item for key_id, item in statements.items() if key_id not in self._history.omitted}
        refusals = await self._publish_revocations(current, reported)
        max_unconfirmed = max((len(reported.keys() - report.revoked) for report in self._reports.values()), default=0)
        has_signed = len(statements) > len(result.statements)
        has_more_to_send = max_unconfirmed > MAX_REVOCATIONS_PER_RECONCILE and not refusals
        # A node that is catching up may not know the signers yet. Its rejection would raise a false KeyRefused.
        lasting = tuple(item for item in refusals if self._reports[item[1].node].epoch >= current.epoch)
        return replace(
            result,
            statements=statements,
            wrong_keys=tuple(key_errors),
            refused_revocations=lasting,
            delivered=frozenset(self._delivered),
            moved=has_signed or has_more_to_send,
            unsigned=tuple(drafts),
        )

    async def _publish_revocations(
        self, current: Directory, statements: Mapping[str, Revocation]
    ) -> tuple[tuple[str, Refusal], ...]:
        """Send each node a batch of the revocations that it lacks, and return the permanent rejections.

        Revocations of keys that the directory still trusts go first. The next reconcile sends the next batch.
        """
        trusted = trusted_key_ids(current)
        ordered = sorted(statements.items(), key=lambda item: (item[0] not in trusted, item[0]))
        # Once one node has accepted a revocation, all nodes must, even if the force annotation has since been removed.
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
            for statement in [item for key_id, item in ordered if key_id not in report.revoked][
                :MAX_REVOCATIONS_PER_RECONCILE
            ]
        ]

        async def deliver(name: str, statement: Revocation) -> None:
            await self._backend.client(name).publish_revocation(statement, force=statement.key_id in forced)
            self._delivered.append((name, statement.key_id))

        refusals = await asyncio.gather(*(_await_refusal(name, deliver(name, item)) for name, item in missing))
        outcomes = zip(missing, refusals, strict=True)
        return tuple((statement.key_id, refusal) for (_, statement), refusal in outcomes if refusal is not None)

    # Step 3: the plan.

    def _plan_inputs(self, current: Directory, result: MembershipResult) -> MembershipInputs:
        """Assemble the input of the membership planner from the node reports, the key rings and the result so far."""
        reports = self._reports
        # A lost validator key can be replaced only if no governance key is lost, because governance signs the change.
        governance_is_intact = all(self._keys[name].spec.purpose == "Validator" for name in result.lost)
        remote_keys = [node.key for node in self._validators if node.node_id in self._remote_members]
        local_nodes = [node for node in self._validators if node.name in reports and node.key not in remote_keys]
        return MembershipInputs(
            topology=self._topology,
            current=current,
            pending=result.pending,
            reports=self._remote_reports() | {node.node_id: reports[node.name] for node in local_nodes},
            rings={
                name: replace(self._backend.ring(name), active_key_id=result.active[name])
                for name in self._keys
                if name not in remote_keys and (name not in result.lost or governance_is_intact)
            },
            peer_ids={
                node.node_id: result.peer_ids[node.name] for node in self._validators if node.name in result.peer_ids
            },
            revoked=self._revoked_keys(current, result.statements),
            omitted=self._history.omitted,
            revoking=[request.entry.key_id for request in result.revocations.sign],
            replaced=self._history.replaced,
            replace_first=result.revocations.replace_first,
            lost=result.lost,
            remote_members=self._remote_members,
            genesis_rules=self._observation.genesis.parameters.rules if self._observation.genesis else 0,
            now_ms=self._observation.now_ms,
        )

    # Steps 4 to 6: keys, the next directory, and key directories.

    async def _apply_plan(
        self, current: Directory, result: MembershipResult, plan: MembershipPlan, collector: SignatureCollector
    ) -> MembershipResult:
        """Create and switch keys, publish the next directory, and delete retired keys, as the plan requires.

        Return the updated result. A step that fails is retried in the next reconcile.
        """
        active = {**result.active, **dict(plan.keys_to_activate)}
        due = []
        key_errors = list(result.wrong_keys)
        for name, rotation in plan.rotations.items():
            await self._backend.save_rotation(name, rotation.progress, active[name])
            if isinstance(rotation.step, Wait):
                due.append(rotation.step.until_ms)
            due.append(plan.schedule.next_ms.get(name))
        has_new_key = False
        for name, generation in plan.keys_to_create:
            try:
                await self._check_unused(name)
                await self._backend.make_key(self._keys[name], generation)
            except InvalidField as error:
                key_errors.append((name, error))
            else:
                has_new_key = True
                self._log.info("created generation %d of key %s", generation, name)
        result = replace(
            result,
            wrong_keys=tuple(key_errors),
            moved=bool(result.moved or has_new_key or plan.keys_to_activate),
            due_ms=tuple(until for until in due if until is not None),
        )
        result = await self._publish_directory(current, result, plan.publish, collector)
        active = await self._write_key_directories(active, plan.rotations.values())
        for name, key_id in plan.keys_to_activate:
            self._log.info("MembershipKey %s now signs with key %s", name, key_id)
        awaiting_revocation = {key_id for key_id in self._requested_key_ids() if not result.is_revoked(key_id)}
        for name in plan.rotations:
            # This is safe now, because the keys have just been removed from the key directories.
            if key_ids := {key_id for owner, key_id in plan.keys_to_destroy if owner == name}:
                await self._backend.destroy_keys(name, key_ids)
                if old_ids := (key_ids - awaiting_revocation) & self._backend.ring(name).old_key_ids:
                    await self._backend.forget_keys(name, old_ids)
        return replace(result, active=active)

    async def _check_unused(self, name: str) -> None:
        """Raise InvalidField if the user supplies a key that may be one of the generations that we have forgotten."""
        ring, key = self._backend.ring(name), self._keys[name]
        if len(ring.generations) <= KEPT_GENERATIONS:
            return
        key_id = await self._backend.supplied_key_id(key)
        if key_id in self._history.key_ids and ring.by_id(key_id) is None:
            source = "spec.publicKey" if key.spec.public_key else "spec.secretRef"
            raise InvalidField(
                "has a key that the world has used before", field=source, value=key_id, remedy="use a new key"
            )

    async def _publish_directory(
        self,
        current: Directory,
        result: MembershipResult,
        changes: DirectoryChanges | None,
        collector: SignatureCollector,
    ) -> MembershipResult:
        """Sign and store the next membership directory if one is needed, and submit the pending one to the nodes.

        No directory is signed while another one is pending, or during the backoff after a rejection. A directory that
        still needs signatures is added to the result's ``unsigned`` instead of being submitted.
        """
        unchanged_result = result
        announced = any(report.pending_epoch > current.epoch for report in self._reports.values())
        stored = self._backend.signed().directory
        # A directory keeps a member's only key although it is revoked. If the plan has not changed, a new directory
        # would differ only in its time, and would discard the signatures of offline keys in every reconcile.
        # The same holds if its draft is missing, which lasts for as long as a quota refuses to store that draft.
        if result.pending is None and stored is not None and collector.binds and _is_planned(stored, current, changes):
            pending = collector.merge_known_signatures(stored, result.statements)
            unchanged_result = result = replace(result, pending=pending)
        if changes is not None and result.pending is None and not announced and result.refused_directory is None:
            try:
                proposed = collector.directory(
                    build_next_directory(current, changes, now_ms=self._observation.now_ms), result.statements
                )
            except AgentWorldError as error:
                log_format = "failed to sign epoch %d of the membership directory of %s: %s"
                self._log.warning(log_format, current.epoch + 1, current.world_id, error)
                result = replace(result, refused_directory=Refusal(error=error))
            else:
                if not collector.binds and (draft := collector.waiting(proposed, result.statements)):
                    return replace(result, unsigned=(*result.unsigned, draft))
                result = replace(result, pending=proposed, moved=True)
        signed = SignedDocuments(revocations=result.statements, directory=result.pending)
        await self._store(current, signed)
        if result.pending is None:
            return result
        if self._backend.signed().directory != result.pending:
            # The directory could not be stored. If a node received it, we could later sign a second one for its epoch.
            return unchanged_result
        if unchanged_result.pending is None:
            log_format = "proposing epoch %d of the membership directory of %s: %s"
            self._log.info(log_format, result.pending.epoch, current.world_id, result.pending.reason)
        draft = collector.waiting(result.pending, result.statements)
        if draft is not None:
            return replace(result, unsigned=(*result.unsigned, draft))
        refusal = await self._submit(result.pending)
        if refusal is None:
            return result
        # Every node has rejected it, so it can never become active, and another one may be signed for its epoch.
        await self._store(current, replace(signed, directory=None))
        if not collector.binds and refusal.error.reason in (FORKED, OUTDATED):
            return replace(result, pending=None)  # another party's directory won this epoch
        return replace(
            result,
            pending=None,
            refused_directory=refusal,
            refused_until_ms=self._observation.now_ms + REFUSAL_BACKOFF_MS,
        )

    async def _submit(self, pending: Directory) -> Refusal | None:
        """Send a directory to every node that does not have it yet.

        Return a rejection only if all responding nodes reject the directory permanently, and None otherwise.
        """
        missing = [
            name for name, report in self._reports.items() if max(report.epoch, report.pending_epoch) < pending.epoch
        ]
        outcomes = await asyncio.gather(
            *(_await_refusal(name, self._backend.client(name).publish_directory(pending)) for name in missing)
        )
        refusals = [refusal for refusal in outcomes if refusal is not None]
        if not refusals or len(refusals) < len(self._reports):
            return None
        self._log.warning(
            "the nodes rejected epoch %d of the membership directory: %s", pending.epoch, refusals[0].error
        )
        return refusals[0]

    async def _write_key_directories(self, active: Mapping[str, str], rotations: Iterable[Rotation]) -> dict[str, str]:
        """Write each validator's private keys to its key directory, without the keys that a rotation has retired.

        ``active`` maps MembershipKey names to signing key IDs. Return a copy in which a new validator has its first
        key.
        """
        signing_key_ids = dict(active)
        retired = [key_id for rotation in rotations for key_id in rotation.ended]
        for node in self._validators:
            signers = self._backend.signers(node.key)
            signing_key_id = signing_key_ids.get(node.key, "")
            if not signing_key_id and signers:
                signing_key_id = signers[max(signers)].key_id
            if signing_key_id not in [signer.key_id for signer in signers.values()]:
                # The backend has lost the signing key. The key directory may hold the only copy, so leave it as is.
                continue
            signing_key_ids[node.key] = signing_key_id
            # Keep the signing key, even if it is revoked, until another key takes over.
            retained = {
                generation: signer
                for generation, signer in signers.items()
                if signer.key_id == signing_key_id or signer.key_id not in retired
            }
            await self._backend.write_key_folder(node, retained, signing_key_id)
        return signing_key_ids


def _is_planned(stored: Directory, current: Directory, changes: DirectoryChanges | None) -> bool:
    """Return whether a stored directory is the one that these changes lead to."""
    if changes is None:
        return False
    try:
        planned = build_next_directory(current, changes, now_ms=stored.issued_at_ms)
    except AgentWorldError:  # the attempt to sign a new directory reports that
        return False
    return directory_hash(planned) == directory_hash(stored)


def _with_unsigned(result: MembershipResult, drafts: Iterable[Draft]) -> MembershipResult:
    """Add the drafts that the result does not have yet."""
    known = [draft.file_name for draft in result.unsigned]
    return replace(result, unsigned=(*result.unsigned, *(draft for draft in drafts if draft.file_name not in known)))


def _needs_new_signatures(statement: Revocation, current: Directory) -> bool:
    """Return whether a revocation must be signed again, because one of its signers is no longer a governance key.

    The other parties of a shared world could not verify a directory that lists such a revocation. The result is always
    False while the revoked key is itself still a governance key.
    """
    governing = [key.key_id for key in current.governance]
    return statement.key_id not in governing and any(item.key_id not in governing for item in statement.signatures)


async def _await_refusal(node: str, request: Awaitable[Any]) -> Refusal | None:
    """Await a request that sends a document to a node, and return the rejection if it is permanent.

    Return None if the node accepts the document, does not respond, or may accept it later.
    """
    try:
        await request
    except AgentWorldError as error:
        # A server error (status 500 and above) may be transient.
        is_server_error = isinstance(error, GatewayError) and error.status >= 500
        if not error.retryable and not is_server_error:
            return Refusal(error=error, node=node)
        log.debug("the request to node %s failed: %s", node, error)
    return None


async def follow_directories(node: GatewayClient, known: Directory, epoch: int) -> Directory:
    """Fetch the membership directories after ``known`` from a node, up to ``epoch``, and return the last one.

    The node is not trusted. Raise AgentWorldError unless each directory is a valid successor of the previous one,
    signed by its governance keys.
    """
    chain = DirectoryChain(known)
    for number in range(known.epoch + 1, epoch + 1):
        chain.append(await node.directory(number))
    return chain.verified[-1]


def parse_manifest_time(text: str, *, field: str) -> int:
    """Convert a timestamp from a manifest to Unix milliseconds, or return 0 for an empty string.

    Raise InvalidField, naming ``field``, if the text is not a valid timestamp.
    """
    if not text:
        return 0
    milliseconds = parse_time(text)
    if milliseconds is None:
        raise InvalidField(
            "is not a valid timestamp", field=field, value=text, remedy="use the format 2026-01-31T12:00:00Z"
        )
    return milliseconds
