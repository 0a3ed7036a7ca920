"""The ``spec.backup`` section of a World: its recovery point, and the recipients of its key backup."""

from __future__ import annotations

import functools
from typing import Annotated

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import NoServerDefault, duration, text, unique_strings

DEFAULT_RECOVERY_POINT_MS = 30_000

_PREFIX = "age"
_BECH32_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_GENERATORS = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)


def check_recipient(value: str) -> str:
    """Return ``value`` if it is an age public key with a valid Bech32 checksum, and raise InvalidField otherwise.

    The checksum catches typing errors. A backup that was encrypted for a mistyped key could never be decrypted.
    """
    data = value.removeprefix(f"{_PREFIX}1")
    is_well_formed = len(data) == 58 and value != data and not set(data) - set(_BECH32_ALPHABET)
    if not is_well_formed or not _has_valid_checksum(data):
        raise InvalidField(
            "is not a valid age public key",
            value=value,
            remedy="use the public key (age1…) that `age-keygen -o key.txt` prints, and store key.txt in a safe place"
            " elsewhere",
        )
    return value


def _has_valid_checksum(data: str) -> bool:
    """Return whether the part of an age public key after ``age1`` ends in the correct Bech32 checksum (BIP 173)."""
    expanded_prefix = [*(ord(char) >> 5 for char in _PREFIX), 0, *(ord(char) & 31 for char in _PREFIX)]
    return functools.reduce(_bech32_step, [*expanded_prefix, *map(_BECH32_ALPHABET.index, data)], 1) == 1


def _bech32_step(checksum: int, value: int) -> int:
    """Feed one 5-bit value into a running Bech32 checksum, and return the new checksum."""
    top_bits = checksum >> 25
    checksum = ((checksum & 0x1FFFFFF) << 5) ^ value
    for bit, generator in enumerate(_BECH32_GENERATORS):
        if (top_bits >> bit) & 1:
            checksum ^= generator
    return checksum


_recipient = text(
    62,
    check_recipient,
    pattern="^age1[0-9a-z]{58}$",
    mismatch="is not an age recipient: use the public key that age-keygen prints, which starts with age1",
)


@dataclass(frozen=True, kw_only=True)
class BackupSpec:
    """How soon blocks reach the bucket in ``spec.storage.objectStore``, and who can restore the world from it."""

    #: Public age keys (age1…) for which the key backup is encrypted. The backup is stored in the bucket, and contains
    #: the world's private keys, network identities and manifests. Anyone who has the private key of a recipient can
    #: therefore govern the world. If the list is empty, no key backup is written and you must back up the keys
    #: yourself.
    recipients: Annotated[tuple[str, ...], unique_strings(_recipient, 16)] = ()
    #: Longest time that a block waits before it is written to the bucket. The loss of all nodes loses the blocks of
    #: this time, plus the duration of one upload. From protocol version 6, a longer time needs fewer requests. Defaults
    #: to 30s. A change needs no restart.
    recovery_point_ms: Annotated[int, duration("1s", "1h"), NoServerDefault()] = DEFAULT_RECOVERY_POINT_MS
