"""The two texts by which parties come together: a card says who one is, an invitation where a world is.

Neither is a secret. Each is one word that survives being mailed: white space and marks of quotation in it are ignored.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Sequence
from typing import Any

from agentworld_core.codec import Value, decode, decode_value, encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.hashing import digest
from agentworld_core.ids import check_hash, check_id, peer_id_of
from agentworld_core.membership.directory import governance_of
from agentworld_core.membership.parties import ADDRESS_PATTERN, party_of
from agentworld_core.messages import KeyEntry, Member
from agentworld_core.signing import Signer, key_id_of, verify_bytes

CARD, INVITATION = "awcard1", "aw1"
_DOMAIN = b"agentworld/v1/card\0"
_CHECK_BYTES = 4
_WRONG = (AgentWorldError, ValueError, TypeError, AttributeError)
"""What is raised where a text holds something else than it should."""


@dataclass(frozen=True)
class Card:
    """A party: its governance key and its validators, as a directory would list them.

    ``signatures`` are public keys, each with its signature: the governance key, and key and identity of each validator.
    """

    governance: KeyEntry
    members: tuple[Member, ...]
    signatures: tuple[tuple[bytes, bytes], ...] = ()

    @property
    def party(self) -> str:
        """The name of the party."""
        return party_of(self.members[0])

    def signed(self, signers: Iterable[Signer]) -> Card:
        """Returns the card with the signatures of these keys."""
        signatures = tuple((signer.public_key, signer.sign(self._signed_bytes())) for signer in signers)
        return Card(self.governance, self.members, signatures)

    def text(self) -> str:
        """Returns the card as people send it."""
        return _text(CARD, [*self._said(), [list(item) for item in self.signatures]])

    def check(self) -> None:
        """Raises InvalidField unless it is of one party, and all keys that it names have signed it."""
        owners = {(party_of(member), governance_of(member)) for member in self.members}
        if not self.members or not self.party or owners != {(self.party, key_id_of(self.governance.public_key))}:
            raise InvalidField("its validators are not those of one party")
        proven = [key for key, signature in self.signatures if verify_bytes(key, signature, self._signed_bytes())]
        keys = [self.governance, *(key for member in self.members for key in member.keys)]
        identities = {member.peer_id for member in self.members}
        if any(key.public_key not in proven for key in keys) or not identities <= set(map(peer_id_of, proven)):
            raise InvalidField("a key that it names has not signed it")

    def _said(self) -> list[Value]:
        return [encode(self.governance), [encode(member) for member in self.members]]

    def _signed_bytes(self) -> bytes:
        return _DOMAIN + encode_value(self._said())


def read_card(text: str, *, field: str) -> Card:
    """Returns the card of a text once it has proved itself; InvalidField for any other text."""
    try:
        governance, members, signatures = _value(CARD, text)
        card = Card(
            decode(KeyEntry, governance),
            tuple(decode(Member, member) for member in members),
            tuple((key, signature) for key, signature in signatures),
        )
        card.check()
    except _WRONG as error:
        remedy = "ask for all of the text that `agentworld card` prints, or status.card of the World"
        raise InvalidField(f"is no card: {error}", field=field, remedy=remedy) from error
    return card


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """A world and addresses of its nodes. While it is being founded, the hash is that of the genesis unsigned."""

    world_id: str
    genesis_hash: str
    peers: Sequence[str]

    def text(self) -> str:
        """Returns the invitation as people send it."""
        return _text(INVITATION, [self.world_id, bytes.fromhex(self.genesis_hash), list(self.peers)])


def read_invitation(text: str, *, field: str) -> Invitation:
    """Returns the invitation of a text; InvalidField for any other text."""
    try:
        world_id, pinned, peers = _value(INVITATION, text)
        if not isinstance(peers, list) or not all(re.fullmatch(ADDRESS_PATTERN, peer) for peer in peers):
            raise InvalidField("it has a wrong address")
        return Invitation(
            world_id=check_id(world_id, field="world"), genesis_hash=check_hash(pinned.hex(), field="hash"), peers=peers
        )
    except _WRONG as error:
        remedy = "ask for all of the line that `agentworld invite` prints"
        raise InvalidField(f"is no invitation: {error}", field=field, remedy=remedy) from error


def _text(prefix: str, value: Value) -> str:
    # Base 32, since chat programs and terminals make something else of - and _.
    data = encode_value(value)
    return prefix + base64.b32encode(data + digest(data)[:_CHECK_BYTES]).decode().rstrip("=").lower()


def _value(prefix: str, text: str) -> Any:
    word = re.sub(r"""[\s>"'`\u00ab\u00bb\u2018-\u201f]""", "", text).lower().removeprefix("agentworldjoin")
    if not word.startswith(prefix):
        raise InvalidField(f"it does not begin with {prefix}")
    letters = word.removeprefix(prefix).upper()
    is_whole = re.fullmatch("[A-Z2-7]+", letters) and len(letters) % 8 in (0, 2, 4, 5, 7)
    data = base64.b32decode(letters + "=" * (-len(letters) % 8)) if is_whole else b""
    if digest(data[:-_CHECK_BYTES])[:_CHECK_BYTES] != data[-_CHECK_BYTES:]:
        raise InvalidField("a part of it is missing or changed")
    return decode_value(data[:-_CHECK_BYTES])
