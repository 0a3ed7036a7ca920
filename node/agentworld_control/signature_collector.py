"""Collect the m-of-n governance signatures for a genesis, a membership directory or a revocation.

The backend signs with the governance keys that it has. If other keys are held offline, it stores the document as a
draft, where the key holders can sign it. Each reconcile merges the signatures that they have added.

In a shared world, every document starts without the other parties' signatures. The nodes gossip the draft to the other
parties' backends, and each of them decides by the rules in ``agentworld_core.membership.cosigning`` whether to sign it
automatically.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import cast

from agentworld_control.backend import Backend, HasSigners
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.cosigning import Cosigner
from agentworld_core.membership.directory import check_next_directory, check_proposal
from agentworld_core.membership.drafts import Draft, read_draft, same_document
from agentworld_core.messages import Directory, Genesis, GenesisModule, KeyEntry, Revocation
from agentworld_core.planning.genesis import build_genesis, sign_genesis
from agentworld_core.planning.membership import is_valid_successor
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer, add_signature

log = logging.getLogger(__name__)


class SignatureCollector:
    """Collects governance signatures during one reconcile of a world that a single backend manages.

    ``current`` is the active membership directory, and ``earlier`` are the drafts that were incomplete after the
    previous reconcile. In every method, ``revoked`` holds the IDs of the keys with a verified revocation.
    """

    binds = True
    """Whether a proposed membership directory is final for its epoch even while it still lacks signatures.

    If so, it is stored as pending, and this backend signs no other directory for that epoch.
    """

    def __init__(self, home: Backend, topology: Topology, current: Directory, earlier: Sequence[Draft]):
        self._backend = home
        self._topology = topology
        self._current = current
        self._stored_drafts = read_stored_drafts(home)
        self._known_drafts = [*earlier, *self._stored_drafts]

    async def of_others(self, revoked: Collection[str]) -> list[Draft]:
        """Return the stored drafts (documents that are being signed) that are still applicable and have a valid
        signature.

        This picks up revocations and membership directories that holders of governance keys have prepared themselves.
        The signatures from all copies of a document are merged. ``revoked`` holds the IDs of the revoked keys.
        """
        drafts: dict[str, Draft] = {}
        names, _ = governance_names(self._backend, self._topology)
        for stored in self._stored_drafts:
            document = stored.document
            if isinstance(document, Revocation):
                applies = document.world_id == self._current.world_id and document.key_id not in revoked
            else:
                applies = isinstance(document, Directory) and is_valid_successor(self._current, document, revoked)
            if applies:
                # The file is untrusted, so take the valid signers from the active directory instead.
                draft = replace(stored, current=self._current, revoked=tuple(sorted(revoked)), names=names)
                draft = functools.reduce(Draft.merged, self._known_drafts, draft)
                if draft.document.signatures:
                    drafts.setdefault(draft.file_name, draft)
        return list(drafts.values())

    def waiting(self, document: Directory | Revocation, revoked: Collection[str]) -> Draft | None:
        """Return a draft of the document if it still needs signatures that offline governance keys can provide.

        Return None if the document is fully signed, or if no known offline key can add a missing signature.
        """
        names, offline_key_ids = governance_names(self._backend, self._topology)
        draft = Draft(document=document, current=self._current, revoked=tuple(sorted(revoked)), names=names)
        return (
            draft
            if any(key.key_id in offline_key_ids for shortfall in draft.lacks() for key in shortfall.keys)
            else None
        )

    def directory(self, unsigned: Directory, revoked: Collection[str]) -> Directory:
        """Sign the next membership directory with the backend's governance keys, validate it, and return it.

        A change of governance needs signatures from both the old and the new keys. The result may still need signatures
        from offline keys. Raise AgentWorldError if it is not a valid successor of the active directory.
        """
        trusted = (*self._current.governance, *unsigned.governance)
        proposed = sign_for_governance(self._backend, self._topology, unsigned, trusted, revoked=revoked)
        if self.waiting(proposed, revoked) is None:
            check_next_directory(self._current, proposed)
        else:
            check_proposal(self._current, proposed)  # signatures of offline keys are still to come
        return proposed

    def signed_since(self, pending: Directory, revoked: Collection[str]) -> Directory | None:
        """Return the pending membership directory with the signatures that key holders have added since it was stored.

        Return None if the user has deleted its draft. The caller then builds a new directory from the current
        manifests.
        """
        draft = self.waiting(pending, revoked)
        if draft is not None and draft.file_name not in self._backend.unsigned():
            return None
        return self.merge_known_signatures(pending, revoked)

    def revocation(self, unsigned: Revocation, wished_ms: int, revoked: Collection[str]) -> Revocation:
        """Sign a revocation with the backend's governance keys, and return it with all signatures collected so far.

        The key being revoked signs only if the other keys do not reach the threshold. ``wished_ms`` is the revocation
        time from the manifest, or 0 if the manifest has none.
        """
        unsigned = replace(unsigned, revoked_at_ms=self._revocation_time(unsigned, wished_ms, revoked))
        sign = functools.partial(sign_for_governance, self._backend, self._topology, unsigned, self._current.governance)
        statement = sign(revoked=[*revoked, unsigned.key_id])
        if len(statement.signatures) < self._current.governance_threshold:
            statement = sign(revoked=revoked)
        return self.merge_known_signatures(statement, revoked)

    def approved(self, _revoked: Collection[str]) -> list[Draft]:
        """Return the changes of members that others can complete, even if they cannot take effect in this epoch."""
        return []

    async def keep(
        self, waiting: Sequence[Draft], _statements: Mapping[str, Revocation], _outdated: Collection[str] = ()
    ) -> None:
        """Store these drafts where key holders can sign them, and delete all other stored drafts."""
        await self._backend.save_unsigned({draft.file_name: draft.encode() for draft in waiting})

    def _revocation_time(self, unsigned: Revocation, requested_ms: int, _revoked: Collection[str]) -> int:
        """Return the timestamp for a revocation: the manifest's, or else that of an existing draft, or else its own.

        Reusing a draft's timestamp keeps the document identical, so that the signatures collected so far stay valid.
        """
        if requested_ms:
            return requested_ms
        in_progress = self._revocations_in_progress(unsigned)
        return in_progress[0].revoked_at_ms if in_progress else unsigned.revoked_at_ms

    def _revocations_in_progress(self, unsigned: Revocation) -> list[Revocation]:
        """Return the revocations of the same key for which a draft already exists."""
        documents = [draft.document for draft in self._known_drafts]
        return [item for item in documents if isinstance(item, Revocation) and item.key_id == unsigned.key_id]

    def merge_known_signatures[Signable: (Directory, Revocation)](
        self, document: Signable, revoked: Collection[str]
    ) -> Signable:
        """Return the document with the signatures from all known drafts of it, if it still needs any."""
        draft = self.waiting(document, revoked)
        if draft is None:
            return document
        return cast("Signable", functools.reduce(Draft.merged, self._known_drafts, draft).document)


class PartySignatureCollector(SignatureCollector):
    """Collects governance signatures during one reconcile for one party of a shared world.

    Drafts are exchanged with the other parties through this party's ``nodes``, which gossip them.
    """

    binds = False  # other parties may propose for the same epoch, and consensus picks one

    def __init__(
        self, home: Backend, topology: Topology, cosigner: Cosigner, earlier: Sequence[Draft], nodes: Sequence[str]
    ):
        super().__init__(home, topology, cosigner.current, earlier)
        self._cosigner = cosigner
        self._nodes = nodes
        self._gossiped: list[Directory | Revocation] = []
        self._external_drafts: list[Draft] = []

    async def of_others(self, revoked: Collection[str]) -> list[Draft]:
        """Fetch the drafts (documents that are being signed) that any party has gossiped, and return them.

        The result also has the drafts that a holder of this party's governance key has signed. If this party approves a
        draft automatically, its signature is added. ``revoked`` holds the IDs of the revoked keys.
        """
        # If no node responds, keep the known drafts, because a user may be about to sign one of them.
        offered = [draft.document for draft in self._known_drafts if not isinstance(draft.document, Genesis)]
        for name in self._nodes:
            try:
                self._gossiped += [
                    item for item in await self._backend.client(name).drafts() if item not in self._gossiped
                ]
            except AgentWorldError as error:
                log.warning("failed to fetch pending governance documents from node %s: %s", name, error)
            else:
                offered = self._gossiped
        self._external_drafts = self._cosigner_with(revoked).pending_drafts(self._stored_drafts, offered)
        self._known_drafts += self._external_drafts
        return self._external_drafts

    def waiting(self, document: Directory | Revocation, revoked: Collection[str]) -> Draft | None:
        """Return a draft of the document if it still needs signatures, or None if it is fully signed."""
        draft = self._cosigner_with(revoked).build_draft(document)
        return draft if draft.lacks() else None

    def directory(self, unsigned: Directory, revoked: Collection[str]) -> Directory:
        """Sign the next membership directory as this party's proposal, and return it with all known signatures."""
        return cast("Directory", self._cosigner_with(revoked).propose(unsigned, self._known_drafts).document)

    def approved(self, revoked: Collection[str]) -> list[Draft]:
        """Return the changes of members that this party has signed, and that may still take effect."""
        return self._cosigner_with(revoked).approved_changes([*self._external_drafts, *self._stored_drafts])

    async def keep(
        self, waiting: Sequence[Draft], statements: Mapping[str, Revocation], outdated: Collection[str] = ()
    ) -> None:
        """Store the drafts that are ``waiting`` for signatures, and gossip the ones that this party has signed.

        The holders of this party's governance key sign the stored drafts. A change of members that they have approved
        stays stored too, because it may have to be signed again on top of a later membership directory. ``statements``
        are the fully signed revocations, by key ID. The drafts with the file names in ``outdated`` are not gossiped, so
        that the parties which have not signed them forget them.
        """
        cosigner = self._cosigner_with(statements)
        await super().keep([*self.approved(statements), *waiting], statements, outdated)
        wanted = [draft for draft in waiting if draft.file_name not in outdated]
        offered = [draft.document for draft in wanted if cosigner.should_broadcast(draft, self._gossiped)]
        # Nodes accept only one revocation per key. If another party is still collecting signatures for a key that we
        # have a complete revocation for, gossip ours as a draft, so that this party receives the signatures.
        gossiped_key_ids = [item.key_id for item in self._gossiped if isinstance(item, Revocation)]
        offered += [
            item for key_id, item in statements.items() if key_id in gossiped_key_ids and item not in self._gossiped
        ]
        for document in [item for item in offered if not isinstance(item, Genesis)]:
            for name in self._nodes:
                try:
                    await self._backend.client(name).offer_draft(document)
                except AgentWorldError as error:
                    # A node that is one block ahead rejects the draft.
                    log.debug("node %s did not forward a governance document: %s", name, error)

    def _revocation_time(self, unsigned: Revocation, _requested_ms: int, revoked: Collection[str]) -> int:
        # A draft expires a fixed time after its timestamp, so the manifest's time is ignored. Reuse the timestamp of
        # our own draft until it expires, and then start a new draft.
        own_drafts = [
            item for item in self._revocations_in_progress(unsigned) if item.requester_id == unsigned.requester_id
        ]
        return next(filter(self._cosigner_with(revoked).is_acceptable, own_drafts), unsigned).revoked_at_ms

    def _cosigner_with(self, revoked: Collection[str]) -> Cosigner:
        """Return a copy of the policy that decides which drafts this party signs, with these key IDs marked as revoked
        too.
        """
        return replace(self._cosigner, revoked={*revoked, *self._cosigner.revoked})


