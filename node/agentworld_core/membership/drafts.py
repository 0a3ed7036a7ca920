"""Drafts: governance documents that are still collecting their m-of-n signatures.

A draft is passed between signers as a file. Besides the document, it contains the active membership directory, so that
an offline machine can check which keys may sign and what would change. Copies that were signed separately can be
merged.

The hash of a genesis covers its signatures, so a complete genesis never gains or loses one. Directories and revocations
are identified without their signatures, so copies of them with different signatures are interchangeable.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field

from agentworld_core.codec import decode, decode_without_floats, encode, encode_value, schema_number, schema_table
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, Unauthorized
from agentworld_core.membership.directory import check_proposal, governance_changed, is_shared, usable_governance
from agentworld_core.membership.parties import check_party_limits, governance_keys, key_names
from agentworld_core.messages import Directory, Genesis, KeyEntry, KeySignature, Revocation
from agentworld_core.signing import Signer, add_signature, signed_bytes, unsigned, unsigned_id, valid_signatures
from agentworld_core.terminal import printable

DRAFT_LIFETIME_MS = 14 * 24 * 3_600_000
"""The time that a document of a shared world has to collect signatures. Expiry is the only way to withdraw one."""

_SignerGroup = tuple[Sequence[KeyEntry], int]
"""A signer group: its keys, and the number of them that must sign."""


@dataclass(frozen=True)
class Shortfall:
    """The number of signatures that a signer group still needs, and the keys in it that have not signed yet."""

    count: int
    keys: tuple[KeyEntry, ...]


@dataclass(frozen=True, kw_only=True)
class Draft:
    """A governance document with the signatures collected so far, and the context needed to check them.

    ``current`` is the active membership directory, or None for a genesis. ``revoked`` holds the ids of revoked keys,
    which that directory may still list. ``names`` maps key ids to display names from a verified source.
    ``claimed_names`` come from the unsigned part of a file, and are always shown as unverified.
    """

    document: Directory | Revocation | Genesis
    current: Directory | None = None
    revoked: tuple[str, ...] = ()
    names: Mapping[str, str] = field(default_factory=dict)
    claimed_names: Mapping[str, str] = field(default_factory=dict)

    @property
    def file_name(self) -> str:
        """The file name under which the draft is stored. It is the same for all signers."""
        if isinstance(self.document, Genesis):
            return "genesis.cbor"
        # Parties may propose different documents at the same time, so the name includes a hash.
        suffix = f"-{unsigned_id(self.document)[:8]}" if self.is_shared else ""
        if isinstance(self.document, Directory):
            return f"directory-{self.document.epoch}{suffix}.cbor"
        return f"revocation-{self.document.key_id}{suffix}.cbor"

    @property
    def is_shared(self) -> bool:
        """Whether the document belongs to a shared world, which several parties run."""
        directory = self.document.directory if isinstance(self.document, Genesis) else self.current
        return directory is not None and is_shared(directory)

    @property
    def is_final(self) -> bool:
        """Whether the document is a fully signed genesis, whose hash any further signature would change."""
        return isinstance(self.document, Genesis) and not self.lacks()

    @property
    def signer_key_ids(self) -> list[str]:
        """The ids of the keys that have signed the document or, for a genesis, its embedded directory."""
        document = self.document
        first_round = document.directory.signatures if isinstance(document, Genesis) else ()
        return sorted({item.key_id for item in (*first_round, *document.signatures)})

    @property
    def title(self) -> str:
        """A short human-readable description of the document."""
        document = self.document
        if isinstance(document, Genesis):
            return f"the genesis of world {document.world_id}"
        reason = printable("no reason given" if document.reason is None else document.reason)
        if isinstance(document, Directory):
            return f"directory epoch {document.epoch} of world {document.world_id} ({reason})"
        return f"the revocation of key {self.name_of(document.key_id)} ({reason})"

    def name_of(self, key_id: str) -> str:
        """Format a key id for display, together with the key's name if it is known."""
        if key_id in self.names:
            return f"{self.names[key_id]} ({key_id})"
        if key_id in self.claimed_names:
            return f'{key_id} ("{printable(self.claimed_names[key_id])}", unverified)'
        return key_id

    def lacks(self) -> tuple[Shortfall, ...]:
        """Return the signatures that the document still needs, or an empty tuple if it is fully signed.

        A document may have to meet several thresholds, such as those of the old and of the new governance keys. There
        is one ``Shortfall`` for each threshold that is not met.
        """
        if isinstance(self.document, Genesis):
            # A genesis is signed in two rounds, because its signatures cover those of its embedded directory.
            return self._shortfalls_of(self.document.directory) or self._shortfalls_of(self.document)
        return self._shortfalls_of(self.document)

    def missing(self) -> str:
        """Return a human-readable list of the signers that are still needed, or "" if the document is fully signed."""
        if self.is_shared:
            return self._missing_parties()
        groups = []
        for shortfall in self.lacks():
            names = ", ".join(self.name_of(key.key_id) for key in shortfall.keys) or "no usable key"
            groups.append(f"{shortfall.count} more of {names}")
        return " and ".join(dict.fromkeys(groups))

    def may_sign(self, key_id: str) -> bool:
        """Return whether a signature by this key counts toward one of the document's thresholds."""
        return any(key.key_id == key_id for keys, _ in self._signer_groups() for key in keys)

    def signed(self, signer: Signer) -> Draft:
        """Return a copy of the draft with the signer's signature added. A complete genesis is returned unchanged.

        Raises Unauthorized if the key may not sign the document, and InvalidField if the document would let one party
        of a shared world decide alone.
        """
        if not self.may_sign(signer.key_id):
            allowed_names = ", ".join(
                dict.fromkeys(self.name_of(key.key_id) for keys, _ in self._signer_groups() for key in keys)
            )
            raise Unauthorized(
                f"is not allowed to sign {self.title}",
                field="key",
                value=signer.key_id,
                remedy=f"use the key of {allowed_names}",
            )
        if self.is_final:
            return self
        document = self.document
        if self.is_shared and not isinstance(document, Revocation):
            check_party_limits(document.directory if isinstance(document, Genesis) else document)
        if isinstance(document, Genesis) and self._shortfalls_of(document.directory):
            document = dataclasses.replace(document, directory=add_signature(document.directory, signer))
            if self._shortfalls_of(document.directory):
                return dataclasses.replace(self, document=document)
        return dataclasses.replace(self, document=add_signature(document, signer))

    def merged(self, copy: Draft) -> Draft:
        """Return this draft with the signatures of another copy added. Invalid signatures are dropped.

        A genesis is a special case, because its hash covers its signatures. A fully signed genesis stays unchanged. If
        only ``copy`` is fully signed, its document is adopted exactly as it is.
        """
        if self.is_final:
            return self
        if isinstance(self.document, Genesis) and same_document(self, copy):
            verified_copy = copy.verified()
            if verified_copy.is_final:
                return dataclasses.replace(self, document=verified_copy.document)
        ours, theirs = self.document, copy.document
        if isinstance(ours, Genesis) and isinstance(theirs, Genesis):
            our_directory = self._with_valid_signatures(ours.directory, ours.directory.signatures)
            their_directory = self._with_valid_signatures(ours.directory, theirs.directory.signatures)
            # Keep a complete directory as it is. Adding a signature to it would invalidate the genesis signatures.
            complete = (
                directory for directory in (our_directory, their_directory) if not self._shortfalls_of(directory)
            )
            directory = next(
                complete,
                self._with_valid_signatures(our_directory, (*our_directory.signatures, *their_directory.signatures)),
            )
            ours = dataclasses.replace(ours, directory=directory)
        return dataclasses.replace(
            self, document=self._with_valid_signatures(ours, (*ours.signatures, *theirs.signatures))
        )

    def encode(self) -> bytes:
        """Serialize the draft in the file format that ``read_draft`` parses."""
        return encode_value(
            {
                "document": encode(self.document),
                "current": b"" if self.current is None else encode(self.current),
                "revoked": list(self.revoked),
                "names": {**self.claimed_names, **self.names},
            }
        )

    def verified(self) -> Draft:
        """Return the draft without the signatures that do not verify."""
        document = self.document
        if isinstance(document, Genesis):
            directory = self._with_valid_signatures(document.directory, document.directory.signatures)
            document = dataclasses.replace(document, directory=directory)
        return dataclasses.replace(self, document=self._with_valid_signatures(document, document.signatures))

    def _missing_parties(self) -> str:
        """Describe the missing signatures in a shared world, such as "ada and cy must sign; bo signs by joining"."""
        joining: set[str] = set()
        replaced: set[str] = set()
        if isinstance(self.document, Directory) and self.current is not None:
            before, after = governance_keys(self.current), governance_keys(self.document)
            joining = {*after.values()} - {*before.values()}
            replaced = {key_id for party, key_id in before.items() if after.get(party, key_id) != key_id}

        party_names = {**_signed_names(self), **self.names}

        def label(key: KeyEntry) -> str:
            name = party_names.get(key.key_id) or self.name_of(key.key_id)
            return f"{name} (with its old key)" if key.key_id in replaced else name

        # A key that is being replaced is usually lost, so we name it only if the threshold cannot be met without it.
        shortfalls = []
        for shortfall in self.lacks():
            available = tuple(key for key in shortfall.keys if key.key_id not in replaced)
            shortfalls.append(Shortfall(shortfall.count, available) if len(available) >= shortfall.count else shortfall)
        demands, newcomers = [], []
        for shortfall in _simplify_shortfalls(shortfalls):
            names = sorted(map(label, shortfall.keys))
            if len(names) == 1 and shortfall.keys[0].key_id in joining:
                newcomers.append(f"{names[0]} signs by joining")
            elif shortfall.count == len(names):
                demands.append(" and ".join(filter(None, [", ".join(names[:-1]), names[-1]])) + " must sign")
            else:
                demands.append(f"{shortfall.count} more of {', '.join(names) or 'no usable key'} must sign")
        return "; ".join(filter(None, [", and ".join(demands), *newcomers]))

    def _signer_groups(self) -> list[_SignerGroup]:
        """Return the groups of keys that must sign the document, each with its required number of signatures.

        The governance keys are always one group. A change of governance adds the new keys as a second group, and each
        new party key of a shared world as a group of its own.
        """
        document, current = self.document, self.current
        if isinstance(document, Genesis):
            return [(document.directory.governance, document.directory.governance_threshold)]
        if current is None:
            raise InvalidField("does not include the active membership directory", field=self.file_name)
        if isinstance(document, Revocation):
            # A key may sign its own revocation.
            revoked = [key_id for key_id in self.revoked if key_id != document.key_id]
            return [(usable_governance(current, revoked), current.governance_threshold)]
        groups: list[_SignerGroup] = [(usable_governance(current, self.revoked), current.governance_threshold)]
        if governance_changed(current, document):
            # The new keys prove that they can sign the epoch after this one.
            groups.append((usable_governance(document, self.revoked), document.governance_threshold))
        if is_shared(current):
            # A joining party must sign too. It does so automatically once its nodes are in sync.
            new_key_ids = set(governance_keys(document).values()).difference(governance_keys(current).values())
            groups += [((key,), 1) for key in document.governance if key.key_id in new_key_ids]
        return groups

    def _shortfalls_of(self, document: Directory | Revocation | Genesis) -> tuple[Shortfall, ...]:
        signer_ids = [item.key_id for item in document.signatures]
        shortfalls = []
        for keys, threshold in self._signer_groups():
            unsigned_keys = tuple(key for key in keys if key.key_id not in signer_ids)
            count = threshold - (len(keys) - len(unsigned_keys))
            if count > 0:
                shortfalls.append(Shortfall(count, unsigned_keys))
        return tuple(shortfalls)

    def _with_valid_signatures[T: Directory | Revocation | Genesis](
        self, document: T, signatures: Iterable[KeySignature]
    ) -> T:
        """Return a copy of the document that has only the valid ``signatures`` by keys that may sign it."""
        keys = {key.key_id: key.public_key for group, _ in self._signer_groups() for key in group}
        valid = valid_signatures(signatures, keys, signed_bytes(document))
        return dataclasses.replace(document, signatures=tuple(valid[key_id] for key_id in sorted(valid)))


