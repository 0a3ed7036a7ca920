"""Cards and invitations: the two tokens that parties exchange to set up a shared world.

A card lists a party's public keys and validators. An invitation identifies a world and the addresses of its nodes.
Each is a base32 word with a prefix and a checksum, so that it survives email: the parser ignores line breaks, quoting
and surrounding text. These words are public. An invitation that admits a new party has a second word, which is secret.
"""

from __future__ import annotations

import base64
import bisect
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Any

from agentworld_core.codec import Value, decode, decode_without_floats, encode, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.hashing import digest
from agentworld_core.ids import check_hash, check_id, check_peer_id, peer_id_of
from agentworld_core.membership.addresses import ADDRESS_PATTERN
from agentworld_core.membership.directory import governance_of
from agentworld_core.membership.parties import party_of
from agentworld_core.membership.passes import Grant
from agentworld_core.messages import KeyEntry, Member
from agentworld_core.signing import Signer, key_id_of, verify_bytes

CARD, INVITATION, GRANT = "awcard1", "aw1", "awsecret1"
_DOMAIN = b"agentworld/v1/card\0"
_CHECKSUM_BYTES = 4
# Limits on the search in a long text. A card has about 600 letters per validator.
_MAX_WORDS, _MAX_PIECES, _MAX_LETTERS = 8, 4096, 128 * 1024
# If fewer letters follow a prefix, we treat it as prose, as in "the word that starts with aw1 is below".
_MIN_DAMAGED_LETTERS = 24
_PARSE_ERRORS = (AgentWorldError, ValueError, TypeError, AttributeError)
"""The exceptions that parsing a malformed card or invitation can raise."""


@dataclass(frozen=True)
class Card:
    """A party's self-signed description: its governance key and its validators, as a directory would list them.

    ``signatures`` holds pairs of a public key and its signature. They prove possession of the governance key, and of
    the signing key and network identity of each validator.
    """

    governance: KeyEntry
    members: tuple[Member, ...]
    signatures: tuple[tuple[bytes, bytes], ...] = ()

    @property
    def party(self) -> str:
        """The name of the party."""
        return party_of(self.members[0])

    def signed(self, signers: Iterable[Signer]) -> Card:
        """Return a copy of the card that is signed by exactly these signers."""
        signatures = tuple((signer.public_key, signer.sign(self._signed_bytes())) for signer in signers)
        return Card(self.governance, self.members, signatures)

    def text(self) -> str:
        """Encode the card as the token that a user sends to other parties."""
        return _encode_token(CARD, [*self._content(), [list(item) for item in self.signatures]])

    def check(self) -> None:
        """Raise InvalidField unless all validators belong to one party, and every listed key has signed the card."""
        owners = {(party_of(member), governance_of(member)) for member in self.members}
        if not self.members or not self.party or owners != {(self.party, key_id_of(self.governance.public_key))}:
            raise InvalidField("its validators do not all belong to the same party")
        verified_keys = [
            key for key, signature in self.signatures if verify_bytes(key, signature, self._signed_bytes())
        ]
        keys = [self.governance, *(key for member in self.members for key in member.keys)]
        identities = {member.peer_id for member in self.members}
        if any(key.public_key not in verified_keys for key in keys) or not identities <= set(
            map(peer_id_of, verified_keys)
        ):
            raise InvalidField("it is not signed by every key that it lists")

    def _content(self) -> list[Value]:
        return [encode(self.governance), [encode(member) for member in self.members]]

    def _signed_bytes(self) -> bytes:
        return _DOMAIN + encode_value(self._content())


def read_card(text: str, *, field: str) -> Card:
    """Find the card in a text, verify its signatures, and return it.

    Raises InvalidField for ``field`` unless the text holds exactly one valid card.
    """
    try:
        governance, members, signatures = _decode_token(CARD, text)
        card = Card(
            decode(KeyEntry, governance),
            tuple(decode(Member, member) for member in members),
            tuple((key, signature) for key, signature in signatures),
        )
        card.check()
    except _PARSE_ERRORS as error:
        remedy = (
            "provide exactly one complete card: the file that `agentworld card` writes, or status.card of the World"
        )
        raise InvalidField(f"is not a valid card: {error}", field=field, remedy=remedy) from error
    return card


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """An invitation to a shared world: its id, its genesis hash, and the addresses of some of its nodes.

    While the world is still being founded, ``genesis_hash`` is the hash of the unsigned genesis. Without a
    ``grant``, the invitation serves only parties that the world already admits. ``peer_ids`` come with the grant. They
    are the members at these addresses, which the new party cannot know from the genesis if they have joined later.
    """

    world_id: str
    genesis_hash: str
    peers: Sequence[str]
    grant: Grant | None = None
    peer_ids: Sequence[str] = ()

    def text(self) -> str:
        """Encode the invitation as the token that a user sends to other parties."""
        public = _encode_token(INVITATION, [self.world_id, bytes.fromhex(self.genesis_hash), list(self.peers)])
        if self.grant is None:
            return public
        return f"{public}_{_encode_token(GRANT, [self.grant.certificate, self.grant.seed, list(self.peer_ids)])}"


