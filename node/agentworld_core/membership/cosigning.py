"""The policy by which a party of a shared world co-signs governance documents automatically.

The party's control plane signs three kinds of documents without asking its administrator:

1. A *self-service change*, once the party concerned has signed it. This is a change to that party's own keys, peer ids
   or addresses, or the revocation of a key that only this party has ever listed. It leaves the voting weights and the
   threshold unchanged.
2. The directory that admits this party, once its nodes are in sync. Admitting an unreachable party could cost the
   quorum.
3. A change that this party's administrator has already signed, rebased onto the active directory after self-service
   changes took its epoch.

Everything else needs manual approval. Any peer can send documents, so each is validated against the active membership
directory, and not against one that its sender supplies.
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
from agentworld_core.membership.drafts import WAITS_MS, Draft
from agentworld_core.membership.parties import (
    address_of,
    check_shares,
    governance_keys,
    key_names,
    labelled,
    parties,
    party_of,
    seats,
)
from agentworld_core.messages import MAX_REVOKED, Directory, Genesis, Member, Revocation
from agentworld_core.signing import Signer, unsigned

_CLOCKS_DIFFER_MS = 3_600_000


@dataclass(frozen=True)
class History:
    """Facts accumulated over all membership directories of a world.

    ``owners`` maps each key id that was ever trusted to its party, or to an empty string if several parties have listed
    it. ``seats_since`` is the last epoch that changed the voting configuration (see ``voting_config``).
    """

    owners: Mapping[str, str] = field(default_factory=dict)
    seats_since: int = 0

    def then(self, before: Directory | None, directory: Directory) -> History:
        """Return the history extended by ``directory``. ``before`` is its predecessor, or None if there is none."""
        owners = dict(self.owners)
        for member in directory.members:
            party = party_of(member)
            for key_id in (governance_of(member), *(key.key_id for key in member.keys)) if party else ():
                owners[key_id] = party if owners.get(key_id, party) == party else ""
        same = before is not None and seats(before) == seats(directory)
        return History(owners, self.seats_since if same else directory.epoch)


@dataclass(frozen=True, kw_only=True)
class Cosigner:
    """Decides which governance documents one party signs, stores and gossips, from a snapshot of its state.

    ``current`` is the active directory, and ``revoked`` holds the ids of all keys with a verified revocation.
    ``signers`` are the party's governance keys; the list is empty while the party must not change anything. ``key_ids``
    are the ids of all keys that it has ever held, and ``peer_ids`` those of its validators.
    """

    party: str
    current: Directory
    history: History
    revoked: Collection[str]
    signers: Sequence[Signer]
    key_ids: Collection[str]
    peer_ids: Collection[str]
    now_ms: int

    def draft(self, document: Directory | Revocation, copies: Sequence[Draft] = ()) -> Draft:
        """Build the draft of a document against the active directory, with the signatures from matching ``copies``."""
        names = (key_names(document) if isinstance(document, Directory) else {}) | key_names(self.current)
        names = {key_id: party for key_id, party in self.history.owners.items() if key_id == _key_of(document)} | names
        draft = Draft(document=document, current=self.current, revoked=tuple(sorted(self.revoked)), names=names)
        bare = unsigned(document)
        return functools.reduce(
            Draft.merged, [draft, *(one for one in copies if unsigned(one.document) == bare)], draft
        )

    def waiting(self, kept: Sequence[Draft], passed: Sequence[Directory | Revocation]) -> list[Draft]:
        """Return the drafts that can still take effect, with this party's signature added where the policy allows.

        ``stored`` are this party's saved drafts, and ``gossiped`` the documents received from its nodes. A stored draft
        that is no longer gossiped is kept only if it is complete or our administrator signed it. Other parties
        therefore cannot fill our storage with documents.
        """
        copies = [*kept, *(Draft(document=document) for document in passed)]
        drafts = [self.draft(document, copies) for document in (*passed, *self._decided_here(kept))]
        fitting = {
            draft.file_name: draft for draft in drafts if self.fits(draft.document) and draft.document.signatures
        }
        # Do not co-sign for a party whose removal we have signed. It could otherwise invalidate the removal again and
        # again, by taking the next epoch for a self-service change.
        leaving = {party for draft in fitting.values() if self._is_signed_here(draft) for party in self._removes(draft)}

        def is_due(draft: Draft) -> bool:
            whose = self.business_of(draft)
            return self._admits_us(draft) or (bool(whose) and leaving.isdisjoint(whose))

        return [self.signed(draft) if is_due(draft) else draft for _, draft in sorted(fitting.items())]

    def decisions(self, drafts: Sequence[Draft]) -> list[Draft]:
        """Return the newest draft of each change that our administrator has signed and that may still take effect.

        The caller stores these even if they are not waiting for signatures, because they may have to be rebased. A
        complete directory can still lose its epoch to another one. A directory that trusts a revoked key becomes
        acceptable again after an epoch has removed that key.
        """
        found: dict[object, Draft] = {}
        for draft in sorted(drafts, key=lambda draft: -draft.current.epoch if draft.current else 0):
            if (again := self._decided(draft)) is not None:
                found.setdefault((str(seats(again)), again.issued_at_ms), draft)
        return list(found.values())

    def proposal(self, wanted: Directory, copies: Sequence[Draft]) -> Draft:
        """Return a draft of ``desired`` as the next directory, signed by this party.

        If ``copies`` has the same proposal with our signature, we reuse its timestamps so that the collected signatures
        stay valid. Raises an AgentWorldError if it is not a valid successor of the active directory.
        """
        begun = [one.document for one in copies if isinstance(one.document, Directory) and self._is_signed_here(one)]
        timed = [dataclasses.replace(wanted, issued_at_ms=i.issued_at_ms, expires_at_ms=i.expires_at_ms) for i in begun]
        same = [one for one, other in zip(timed, begun, strict=True) if one == unsigned(other) and self.fits(one)]
        document = same[0] if same else dataclasses.replace(wanted, expires_at_ms=wanted.issued_at_ms + WAITS_MS)
        check_proposal(self.current, document)
        return self.signed(self.draft(document, copies))

    def signed(self, draft: Draft) -> Draft:
        """Return the draft with the signatures of all of this party's keys that may sign it."""
        signers = [signer for signer in self.signers if draft.may_sign(signer.key_id)]
        return functools.reduce(Draft.signed, signers, draft)

    def offers(self, draft: Draft, passed: Sequence[Directory | Revocation]) -> bool:
        """Return whether this party should gossip the draft now.

        We gossip only drafts that we have signed, and resend them on every reconcile. The exception is another party's
        self-service change: that party resends it, so we send our version only if the nodes do not have it yet.
        """
        is_ours = self.party in (self.business_of(draft) or [self.party])
        return self._is_signed_here(draft) and (is_ours or draft.document not in passed)

    def fits(self, document: Directory | Revocation | Genesis) -> bool:
        """Return whether a document can still take effect, and gives no party too much power.

        A revocation must be new and unexpired. A directory must be a valid successor of the active one, have an
        activation delay, expire within the draft lifetime, and trust no revoked key. A genesis is never acceptable.
        """
        if isinstance(document, Revocation):
            is_new = document.key_id not in self.revoked and self.now_ms < document.revoked_at_ms + WAITS_MS
            return is_new and document.world_id == self.current.world_id
        if isinstance(document, Genesis) or is_expired(document, self.now_ms) or not document.activation_delay:
            return False
        if document.expires_at_ms is None or document.expires_at_ms > self.now_ms + WAITS_MS + _CLOCKS_DIFFER_MS:
            return False
        try:
            check_proposal(self.current, document)
            check_shares(document)
        except AgentWorldError:
            return False
        return trusted_key_ids(document).isdisjoint(self.revoked)

    def business_of(self, draft: Draft) -> list[str]:
        """Return the parties that have signed the draft and for which it is a self-service change.

        An empty result means that the draft needs manual approval.
        """
        document, signed = draft.document, [item.key_id for item in draft.document.signatures]
        keys = governance_keys(self.current)
        signers = [party for party, key_id in keys.items() if key_id in signed and key_id not in self.revoked]
        if isinstance(document, Directory):
            return [party for party in signers if self._changes_only(party, document)]
        # Stop at half of the capacity, so that one party cannot use up the room for revocations. Also exclude
        # governance keys, because a party needs its key to name a replacement.
        key_id = _key_of(document)
        is_usual = len(self.revoked) < MAX_REVOKED // 2 and key_id not in keys.values()
        return [party for party in signers if is_usual and self.history.owners.get(key_id) == party]

    def _changes_only(self, party: str, proposed: Directory) -> bool:
        """Return whether ``proposed`` changes only this party's members and governance key, plus verified
        revocations.
        """
        if any(item.key_id not in self.revoked for item in proposed.revoked):  # includes the active directory's
            return False
        before, after = governance_keys(self.current)[party], governance_keys(proposed).get(party)
        changes = DirectoryChanges(
            members=[*(m for m in self.current.members if party_of(m) != party), *parties(proposed).get(party, ())],
            governance=[
                *(key for key in self.current.governance if key.key_id != before),
                *(key for key in proposed.governance if key.key_id == after),
            ],
            revoked=proposed.revoked,
        )
        return seats(proposed) == seats(self.current) and _like(proposed, self.current, changes) == unsigned(proposed)

    def _admits_us(self, draft: Draft) -> bool:
        """Return whether the draft is a directory that adds this party, with only its own keys and peer ids."""
        if not isinstance(draft.document, Directory) or governance_keys(self.current).get(self.party) in self.key_ids:
            return False
        members = parties(draft.document).get(self.party, ())
        keys = [key_id for member in members for key_id in (governance_of(member), *(k.key_id for k in member.keys))]
        return bool(members) and {*keys} <= {*self.key_ids} and {m.peer_id for m in members} <= {*self.peer_ids}

    def _decided_here(self, kept: Sequence[Draft]) -> Iterator[Directory | Revocation]:
        """Yield the stored documents that are complete or signed by our administrator.

        A directory that was drafted for an earlier epoch is rebased onto the active one and signed again.
        """
        for draft in kept:
            document, then = draft.document, draft.current
            if isinstance(document, Genesis) or then is None:
                continue
            if isinstance(document, Revocation) or then.epoch == self.current.epoch:
                here = self.draft(document)
                if not here.lacks() or (self._is_signed_here(here) and not self.business_of(here)):
                    yield document
            elif then.epoch < self.current.epoch and (again := self._decided(draft)) and self.fits(again):
                yield cast("Directory", self.signed(self.draft(again)).document)

    def _decided(self, draft: Draft) -> Directory | None:
        """Return a directory that our administrator has signed, rebased onto the active directory.

        Returns None for any other draft, and if the change is already applied, superseded or expired, or cannot be
        rebased.
        """
        document, then = draft.document, draft.current
        if not isinstance(document, Directory) or then is None or not self._is_signed_here(draft):
            return None
        if governance_keys(then).get(self.party) not in self.key_ids:
            return None  # the draft admits this party, so our signature was automatic and approves nothing else
        keys = governance_keys(document)
        is_done = any(keys[party] in self.history.owners for party in _replaced(then, document))
        if is_done or then.epoch < self.history.seats_since or is_expired(document, self.now_ms):
            return None
        return _carried_over(document, then, self.current)

    def _is_signed_here(self, draft: Draft) -> bool:
        return any(item.key_id in self.key_ids for item in draft.document.signatures)

    def _removes(self, draft: Draft) -> list[str]:
        """Return the parties that the draft removes, or whose governance key it replaces without their consent."""
        document = draft.document
        if not isinstance(document, Directory):
            return []
        return [*(parties(self.current).keys() - parties(document).keys()), *_replaced(self.current, document)]


