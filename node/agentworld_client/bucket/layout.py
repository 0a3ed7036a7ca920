"""The object names in a world's bucket, and the index pages that list its blocks by height.

::

    ab/abcd…                              a blob, named by its content hash; shared by worlds with this name
    GENESIS/blocks/000000000001           an index page: up to 256 blocks from this height on
    GENESIS/verified/000000000001         a copy of a full page whose blocks a node has read back before pruning them
    GENESIS/directories/000002            a membership directory, signed by governance
    GENESIS/revocations/KEY               a key revocation
    GENESIS/keys/TIME-DIGEST.age          a key backup, encrypted for spec.backup.recipients

GENESIS is the genesis hash. An index page is a text file with one line per block, which has the content hashes of the
block and of its certificate.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import HASH_PATTERN

PAGE_ROWS = 256
_ROW = re.compile(rf"({HASH_PATTERN}) ({HASH_PATTERN})\n".encode())
ROW_BYTES = 130


@dataclass(frozen=True)
class Row:
    """One line of an index page: the content hashes of a block and of its commit certificate."""

    block: str
    certificate: str


def blob_name(blob_id: str) -> str:
    """Return the name of the object that stores the blob with this content hash."""
    return f"{blob_id[:2]}/{blob_id}"


DAMAGED_OBJECT_REMEDY = (
    "restore the previous version of the object if the bucket has versioning enabled;"
    " otherwise save a copy elsewhere before you remove it"
)
"""The advice in the error for a damaged object. It warns against deletion, as no node may have another copy."""


def first_on_page(height: int) -> int:
    """Return the first height of the index page that contains ``height``."""
    return height - (height - 1) % PAGE_ROWS


def page_name(genesis_hash: str, height: int) -> str:
    """Return the object name of the index page that contains ``height``."""
    return f"{genesis_hash}/blocks/{first_on_page(height):012d}"


def verified_page_name(genesis_hash: str, height: int) -> str:
    """Return the object name of the verified copy of the index page that contains ``height``."""
    return f"{genesis_hash}/verified/{first_on_page(height):012d}"


def encode_page(rows: Iterable[Row]) -> bytes:
    """Encode the rows of an index page, one line per block."""
    return "".join(f"{row.block} {row.certificate}\n" for row in rows).encode()


def read_page(data: bytes | None, name: str) -> list[Row]:
    """Parse an index page into its rows. None, for a missing page, gives an empty list.

    Raises InvalidField, which reports the object ``name``, if the page is malformed.
    """
    rows = [Row(*(part.decode() for part in match.groups())) for match in _ROW.finditer(data or b"")]
    if len(rows) * ROW_BYTES != len(data or b"") or len(rows) > PAGE_ROWS:
        raise InvalidField("is not a valid block index", field=name, remedy=DAMAGED_OBJECT_REMEDY)
    return rows