def read_invitation(text: str, *, field: str) -> Invitation:
    """Find the invitation in a text and return it.

    Raises InvalidField for ``field`` unless the text holds exactly one valid invitation.
    """
    try:
        world_id, genesis_hash, peers = _decode_token(INVITATION, text)
        if not isinstance(peers, list) or not all(re.fullmatch(ADDRESS_PATTERN, peer) for peer in peers):
            raise InvalidField("it contains an invalid address")
        grant, peer_ids = None, []
        if GRANT in "".join(_split_pieces(text)):
            certificate, seed, peer_ids = _decode_token(GRANT, text)
            if not isinstance(certificate, bytes) or not isinstance(seed, bytes):
                raise InvalidField("it contains an invalid secret")
            grant = Grant(certificate, seed)
        return Invitation(
            world_id=check_id(world_id, field="world"),
            genesis_hash=check_hash(genesis_hash.hex(), field="hash"),
            peers=peers,
            grant=grant,
            peer_ids=tuple(map(check_peer_id, peer_ids)),
        )
    except _PARSE_ERRORS as error:
        remedy = "ask the sender for the complete line that `agentworld invite` prints"
        raise InvalidField(f"is not a valid invitation: {error}", field=field, remedy=remedy) from error


def _encode_token(prefix: str, value: Value) -> str:
    # Use base32, because chat programs and terminals give the - and _ of URL-safe base64 a special meaning.
    data = encode_value(value)
    return prefix + base64.b32encode(data + digest(data)[:_CHECKSUM_BYTES]).decode().rstrip("=").lower()


def _split_pieces(text: str) -> list[str]:
    # Mail programs wrap and quote lines, so we keep only letters and digits. The checksum shows where a token ends.
    return re.findall("[a-z0-9]+", text.lower())


def _decode_token(prefix: str, text: str) -> Any:
    """Find the token with this prefix in a text, such as a whole email, and return its decoded value.

    Raises InvalidField if there is none, if it is damaged, or if there are several different ones.
    """
    pieces = _split_pieces(text)
    letters, piece_ends = "".join(pieces), list(itertools.accumulate(map(len, pieces)))
    matches = list(itertools.islice(re.finditer(f"{prefix}(?=([a-z2-7]*))", letters), _MAX_WORDS))
    if not matches:
        raise InvalidField(f"it contains no word that starts with {prefix}")
    words: dict[str, bytes] = {}
    damaged = []
    for match in matches:
        first = bisect.bisect_right(piece_ends, match.end())
        lengths = [end - match.end() for end in piece_ends[first : first + _MAX_PIECES]]
        if (word_and_payload := _find_checksummed_word(match[1], lengths)) is not None:
            words[word_and_payload[0]] = word_and_payload[1]
        elif lengths and lengths[0] >= _MIN_DAMAGED_LETTERS:
            damaged.append(match[1][: lengths[0]])
    if len(words) > 1:
        raise InvalidField(f"it contains several different words that start with {prefix}")
    # A reply may have a damaged card above an intact quoted one. Taking the quoted card would name the wrong party.
    if not words or not all(word.startswith(start) for word in words for start in damaged):
        raise InvalidField("it is truncated or has been modified")
    return decode_without_floats(next(iter(words.values())))


def _find_checksummed_word(letters: str, lengths: Iterable[int]) -> tuple[str, bytes] | None:
    """Find the first of ``lengths`` at which the base32 ``letters`` end with a valid checksum.

    Returns the letters up to that length and their decoded payload, or None if no length fits.
    """
    decoded = base64.b32decode(letters + "a" * (-len(letters) % 8), casefold=True)
    for length in lengths:
        if length > min(len(letters), _MAX_LETTERS):
            break
        data = decoded[: length * 5 // 8]
        payload, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        if digest(payload)[:_CHECKSUM_BYTES] == checksum:
            return letters[:length], payload
    return None
