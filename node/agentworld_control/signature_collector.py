"""How a home comes by the signatures of governance.

It signs with the keys that it has. Where people keep others, a document waits where all signers find it, and each pass
takes over what they have signed. In a shared world every document lacks some at first: nodes pass it to the other
parties' homes, each of which signs what ``agentworld_core.membership.cosigning`` says.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar, cast

from agentworld_control.backend import Backend, HasSigners
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.membership.cosigning import Cosigner
from agentworld_core.membership.directory import check_next_directory, check_proposal
from agentworld_core.membership.drafts import Draft, read_draft, same_document
from agentworld_core.messages import Directory, Genesis, GenesisModule, KeyEntry, Revocation
from agentworld_core.planning.genesis import build_genesis, sign_genesis
from agentworld_core.planning.membership import may_follow
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer, add_signature

log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Signable = TypeVar("_Signable", Directory, Revocation)


class SignatureCollector:
    """The signatures of one pass, in a world of one home.

    ``earlier`` are the documents that waited after the pass before. Each ``revoked`` has the ids of the keys whose
    revocation is proven by then.
    """

    binds = True
    """Whether a directory that lacks signatures keeps this home from signing another one for its epoch."""

    def __init__(self, home: Backend, topology: Topology, current: Directory, earlier: Sequence[Draft]):
        self._backend = home
        self._topology = topology
        self._current = current
        self._stored_drafts = read_stored_drafts(home)
        self._known_drafts = [*earlier, *self._stored_drafts]

    async def of_others(self, revoked: Collection[str]) -> list[Draft]:
        """Returns the documents that people have put where signers find them, once one of governance has signed."""
        found: dict[str, Draft] = {}
        names, _ = governance_names(self._backend, self._topology)
        for copy in self._stored_drafts:
            document = copy.document
            if isinstance(document, Revocation):
                fits = document.world_id == self._current.world_id and document.key_id not in revoked
            else:
                fits = isinstance(document, Directory) and may_follow(self._current, document, revoked)
            if fits:
                # Who may sign follows from what is in force here, and not by what the file says.
                draft = replace(copy, current=self._current, revoked=tuple(sorted(revoked)), names=names)
                draft = functools.reduce(Draft.merged, self._known_drafts, draft)
                if draft.document.signatures:
                    found.setdefault(draft.file_name, draft)
        return list(found.values())

    def waiting(self, document: Directory | Revocation, revoked: Collection[str]) -> Draft | None:
        """Returns the draft of a document that lacks signatures which keys that are kept elsewhere can give."""
        names, elsewhere = governance_names(self._backend, self._topology)
        draft = Draft(document=document, current=self._current, revoked=tuple(sorted(revoked)), names=names)
        return draft if any(key.key_id in elsewhere for lack in draft.lacks() for key in lack.keys) else None

    def directory(self, unsigned: Directory, revoked: Collection[str]) -> Directory:
        """Returns the signed next epoch; a change of governance needs the signatures of the old keys and the new."""
        trusted = (*self._current.governance, *unsigned.governance)
        proposed = sign_for_governance(self._backend, self._topology, unsigned, trusted, revoked=revoked)
        if self.waiting(proposed, revoked) is None:
            check_next_directory(self._current, proposed)
        else:
            check_proposal(self._current, proposed)  # signatures of offline keys are still to come
        return proposed

    def signed_since(self, pending: Directory, revoked: Collection[str]) -> Directory | None:
        """Returns the stored next epoch with what people have signed since.

        None when they have taken its draft away: another one is made, of what is wished for now.
        """
        draft = self.waiting(pending, revoked)
        if draft is not None and draft.file_name not in self._backend.unsigned():
            return None
        return self._merge_known_signatures(pending, revoked)

    def revocation(self, unsigned: Revocation, wished_ms: int, revoked: Collection[str]) -> Revocation:
        """Returns the signed revocation; its own key signs only where the others do not reach the threshold.

        ``wished_ms`` is the time that the manifest gives it, 0 for none.
        """
        unsigned = replace(unsigned, revoked_at_ms=self._revocation_time(unsigned, wished_ms, revoked))
        sign = functools.partial(sign_for_governance, self._backend, self._topology, unsigned, self._current.governance)
        statement = sign(revoked=[*revoked, unsigned.key_id])
        if len(statement.signatures) < self._current.governance_threshold:
            statement = sign(revoked=revoked)
        return self._merge_known_signatures(statement, revoked)

    async def keep(self, waiting: Sequence[Draft], _statements: Mapping[str, Revocation]) -> None:
        """Leaves these documents where signers find them, and no others."""
        await self._backend.save_unsigned({draft.file_name: draft.encode() for draft in waiting})

    def _revocation_time(self, unsigned: Revocation, wished_ms: int, _revoked: Collection[str]) -> int:
        if wished_ms:
            return wished_ms
        in_progress = self._revocations_in_progress(unsigned)
        return in_progress[0].revoked_at_ms if in_progress else unsigned.revoked_at_ms

    def _revocations_in_progress(self, unsigned: Revocation) -> list[Revocation]:
        """Returns the revocations of the same key that people are signing already: these have a time."""
        documents = [copy.document for copy in self._known_drafts]
        return [item for item in documents if isinstance(item, Revocation) and item.key_id == unsigned.key_id]

    def _merge_known_signatures(self, document: _Signable, revoked: Collection[str]) -> _Signable:
        """Returns a document with the signatures that people have given copies of it, as far as it lacks any."""
        draft = self.waiting(document, revoked)
        if draft is None:
            return document
        return cast("_Signable", functools.reduce(Draft.merged, self._known_drafts, draft).document)


class PartySignatureCollector(SignatureCollector):
    """The same for one party of a shared world, whose ``nodes`` carry documents to the others and back."""

    binds = False  # others propose for the same epoch, and a block decides

    def __init__(
        self, home: Backend, topology: Topology, cosigner: Cosigner, earlier: Sequence[Draft], nodes: Sequence[str]
    ):
        super().__init__(home, topology, cosigner.current, earlier)
        self._cosigner = cosigner
        self._nodes = nodes
        self._gossiped: list[Directory | Revocation] = []
        self._external_drafts: list[Draft] = []

    async def of_others(self, revoked: Collection[str]) -> list[Draft]:
        """Returns what any party offers or a person has signed here, each signed if this home signs it by itself."""
        # What lies here stays until a node says otherwise: a person may be about to sign it.
        heard = [copy.document for copy in self._known_drafts if not isinstance(copy.document, Genesis)]
        for name in self._nodes:
            try:
                self._gossiped += [
                    item for item in await self._backend.client(name).drafts() if item not in self._gossiped
                ]
            except AgentWorldError as error:
                log.warning("the documents that wait at node %s: %s", name, error)
            else:
                heard = self._gossiped
        self._external_drafts = self._cosigner_with(revoked).waiting(self._stored_drafts, heard)
        self._known_drafts += self._external_drafts
        return self._external_drafts

    def waiting(self, document: Directory | Revocation, revoked: Collection[str]) -> Draft | None:
        """Returns the draft of a document that lacks signatures."""
        draft = self._cosigner_with(revoked).draft(document)
        return draft if draft.lacks() else None

    def directory(self, unsigned: Directory, revoked: Collection[str]) -> Directory:
        """Returns the next epoch as this party proposes it."""
        return cast("Directory", self._cosigner_with(revoked).proposal(unsigned, self._known_drafts).document)

    async def keep(self, waiting: Sequence[Draft], statements: Mapping[str, Revocation]) -> None:
        """Keeps what people have decided here too, and has the nodes pass on what was signed here."""
        cosigner = self._cosigner_with(statements)
        await super().keep([*cosigner.decisions([*self._external_drafts, *self._stored_drafts]), *waiting], statements)
        offered = [draft.document for draft in waiting if cosigner.offers(draft, self._gossiped)]
        # Nodes take no second revocation of a key, so a home that still collects signatures for one gets them this way.
        begun = [item.key_id for item in self._gossiped if isinstance(item, Revocation)]
        offered += [item for key_id, item in statements.items() if key_id in begun and item not in self._gossiped]
        for document in [item for item in offered if not isinstance(item, Genesis)]:
            for name in self._nodes:
                try:
                    await self._backend.client(name).offer_draft(document)
                except AgentWorldError as error:
                    # A node that is a block ahead refuses it, and one of an earlier release passes nothing on.
                    log.debug("node %s passes no document on: %s", name, error)

    def _revocation_time(self, unsigned: Revocation, _wished_ms: int, revoked: Collection[str]) -> int:
        # From its time on it waits for the others, whatever the manifest says; then it is made anew.
        own = [item for item in self._revocations_in_progress(unsigned) if item.requester_id == unsigned.requester_id]
        return next(filter(self._cosigner_with(revoked).fits, own), unsigned).revoked_at_ms

    def _cosigner_with(self, revoked: Collection[str]) -> Cosigner:
        return replace(self._cosigner, revoked={*revoked, *self._cosigner.revoked})


def sign_for_governance(
    home: Backend, topology: Topology, document: _T, trusted: Iterable[KeyEntry], *, revoked: Collection[str]
) -> _T:
    """Returns the document signed with every governance key of the home that is trusted and not revoked.

    Keys that the World no longer names sign too: the directory in force trusts them until the next one.
    """
    wanted = [key.key_id for key in trusted if key.key_id not in revoked]
    for signer in governance_signers(home, topology):
        if signer.key_id in wanted:
            document = add_signature(document, signer)
    return document


def governance_signers(home: HasSigners, topology: Topology) -> list[Ed25519Signer]:
    """Returns the governance keys of which the home has the private half."""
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
    """Returns the genesis of a world with all signatures that there are, None while a key or an identity is missing.

    Where governance keys are kept elsewhere it may lack some: it is then to wait as a ``Draft``.
    """
    rings = {name: home.ring(name) for name in (*topology.governance_keys, *(node.key for node in topology.members))}
    keys = {name: ring.newest for name, ring in rings.items() if ring.newest is not None}
    if len(keys) < len(rings) or any(node.name not in peer_ids for node in topology.members):
        return None
    built = build_genesis(topology, peer_ids, keys, created_at_ms=now_ms, modules=modules)
    held = {signer.key_id: signer for name in topology.governance_keys for signer in home.signers(name).values()}
    signers = [held[key.key_id] for name in topology.governance_keys if (key := keys[name]).key_id in held]
    if len(signers) >= built.directory.governance_threshold or len(signers) == len(topology.governance_keys):
        return sign_genesis(built, signers)
    copies = read_stored_drafts(home)
    for copy in copies:
        # People may be signing it already; then it has a time. All else has to be what is wished for now.
        if isinstance(copy.document, Genesis):
            begun_ms = copy.document.created_at_ms
            begun = build_genesis(topology, peer_ids, keys, created_at_ms=begun_ms, modules=modules)
            if same_document(Draft(document=begun), copy):
                built = begun
    draft = draft_of_genesis(home, topology, built)
    draft = functools.reduce(Draft.merged, copies, draft)
    draft = functools.reduce(Draft.signed, signers, draft)
    return cast("Genesis", draft.document)


def draft_of_genesis(home: Backend, topology: Topology, genesis: Genesis) -> Draft:
    """Returns a genesis as people get it to sign."""
    return Draft(document=genesis, names=governance_names(home, topology)[0])


def merge_stored_signatures(home: Backend, topology: Topology, draft: Draft) -> Draft:
    """Returns a document as people get it to sign, with the signatures that have come."""
    draft = replace(draft, names=governance_names(home, topology)[0])
    return functools.reduce(Draft.merged, read_stored_drafts(home), draft)


def governance_names(home: Backend, topology: Topology) -> tuple[dict[str, str], set[str]]:
    """Returns the MembershipKey of each governance key by key id, and the ids of those whose private half is not here.

    A key that is lost is not among them: nothing is known of it any more.
    """
    rings = {key.name: home.ring(key.name) for key in topology.keys if key.spec.purpose == "Governance"}
    names = {entry.key_id: name for name, ring in rings.items() for entry in ring.generations}
    return names, names.keys() - {signer.key_id for name in rings for signer in home.signers(name).values()}


def read_stored_drafts(home: Backend) -> list[Draft]:
    """Returns what lies where documents wait for signatures, without files that are something else."""
    found = []
    for name, data in sorted(home.unsigned().items()):
        try:
            found.append(read_draft(data, file=name))
        except InvalidField as error:
            log.warning("%s", error)
    return found