def sign_for_governance[T](
    home: Backend, topology: Topology, document: T, trusted: Iterable[KeyEntry], *, revoked: Collection[str]
) -> T:
    """Return the document signed with each of the backend's governance keys that is in ``trusted`` and not revoked.

    This includes keys that have been removed from the World's spec, because the active directory trusts them until the
    next one replaces it.
    """
    usable_key_ids = [key.key_id for key in trusted if key.key_id not in revoked]
    for signer in governance_signers(home, topology):
        if signer.key_id in usable_key_ids:
            document = add_signature(document, signer)
    return document


def governance_signers(home: HasSigners, topology: Topology) -> list[Ed25519Signer]:
    """Return all private governance keys that the backend has, of all generations."""
    governance = [key.name for key in topology.keys if key.spec.purpose == "Governance"]
    return [signer for name in governance for signer in home.signers(name).values()]


def create_genesis(
    home: Backend,
    topology: Topology,
    peer_ids: Mapping[str, str],
    *,
    now_ms: int,
    modules: Sequence[GenesisModule] = (),
) -> Genesis | None:
    """Build a world's genesis, and sign it with all governance signatures that are available.

    ``peer_ids`` are the validators' network identities, by node name. Return None if a key or an identity does not
    exist yet. If governance keys are held offline, the result may still need signatures, and the caller must store it
    as a draft.
    """
    rings = {name: home.ring(name) for name in (*topology.governance_keys, *(node.key for node in topology.members))}
    keys = {name: ring.newest for name, ring in rings.items() if ring.newest is not None}
    if len(keys) < len(rings) or any(node.name not in peer_ids for node in topology.members):
        return None
    genesis = build_genesis(topology, peer_ids, keys, created_at_ms=now_ms, modules=modules)
    held = {signer.key_id: signer for name in topology.governance_keys for signer in home.signers(name).values()}
    signers = [held[key.key_id] for name in topology.governance_keys if (key := keys[name]).key_id in held]
    if len(signers) >= genesis.directory.governance_threshold or len(signers) == len(topology.governance_keys):
        return sign_genesis(genesis, signers)
    stored_drafts = read_stored_drafts(home)
    for stored in stored_drafts:
        # Key holders may already be signing this draft. Reuse its timestamp so that their signatures stay valid, but
        # only if everything else still matches the current manifests.
        if isinstance(stored.document, Genesis):
            drafted_at_ms = stored.document.created_at_ms
            candidate = build_genesis(topology, peer_ids, keys, created_at_ms=drafted_at_ms, modules=modules)
            if same_document(Draft(document=candidate), stored):
                genesis = candidate
    draft = draft_of_genesis(home, topology, genesis)
    draft = functools.reduce(Draft.merged, stored_drafts, draft)
    draft = functools.reduce(Draft.signed, signers, draft)
    return cast("Genesis", draft.document)