def _simplify_shortfalls(shortfalls: Sequence[Shortfall]) -> list[Shortfall]:
    """Remove redundant requirements from a list of shortfalls, for display.

    A signature counts in every group that contains its key. A key that must sign anyway is therefore deducted from the
    other groups, and a requirement that an earlier one implies is dropped.
    """
    required_keys = [shortfall.keys[0] for shortfall in shortfalls if len(shortfall.keys) == 1]
    simplified: list[Shortfall] = []
    for shortfall in shortfalls:
        remaining_keys = shortfall.keys
        if len(shortfall.keys) != 1:
            remaining_keys = tuple(key for key in shortfall.keys if key not in required_keys)
        count = shortfall.count - len(shortfall.keys) + len(remaining_keys)
        if count <= 0:
            continue
        is_implied = any(
            earlier.count >= count and all(key in remaining_keys for key in earlier.keys) for earlier in simplified
        )
        if not is_implied:
            simplified.append(Shortfall(count, remaining_keys))
    return simplified


def _signed_names(draft: Draft) -> dict[str, str]:
    """Return the party name for each governance key id, taken only from the signed directories in the draft.

    The result is empty for a revocation, because it does not name the owner of its key.
    """
    if isinstance(draft.document, Genesis):
        return key_names(draft.document.directory)
    if isinstance(draft.document, Directory) and draft.current is not None:
        return key_names(draft.document) | key_names(draft.current)
    return {}


