"""What the home of a party signs by itself, and which documents it keeps waiting.

1. What is one party's own business, once that party has signed it: its keys, identities and addresses, and the
   revocation of a key that was always its own. Votes and threshold stay as they are by that.
2. The directory that admits this party, once its nodes are in step: an absent newcomer could cost the quorum.
3. What a person has signed here, once more, when the own business of parties has come between.

Everything else is for people. Documents come from anybody, so each is judged by the directory in force alone.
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
    """What the directories of a world tell together.

    ``owners`` has the party of each key that was ever trusted, an empty name where two have listed it. ``seats_since``
    is the last epoch that changed members, weights or rules.
    """

    owners: Mapping[str, str] = field(default_factory=dict)
    seats_since: int = 0

    def then(self, before: Directory | None, directory: Directory) -> History:
        """Returns the history with one epoch more."""
        owners = dict(self.owners)
        for member in directory.members:
            party = party_of(member)
            for key_id in (governance_of(member), *(key.key_id for key in member.keys)) if party else ():
                owners[key_id] = party if owners.get(key_id, party) == party else ""
        same = before is not None and seats(before) == seats(directory)
        return History(owners, self.seats_since if same else directory.epoch)


@dataclass(frozen=True, kw_only=True)
class Cosigner:
    """The home of a party at one moment.

    ``signers`` are its governance keys, none while it is to change nothing; ``key_ids`` those of all keys that it has
    had, and ``peer_ids`` the identities of its validators. ``revoked`` are the key ids whose revocation is proven.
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
        """Returns a document as people get it to sign, with the signatures of its copies."""
        names = (key_names(document) if isinstance(document, Directory) else {}) | key_names(self.current)
        names = {key_id: party for key_id, party in self.history.owners.items() if key_id == _key_of(document)} | names
        draft = Draft(document=document, current=self.current, revoked=tuple(sorted(self.revoked)), names=names)
        bare = unsigned(document)
        return functools.reduce(
            Draft.merged, [draft, *(one for one in copies if unsigned(one.document) == bare)], draft
        )

    def waiting(self, kept: Sequence[Draft], passed: Sequence[Directory | Revocation]) -> list[Draft]:
        """Returns the documents that wait or are complete, each signed if this home signs it by itself.

        ``kept`` lie here, and ``passed`` come from the nodes. Only what a person has signed here stays when nobody else
        offers it any more, so no other party can fill this home with documents.
        """
        copies = [*kept, *(Draft(document=document) for document in passed)]
        drafts = [self.draft(document, copies) for document in (*passed, *self._decided_here(kept))]
        fitting = {
            draft.file_name: draft for draft in drafts if self.fits(draft.document) and draft.document.signatures
        }
        # Who is about to be removed could otherwise void that document again and again, by epochs of its own.
        leaving = {party for draft in fitting.values() if self._is_signed_here(draft) for party in self._removes(draft)}

        def is_due(draft: Draft) -> bool:
            whose = self.business_of(draft)
            return self._admits_us(draft) or (bool(whose) and leaving.isdisjoint(whose))

        return [self.signed(draft) if is_due(draft) else draft for _, draft in sorted(fitting.items())]

    def decisions(self, drafts: Sequence[Draft]) -> list[Draft]:
        """Returns the newest copy of each change of seats that is signed here and may still come to count.

        It is kept also while it does not wait: when it is complete, another epoch may yet be first, and when it trusts
        a key that has been revoked, an epoch without that key is to come.
        """
        found: dict[object, Draft] = {}
        for draft in sorted(drafts, key=lambda draft: -draft.current.epoch if draft.current else 0):
            if (again := self._decided(draft)) is not None:
                found.setdefault((str(seats(again)), again.issued_at_ms), draft)
        return list(found.values())

    def proposal(self, wanted: Directory, copies: Sequence[Draft]) -> Draft:
        """Returns the next directory that this home wants, signed; with the times of the same one, if it waits."""
        begun = [one.document for one in copies if isinstance(one.document, Directory) and self._is_signed_here(one)]
        timed = [dataclasses.replace(wanted, issued_at_ms=i.issued_at_ms, expires_at_ms=i.expires_at_ms) for i in begun]
        same = [one for one, other in zip(timed, begun, strict=True) if one == unsigned(other) and self.fits(one)]
        document = same[0] if same else dataclasses.replace(wanted, expires_at_ms=wanted.issued_at_ms + WAITS_MS)
        check_proposal(self.current, document)
        return self.signed(self.draft(document, copies))

    def signed(self, draft: Draft) -> Draft:
        """Returns a draft with the signatures of the keys here that may sign it."""
        signers = [signer for signer in self.signers if draft.may_sign(signer.key_id)]
        return functools.reduce(Draft.signed, signers, draft)

    def offers(self, draft: Draft, passed: Sequence[Directory | Revocation]) -> bool:
        """True when nodes are to hear of a document now. Another party's own business that party keeps alive itself."""
        is_ours = self.party in (self.business_of(draft) or [self.party])
        return self._is_signed_here(draft) and (is_ours or draft.document not in passed)

    def fits(self, document: Directory | Revocation | Genesis) -> bool:
        """True when a document can still come into force, and gives no party too much."""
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
        """Returns the parties that have signed a document as their own business; none when it is for people."""
        document, signed = draft.document, [item.key_id for item in draft.document.signatures]
        keys = governance_keys(self.current)
        signers = [party for party, key_id in keys.items() if key_id in signed and key_id not in self.revoked]
        if isinstance(document, Directory):
            return [party for party in signers if self._changes_only(party, document)]
        # One party is not to use up the room for revocations. Without its governance key it could name no other.
        key_id = _key_of(document)
        is_usual = len(self.revoked) < MAX_REVOKED // 2 and key_id not in keys.values()
        return [party for party in signers if is_usual and self.history.owners.get(key_id) == party]

    def _changes_only(self, party: str, proposed: Directory) -> bool:
        """True when a directory is the one in force but for members and key of a party, and proven revocations."""
        if any(item.key_id not in self.revoked for item in proposed.revoked):  # those in force are among them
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
        """True for a directory that brings this party in as it is."""
        if not isinstance(draft.document, Directory) or governance_keys(self.current).get(self.party) in self.key_ids:
            return False
        members = parties(draft.document).get(self.party, ())
        keys = [key_id for member in members for key_id in (governance_of(member), *(k.key_id for k in member.keys))]
        return bool(members) and {*keys} <= {*self.key_ids} and {m.peer_id for m in members} <= {*self.peer_ids}

    def _decided_here(self, kept: Sequence[Draft]) -> Iterator[Directory | Revocation]:
        """Yields the documents that are complete or that a person has signed here, on top of the directory in force."""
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
        """Returns a change that a person has signed here on top of the directory in force; None once it is over."""
        document, then = draft.document, draft.current
        if not isinstance(document, Directory) or then is None or not self._is_signed_here(draft):
            return None
        if governance_keys(then).get(self.party) not in self.key_ids:
            return None  # no person has signed that: it admits this party, whatever else it does
        keys = governance_keys(document)
        is_done = any(keys[party] in self.history.owners for party in _replaced(then, document))
        if is_done or then.epoch < self.history.seats_since or is_expired(document, self.now_ms):
            return None
        return _carried_over(document, then, self.current)

    def _is_signed_here(self, draft: Draft) -> bool:
        return any(item.key_id in self.key_ids for item in draft.document.signatures)

    def _removes(self, draft: Draft) -> list[str]:
        document = draft.document
        if not isinstance(document, Directory):
            return []
        return [*(parties(self.current).keys() - parties(document).keys()), *_replaced(self.current, document)]


def _replaced(before: Directory, after: Directory) -> list[str]:
    """Returns the parties that get another governance key without the signature of the one they have."""
    signed, new = [item.key_id for item in after.signatures], governance_keys(after)
    return [party for party, key in governance_keys(before).items() if new.get(party, key) != key and key not in signed]


def _key_of(document: Directory | Revocation | Genesis) -> str:
    return document.key_id if isinstance(document, Revocation) else ""


def _carried_over(document: Directory, then: Directory, now: Directory) -> Directory | None:
    """Returns the directory that makes the same change of seats on top of a later one; None where there is none.

    Every home comes to the same bytes, so their signatures add up again.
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
    """Returns the successor of a directory by these changes, with the times and the reason of a document."""
    found = next_directory(base, changes, now_ms=document.issued_at_ms)
    return dataclasses.replace(found, expires_at_ms=document.expires_at_ms, reason=document.reason)