def draft_of_genesis(home: Backend, topology: Topology, genesis: Genesis) -> Draft:
    """Wrap a genesis in a draft for key holders to sign, labeled with the names of the governance keys."""
    return Draft(document=genesis, names=governance_names(home, topology)[0])


def merge_stored_signatures(home: Backend, topology: Topology, draft: Draft) -> Draft:
    """Return the draft with the signatures from its stored copies added, and labeled with the governance key names."""
    draft = replace(draft, names=governance_names(home, topology)[0])
    return functools.reduce(Draft.merged, read_stored_drafts(home), draft)


def governance_names(home: Backend, topology: Topology) -> tuple[dict[str, str], set[str]]:
    """Return a map from governance key ID to MembershipKey name, and the IDs of the keys that are held offline.

    A key is offline if the backend knows its public key but does not have the private key. A lost key appears in
    neither result, because the backend has no record of it.
    """
    rings = {key.name: home.ring(key.name) for key in topology.keys if key.spec.purpose == "Governance"}
    names = {entry.key_id: name for name, ring in rings.items() for entry in ring.generations}
    return names, names.keys() - {signer.key_id for name in rings for signer in home.signers(name).values()}


def read_stored_drafts(home: Backend) -> list[Draft]:
    """Parse and return the backend's stored drafts. Log and skip files that are not valid drafts."""
    drafts = []
    for name, data in sorted(home.unsigned().items()):
        try:
            drafts.append(read_draft(data, file=name))
        except InvalidField as error:
            log.warning("%s", error)
    return drafts