def read_draft(data: bytes, *, file: str) -> Draft:
    """Parse a draft file, and drop any invalid signatures. Raises InvalidField if the data is not a valid draft."""
    try:
        content = decode_without_floats(data)
        if not isinstance(content, dict):
            raise InvalidField("the content is not a map")
        kind = schema_table().get(schema_number(content["document"]) or 0)
        if kind not in (Directory, Revocation, Genesis):
            raise InvalidField("the content is not a membership directory, a revocation or a genesis")
        draft = Draft(
            document=decode(kind, content["document"]),
            current=decode(Directory, content["current"]) if content["current"] else None,
            revoked=tuple(map(str, content["revoked"])),
            claimed_names={str(key_id): str(name) for key_id, name in content["names"].items()},
        )
        if isinstance(draft.document, Directory) and draft.current is not None:
            # Signers are shown the difference from ``current``, so that must be the document's real predecessor.
            check_proposal(draft.current, draft.document)
        return dataclasses.replace(draft.verified(), names=_signed_names(draft))
    except (AgentWorldError, LookupError, TypeError, ValueError, AttributeError) as error:
        remedy = "use a file from `agentworld governance prepare`, or a draft that is waiting for signatures"
        raise InvalidField(f"is not a valid draft: {error}", field=file, remedy=remedy) from error


def same_document(first: Draft, second: Draft) -> bool:
    """Return whether two drafts hold the same document, ignoring signatures."""
    return strip_signatures(first.document) == strip_signatures(second.document)


def strip_signatures[T: Directory | Revocation | Genesis](document: T) -> T:
    """Return a copy of the document without signatures. For a genesis, its directory's are removed too."""
    if isinstance(document, Genesis):
        document = dataclasses.replace(document, directory=unsigned(document.directory))
    return unsigned(document)