def _replaced(before: Directory, after: Directory) -> list[str]:
    """Return the parties whose governance key ``after`` replaces without a signature by the old key."""
    signed, new = [item.key_id for item in after.signatures], governance_keys(after)
    return [party for party, key in governance_keys(before).items() if new.get(party, key) != key and key not in signed]


def _key_of(document: Directory | Revocation | Genesis) -> str:
    return document.key_id if isinstance(document, Revocation) else ""


def _carried_over(document: Directory, then: Directory, now: Directory) -> Directory | None:
    """Rebase ``document``, a successor of ``old_base``, so that it makes the same change on top of ``new_base``.

    The result is unsigned and deterministic, so all parties sign the same bytes and their signatures add up again.
    Returns None if the document needs no manual approval, if the two bases differ in their voting configuration, or if
    rebasing would lose a part of the change.
    """

    def on(base: Directory) -> Directory:
        keys_now, listed = governance_keys(base), {member.member_id: member for member in base.members}

        def newest(member: Member) -> Member:
            party = party_of(member)
            if party not in keys_now or party in _replaced(then, document):
                return member
            known = listed.get(member.member_id) or labelled(
                member, governance=keys_now[party], address=address_of(member)
            )
            return dataclasses.replace(known, weight=member.weight)

        members = [newest(member) for member in document.members]
        named = [governance_of(member) for member in members]
        keys = {key.key_id: key for key in (*document.governance, *base.governance) if key.key_id in named}
        threshold = document.governance_threshold
        changes = DirectoryChanges(members=members, governance=keys.values(), governance_threshold=threshold)
        return _like(document, base, changes)

    is_for_people = seats(document) != seats(then) or _replaced(then, document)
    return on(now) if is_for_people and seats(then) == seats(now) and on(then) == unsigned(document) else None


def _like(document: Directory, base: Directory, changes: DirectoryChanges) -> Directory:
    """Build the successor of ``base`` with these changes, copying the timestamps and the reason from ``document``."""
    found = next_directory(base, changes, now_ms=document.issued_at_ms)
    return dataclasses.replace(found, expires_at_ms=document.expires_at_ms, reason=document.reason)
