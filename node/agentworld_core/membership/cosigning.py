"""The policy by which a party of a shared world co-signs governance documents automatically.

A governance document is a new membership directory or a key revocation. The party's control plane signs three kinds of
them without asking its administrator:

1. A *self-service change*, once the party concerned has signed it. This is a change to that party's own keys, peer ids
   or addresses, or the revocation of a key that only this party has ever listed. It leaves the voting weights and the
   threshold unchanged.
2. The directory that admits this party, once its nodes are in sync. Admitting an unreachable party could cost the
   quorum.
3. A change that this party's administrator has already signed, but that a self-service change has overtaken. It is
   rebased onto the directory that is now active, and signed again.

Everything else needs manual approval: a signature, or a manifest that asks for exactly that change. Any peer can send
documents, so each is validated against the active membership directory, and not against one that its sender supplies.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field
from typing import cast

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_proposal,
    governance_of,
    is_expired,
    next_directory,
    trusted_key_ids,
)
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft
from agentworld_core.membership.omitted import NONE_OMITTED, OmittedRevocations, revocation_limit
from agentworld_core.membership.parties import (
    address_of,
    check_party_limits,
    governance_keys,
    key_names,
    members_by_party,
    party_of,
    voting_config,
    with_party_labels,
)
from agentworld_core.messages import Directory, Genesis, Member, Revocation
from agentworld_core.signing import Signer, unsigned

_MAX_CLOCK_SKEW_MS = 3_600_000


@dataclass(frozen=True)
class MembershipHistory:
    """Facts accumulated over all membership directories of a world.

    ``owners`` maps each key id that was ever trusted to its party, or to an empty string if several parties have listed
    it. ``seats_since`` is the last epoch that changed the members, their weights, the governance threshold, the fault
    model or the protocol version. ``key_ids`` has all keys that were ever trusted, also in a world without parties.
    ``member_ids`` has all validators that were ever members. ``replaced`` has the ids of the governance keys that were
    dropped, and of the keys and network identities that a member gave up while it stayed a member.
    """

    owners: Mapping[str, str] = field(default_factory=dict)
    seats_since: int = 0
    key_ids: frozenset[str] = frozenset()
    omitted: OmittedRevocations = NONE_OMITTED
    member_ids: frozenset[str] = frozenset()
    replaced: frozenset[str] = frozenset()

    def then(self, before: Directory | None, directory: Directory) -> MembershipHistory:
        """Return the history extended by ``directory``. ``before`` is its predecessor, or None if there is none."""
        owners = dict(self.owners)
        for member in directory.members:
            party = party_of(member)
            if not party:
                continue
            for key_id in (governance_of(member), *(key.key_id for key in member.keys)):
                owners[key_id] = party if owners.get(key_id, party) == party else ""
        is_unchanged = before is not None and voting_config(before) == voting_config(directory)
        trusted = trusted_key_ids(directory)
        return MembershipHistory(
            owners,
            self.seats_since if is_unchanged else directory.epoch,
            self.key_ids if trusted <= self.key_ids else self.key_ids | trusted,
            self.omitted if before is None else self.omitted.after(before, directory),
            self.member_ids.union(member.member_id for member in directory.members),
            _with_replaced(self.replaced, before, directory),
        )

    def has_used(self, party: str, key_id: str) -> bool:
        """Return whether a key was ever trusted for this party. ``party`` is empty in a world without parties."""
        return key_id in self.key_ids and self.owners.get(key_id, "") == party


def _with_replaced(replaced: frozenset[str], before: Directory | None, directory: Directory) -> frozenset[str]:
    """Add the ids that ``directory`` replaces, and remove the ones that it lists, which the user has brought back."""
    if before is None:
        return replaced
    staying = {member.member_id for member in directory.members}
    former = {key.key_id for key in before.governance}
    for member in before.members:
        if member.member_id in staying:
            former |= {member.peer_id, *(key.key_id for key in member.keys)}
    listed = {*trusted_key_ids(directory), *(member.peer_id for member in directory.members)}
    if former <= listed and listed.isdisjoint(replaced):
        return replaced  # a world may have thousands of epochs, so the set is copied only if it changes
    return (replaced | former) - listed


@dataclass(frozen=True, kw_only=True)
class Cosigner:
    """Decides which governance documents one party signs, stores and gossips, from a snapshot of its state.

    ``current`` is the active directory, and ``revoked`` holds the ids of all keys with a verified revocation.
    ``signers`` are the party's governance keys; the list is empty while the party must not change anything. ``key_ids``
    are the ids of all keys that it has ever held, and ``peer_ids`` those of its validators.
    """

    party: str
    current: Directory
    history: MembershipHistory
    revoked: Collection[str]
    signers: Sequence[Signer]
    key_ids: Collection[str]
    peer_ids: Collection[str]
    now_ms: int

    def build_draft(self, document: Directory | Revocation, copies: Sequence[Draft] = ()) -> Draft:
        """Wrap a document in a ``Draft``, which tracks its signatures against the active membership directory.

        The valid signatures from any ``copies`` of the same document are merged in.
        """
        proposed_names = key_names(document) if isinstance(document, Directory) else {}
        revoked_key_id = _revoked_key_id(document)
        owner_names = {key_id: party for key_id, party in self.history.owners.items() if key_id == revoked_key_id}
        names = owner_names | proposed_names | key_names(self.current)
        draft = Draft(document=document, current=self.current, revoked=tuple(sorted(self.revoked)), names=names)
        unsigned_document = unsigned(document)
        matching = [copy for copy in copies if unsigned(copy.document) == unsigned_document]
        # Merging the draft with itself drops its invalid signatures, even if there are no copies.
        return functools.reduce(Draft.merged, [draft, *matching], draft)

    def pending_drafts(self, stored: Sequence[Draft], gossiped: Sequence[Directory | Revocation]) -> list[Draft]:
        """Return the drafts that can still take effect, with this party's signature added where the policy allows.

        ``stored`` are this party's saved drafts, and ``gossiped`` the documents received from its nodes. A stored draft
        that is no longer gossiped is kept only if it is complete or our administrator signed it. Other parties
        therefore cannot fill our storage with documents.
        """
        copies = [*stored, *(Draft(document=document) for document in gossiped)]
        drafts = [self.build_draft(document, copies) for document in (*gossiped, *self._retained_documents(stored))]
        acceptable = {
            draft.file_name: draft
            for draft in drafts
            if self.is_acceptable(draft.document) and draft.document.signatures
        }
        # Do not co-sign for a party whose removal we have signed. It could otherwise invalidate the removal again and
        # again, by taking the next epoch for a self-service change.
        leaving = {
            party
            for draft in acceptable.values()
            if self._is_signed_by_us(draft)
            for party in self._removed_parties(draft)
        }

        def should_sign(draft: Draft) -> bool:
            owners = self.self_service_parties(draft)
            return self._admits_us(draft) or (bool(owners) and leaving.isdisjoint(owners))

        return [self.sign(draft) if should_sign(draft) else draft for _, draft in sorted(acceptable.items())]

    def approved_changes(self, drafts: Sequence[Draft]) -> list[Draft]:
        """Return the newest draft of each membership change that our party has signed and that may still take effect.

        A change has several drafts if it was rebased, which means rewritten on top of a later membership directory.

        The caller stores these drafts even if they need no more signatures, because they may have to be rebased onto a
        later directory. This happens in two cases. Another directory may be committed first for the same epoch. Or the
        draft trusts a key that has since been revoked, and must wait for an epoch that removes that key.
        """
        newest: dict[object, Draft] = {}
        for draft in sorted(drafts, key=lambda draft: -draft.current.epoch if draft.current else 0):
            if (rebased := self._rebase_approved(draft)) is not None:
                newest.setdefault((str(voting_config(rebased)), rebased.issued_at_ms), draft)
        return list(newest.values())

    def propose(self, desired: Directory, copies: Sequence[Draft]) -> Draft:
        """Return a draft of ``desired`` as the next directory, signed by this party.

        If ``copies`` has the same proposal by any party, we reuse its timestamps so that the signatures add up. Raises
        an AgentWorldError if it is not a valid successor of the active directory.
        """
        matching = [
            copy
            for copy in (draft.document for draft in copies)
            if isinstance(copy, Directory)
            and dataclasses.replace(desired, issued_at_ms=copy.issued_at_ms, expires_at_ms=copy.expires_at_ms)
            == unsigned(copy)
            and self.is_acceptable(copy)
        ]
        if matching:
            # Parties that have proposed the same change at the same time must all settle on one of their drafts.
            document = unsigned(
                max(matching, key=lambda copy: (len(copy.signatures), copy.expires_at_ms, copy.issued_at_ms))
            )
        else:
            document = dataclasses.replace(desired, expires_at_ms=desired.issued_at_ms + DRAFT_LIFETIME_MS)
        check_proposal(self.current, document, omitted=self.history.omitted)
        return self.sign(self.build_draft(document, copies))

    def sign(self, draft: Draft) -> Draft:
        """Return the draft with the signatures of all of this party's keys that may sign it."""
        signers = [signer for signer in self.signers if draft.may_sign(signer.key_id)]
        return functools.reduce(Draft.signed, signers, draft)

    def should_broadcast(self, draft: Draft, gossiped: Sequence[Directory | Revocation]) -> bool:
        """Return whether this party should gossip the draft now.

        We gossip only drafts that we have signed, and resend them on every reconcile. The exception is another party's
        change to its own keys or addresses. That party resends it, so we send our version only if it is not among the
        documents that our nodes already have (``gossiped``).
        """
        owners = self.self_service_parties(draft)
        if not self._is_signed_by_us(draft):
            return False
        if owners and self.party not in owners:
            return draft.document not in gossiped
        return True

    def is_acceptable(self, document: Directory | Revocation | Genesis) -> bool:
        """Return whether a document can still take effect, and would not let one party decide alone.

        A revocation must be new and unexpired. A directory must be a valid successor of the active one, have an
        activation delay, and trust no revoked key. It must also expire within the time allowed for collecting
        signatures. A genesis is never acceptable.
        """
        if isinstance(document, Revocation):
            is_new = document.key_id not in self.revoked and self.now_ms < document.revoked_at_ms + DRAFT_LIFETIME_MS
            return is_new and document.key_id not in self.history.omitted and document.world_id == self.current.world_id
        if isinstance(document, Genesis) or is_expired(document, self.now_ms) or not document.activation_delay:
            return False
        latest_expiry_ms = self.now_ms + DRAFT_LIFETIME_MS + _MAX_CLOCK_SKEW_MS
        if document.expires_at_ms is None or document.expires_at_ms > latest_expiry_ms:
            return False
        try:
            check_proposal(self.current, document, omitted=self.history.omitted)
            check_party_limits(document)
        except AgentWorldError:
            return False
        return trusted_key_ids(document).isdisjoint(self.revoked)

    def self_service_parties(self, draft: Draft) -> list[str]:
        """Return the parties that have signed the draft and whose own keys, peer ids or addresses are all it changes.

        The other parties co-sign such a *self-service change* automatically. An empty result means that the draft needs
        manual approval.
        """
        document = draft.document
        signer_ids = [item.key_id for item in document.signatures]
        keys = governance_keys(self.current)
        signers = [party for party, key_id in keys.items() if key_id in signer_ids and key_id not in self.revoked]
        if isinstance(document, Directory):
            return [party for party in signers if self._changes_only(party, document)]
        # Stop at half of the capacity, so that one party cannot use up the room for revocations. Also exclude
        # governance keys, because a party needs its key to name a replacement.
        key_id = _revoked_key_id(document)
        revoked_count = len(self.revoked) + len(self.history.omitted)
        is_routine = revoked_count < revocation_limit(self.current) // 2 and key_id not in keys.values()
        return [party for party in signers if is_routine and self.history.owners.get(key_id) == party]

    def _changes_only(self, party: str, proposed: Directory) -> bool:
        """Return whether the directory ``proposed`` changes nothing but the keys and member entries of ``party``.

        It may also list revocations that we have verified. It must not add or remove members, or change any weight.
        """
        # ``self.revoked`` includes the revocations that the active directory already lists.
        if any(item.key_id not in self.revoked for item in proposed.revoked):
            return False
        before, after = governance_keys(self.current)[party], governance_keys(proposed).get(party)
        changes = DirectoryChanges(
            members=[
                *(m for m in self.current.members if party_of(m) != party),
                *members_by_party(proposed).get(party, ()),
            ],
            governance=[
                *(key for key in self.current.governance if key.key_id != before),
                *(key for key in proposed.governance if key.key_id == after),
            ],
            revoked=proposed.revoked,
        )
        if voting_config(proposed) != voting_config(self.current):
            return False
        return _build_successor(proposed, self.current, changes) == unsigned(proposed)

    def _admits_us(self, draft: Draft) -> bool:
        """Return whether the draft is a directory that adds this party, with only its own keys and peer ids."""
        if not isinstance(draft.document, Directory) or governance_keys(self.current).get(self.party) in self.key_ids:
            return False
        members = members_by_party(draft.document).get(self.party, ())
        keys = [key_id for member in members for key_id in (governance_of(member), *(k.key_id for k in member.keys))]
        return bool(members) and {*keys} <= {*self.key_ids} and {m.peer_id for m in members} <= {*self.peer_ids}

    def _retained_documents(self, stored: Sequence[Draft]) -> Iterator[Directory | Revocation]:
        """Yield the stored documents that are complete or signed by our administrator.

        A directory that was drafted for an earlier epoch is rebased onto the active one and signed again.
        """
        for draft in stored:
            document, base = draft.document, draft.current
            if isinstance(document, Genesis) or base is None:
                continue
            if isinstance(document, Revocation) or base.epoch == self.current.epoch:
                current_draft = self.build_draft(document)
                if not current_draft.lacks() or self._is_manually_approved(current_draft):
                    yield document
            elif base.epoch < self.current.epoch:
                rebased = self._rebase_approved(draft)
                if rebased is not None and self.is_acceptable(rebased):
                    yield cast("Directory", self.sign(self.build_draft(rebased)).document)

    def _rebase_approved(self, draft: Draft) -> Directory | None:
        """Return a directory that our administrator has signed, rebased onto the active directory.

        Returns None for any other draft, and if the change is already applied, superseded or expired, or cannot be
        rebased.
        """
        document, base = draft.document, draft.current
        if not isinstance(document, Directory) or base is None or not self._is_signed_by_us(draft):
            return None
        if governance_keys(base).get(self.party) not in self.key_ids:
            return None  # the draft admits this party, so our signature was automatic and approves nothing else
        keys = governance_keys(document)
        is_applied = any(keys[party] in self.history.owners for party in _parties_with_replaced_key(base, document))
        if is_applied or base.epoch < self.history.seats_since or is_expired(document, self.now_ms):
            return None
        return _rebase(document, base, self.current)

    def _is_signed_by_us(self, draft: Draft) -> bool:
        return any(item.key_id in self.key_ids for item in draft.document.signatures)

    def _is_manually_approved(self, draft: Draft) -> bool:
        """Return whether this party has signed a draft that needs manual approval.

        Every draft needs it, except for a party's change to its own keys, peer ids or addresses.
        """
        return self._is_signed_by_us(draft) and not self.self_service_parties(draft)

    def _removed_parties(self, draft: Draft) -> list[str]:
        """Return the parties that the draft removes, or whose governance key it replaces without their consent."""
        document = draft.document
        if not isinstance(document, Directory):
            return []
        return [
            *(members_by_party(self.current).keys() - members_by_party(document).keys()),
            *_parties_with_replaced_key(self.current, document),
        ]


