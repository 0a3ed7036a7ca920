"""Names in the bucket of a world, and the pages that say by height which blocks it has.

::

    ab/abcd…                              every blob, named after its content id, also of other worlds of this name
    GENESIS/blocks/000000000001           the blocks from this height on, 256 at most
    GENESIS/verified/000000000001         a copy of a full page whose blocks a node has read back before pruning them
    GENESIS/directories/000002            each directory that governance has signed
    GENESIS/revocations/KEY
    GENESIS/keys/TIME-DIGEST.age          the keys of the world, encrypted for spec.backup.recipients

GENESIS is the hash of the genesis.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import HASH_PATTERN

PAGE = 256
_ROW = re.compile(rf"({HASH_PATTERN}) ({HASH_PATTERN})\n".encode())
ROW_BYTES = 130


@dataclass(frozen=True)
class Row:
    """The content ids of a block and of a certificate for it."""

    block: str
    certificate: str


def blob_name(blob_id: str) -> str:
    """Returns the name of the object that holds a blob."""
    return f"{blob_id[:2]}/{blob_id}"


NOT_WHOLE = "take back its last version, if the bucket keeps them; else keep a copy elsewhere before you remove it"
"""What to do about an object that is damaged: the nodes that could make it again may be gone."""


def first_on_page(height: int) -> int:
    """Returns the height with which the page of a height begins."""
    return height - (height - 1) % PAGE


def page_name(genesis_hash: str, height: int) -> str:
    """Returns the name of the page with a height."""
    return f"{genesis_hash}/blocks/{first_on_page(height):012d}"


def verified_page_name(genesis_hash: str, height: int) -> str:
    """Return the name of the verified copy of the page with a height."""
    return f"{genesis_hash}/verified/{first_on_page(height):012d}"


def encode_page(rows: Iterable[Row]) -> bytes:
    """Return the content of a page."""
    return "".join(f"{row.block} {row.certificate}\n" for row in rows).encode()


def read_page(data: bytes | None, name: str) -> list[Row]:
    """Returns the rows of a page; none where there is no such page."""
    rows = [Row(*(part.decode() for part in found.groups())) for found in _ROW.finditer(data or b"")]
    if len(rows) * ROW_BYTES != len(data or b"") or len(rows) > PAGE:
        raise InvalidField("is no list of blocks", field=name, remedy=NOT_WHOLE)
    return rows
