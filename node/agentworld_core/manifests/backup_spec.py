"""World spec: for whom the keys of a world are kept, beside its blocks in the bucket."""

from __future__ import annotations

import functools
from typing import Annotated

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import names, text

_PREFIX = "age"
_LETTERS = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATORS = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)


def check_recipient(value: str) -> str:
    """Returns a public key of age, whose checksum is right: with a mistyped one, nobody could ever open the keys."""
    letters = value.removeprefix(f"{_PREFIX}1")
    is_written_right = len(letters) == 58 and value != letters and not set(letters) - set(_LETTERS)
    expanded = [*(ord(one) >> 5 for one in _PREFIX), 0, *(ord(one) & 31 for one in _PREFIX)]
    if not is_written_right or functools.reduce(_add, [*expanded, *map(_LETTERS.index, letters)], 1) != 1:
        raise InvalidField(
            "is not a public key of age",
            value=value,
            remedy="copy the line `Public key: age1…` that `age-keygen -o key.txt` prints, and keep key.txt elsewhere",
        )
    return value


def _add(checksum: int, value: int) -> int:
    """Returns the checksum of Bech32 with one more value."""
    top, checksum = checksum >> 25, (checksum & 0x1FFFFFF) << 5 ^ value
    for number, generator in enumerate(_GENERATORS):
        checksum ^= generator if top >> number & 1 else 0
    return checksum


_recipient = text(
    62,
    check_recipient,
    pattern="^age1[0-9a-z]{58}$",
    mismatch="is not an age recipient: use the public key that age-keygen prints, which begins with age1",
)


@dataclass(frozen=True, kw_only=True)
class BackupSpec:
    """Who can bring the world back from the bucket of ``spec.storage.objectStore`` alone."""

    #: Public keys of age (age1…). The private keys of the world, its network identities and its manifests are kept in
    #: the bucket too, encrypted for them. Whoever has one of their private halves governs the world. Without any, keep
    #: the keys yourself.
    recipients: Annotated[tuple[str, ...], names(_recipient, 16)] = ()