def _parties_with_replaced_key(before: Directory, after: Directory) -> list[str]:
    """Return the parties whose governance key ``after`` replaces without a signature by the old key."""
    signer_ids = [item.key_id for item in after.signatures]
    new_keys = governance_keys(after)
    return [
        party
        for party, key in governance_keys(before).items()
        if new_keys.get(party, key) != key and key not in signer_ids
    ]


def _revoked_key_id(document: Directory | Revocation | Genesis) -> str:
    return document.key_id if isinstance(document, Revocation) else ""


def _rebase(document: Directory, old_base: Directory, new_base: Directory) -> Directory | None:
    """Rebase ``document``, a successor of ``old_base``, so that it makes the same change on top of ``new_base``.

    The result is unsigned and deterministic, so all parties sign the same bytes and their signatures add up again.
    Returns None in three cases:

    - The document is a routine change that needs no manual approval.
    - The bases differ in their members, weights, governance threshold, fault model or protocol version.
    - Rebasing would lose a part of the change.
    """

    def rebase_onto(base: Directory) -> Directory:
        base_keys = governance_keys(base)
        base_members = {member.member_id: member for member in base.members}

        def rebase_member(member: Member) -> Member:
            party = party_of(member)
            if party not in base_keys or party in _parties_with_replaced_key(old_base, document):
                return member
            base_member = base_members.get(member.member_id) or with_party_labels(
                member, governance=base_keys[party], address=address_of(member)
            )
            return dataclasses.replace(base_member, weight=member.weight)

        members = [rebase_member(member) for member in document.members]
        governance_key_ids = [governance_of(member) for member in members]
        keys = {key.key_id: key for key in (*document.governance, *base.governance) if key.key_id in governance_key_ids}
        changes = DirectoryChanges(
            members=members,
            governance=keys.values(),
            governance_threshold=document.governance_threshold,
            rules=document.rules,
        )
        return _build_successor(document, base, changes)

    changes_voting = voting_config(document) != voting_config(old_base)
    if not changes_voting and not _parties_with_replaced_key(old_base, document):
        return None
    if voting_config(old_base) != voting_config(new_base):
        return None
    # Rebasing onto the original base must reproduce the document. Otherwise it has changes that we would lose.
    if rebase_onto(old_base) != unsigned(document):
        return None
    return rebase_onto(new_base)


def _build_successor(document: Directory, base: Directory, changes: DirectoryChanges) -> Directory:
    """Build the successor of ``base`` with these changes, copying the timestamps and the reason from ``document``."""
    successor = next_directory(base, changes, now_ms=document.issued_at_ms)
    return dataclasses.replace(successor, expires_at_ms=document.expires_at_ms, reason=document.reason)
