"""The object names in a world's bucket, its confirmations, and the index pages of worlds before protocol version 6.

docs/reference/bucket-format.md describes the objects. A *page* is a range of 256 heights. It has a folder of segments,
or in the older layout an index object with one row per block.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import HASH_PATTERN

PAGE_ROWS = 256
_ROW = re.compile(rf"({HASH_PATTERN}) ({HASH_PATTERN})\n".encode())
ROW_BYTES = 130
PAGES_PER_FOLDER = 1000
_SEGMENT = re.compile(rf"([0-9]{{12}})-([0-9]{{12}})-({HASH_PATTERN})\.gz")
_CONFIRMATION = re.compile(r"/([0-9]{12})$")
_SNAPSHOT_ENTRY = re.compile(r"/snapshots/([0-9]{12})$")
_MAX_HEIGHT = 10**12 - 1
_HEAD = re.compile(rf"([1-9][0-9]{{0,11}}) ({HASH_PATTERN})\n".encode())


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


def last_on_page(height: int) -> int:
    """Return the last height of the page that contains ``height``."""
    return first_on_page(height) + PAGE_ROWS - 1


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


def compressed_blob_name(genesis_hash: str, blob_id: str) -> str:
    """Return the object name of a blob that is stored beside the segments."""
    return f"{genesis_hash}/blobs/{blob_id}.gz"


def snapshot_entry_name(genesis_hash: str, height: int) -> str:
    """Return the name of the object that announces an uploaded snapshot. A greater height sorts first."""
    return f"{genesis_hash}/snapshots/{max(0, _MAX_HEIGHT - height):012d}"


def parse_snapshot_entry(path: str) -> int:
    """Return the height of the snapshot that an object announces, or 0 for any other object."""
    match = _SNAPSHOT_ENTRY.search(path)
    return _MAX_HEIGHT - int(match[1]) if match else 0


def segment_folder(height: int) -> str:
    """Return the folder of the page that contains ``height``, below the genesis hash.

    Each level has at most 1,000 folders, which one request can list.
    """
    digits = f"{(height - 1) // PAGE_ROWS:09d}"
    return f"segments/{digits[:3]}/{digits[3:6]}/{digits[6:]}"


@dataclass(frozen=True)
class SegmentName:
    """The name of a block segment: its first and last height, and the hash of its last block."""

    first: int
    last: int
    block_id: str

    @property
    def relative_path(self) -> str:
        """The object name below the genesis hash."""
        return f"{segment_folder(self.first)}/{self.first:012d}-{self.last:012d}-{self.block_id}.gz"

    def path(self, genesis_hash: str) -> str:
        """Return the object name."""
        return f"{genesis_hash}/{self.relative_path}"


def parse_segment_names(sizes: Mapping[str, int]) -> dict[SegmentName, int]:
    """Return the sizes of the segments in a listing, by descending last height. Other objects are ignored."""
    segments = {}
    for path, size in sizes.items():
        if match := _SEGMENT.fullmatch(path.rpartition("/")[2]):
            name = SegmentName(int(match[1]), int(match[2]), match[3])
            if (
                1 <= name.first <= name.last <= last_on_page(name.first)
                and path.partition("/")[2] == name.relative_path
            ):
                segments[name] = size
    return dict(sorted(segments.items(), key=lambda item: (-item[0].last, item[0].first, item[0].block_id)))


@dataclass(frozen=True)
class Head:
    """The content of a confirmation or of the marker: a block that a node has confirmed in the segments."""

    height: int
    block_id: str


def confirmation_name(genesis_hash: str, first: int) -> str:
    """Return the object name of the confirmation of the blocks from height ``first`` on.

    It is in the same listing as their segment and sorts before it, so a tool that copies a live bucket never finds the
    confirmation alone. The first one of a folder is beside that folder, where it reveals the loss of the whole folder.
    """
    if first == first_on_page(first):
        return f"{genesis_hash}/{re.sub('(/000)+$', '', segment_folder(first))}.first"
    return f"{genesis_hash}/{segment_folder(first)}/{first:012d}"


def parse_confirmation_names(paths: Iterable[str]) -> list[int]:
    """Return the first heights of the confirmations in the listing of a page, in descending order."""
    return sorted((int(match[1]) for match in map(_CONFIRMATION.search, paths) if match), reverse=True)


def head_name(genesis_hash: str) -> str:
    """Return the object name of the marker, which has the first confirmed block. Release 0.4.0 keeps the head in it.

    Releases before 0.4.0 take it for the last index page and fail. They would otherwise ignore the segments, and
    silently restore an old height.
    """
    return f"{genesis_hash}/blocks/999999999999"


def encode_head(head: Head) -> bytes:
    """Encode the head as one line of text."""
    return f"{head.height} {head.block_id}\n".encode()


def parse_head(data: bytes, name: str) -> Head:
    """Parse the head. Raises InvalidField, which reports the object ``name``, if it is malformed."""
    match = _HEAD.fullmatch(data)
    if match is None:
        raise InvalidField("is not a height and a block hash", field=name, remedy=DAMAGED_OBJECT_REMEDY)
    return Head(int(match[1]), match[2].decode())
