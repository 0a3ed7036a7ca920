"""File formats for offline audits: the archive of a world, and the evidence file for an equivocation.

An archive is a reproducible POSIX tar file. It has only regular files with a fixed owner, mode and time, and their
names follow from the content. A reader therefore expects one specific name at each position, rejects any other, and
never writes to a path that it has read from the file. The entries are, in order:

- ``archive.cbor``: a summary of the contents (``ArchiveHeader``).
- ``genesis.cbor``: the genesis document.
- ``blocks/<height>/``, for each height from 1 on: ``block.cbor`` with the block, batch and certificate
  (``BlockBundle``), ``journal.cbor`` with the list of its journal segments (``Journal``), ``segment-<n>.cbor`` for each
  segment (``EventSegment``), and ``receipts.cbor`` (``ReceiptList``).
- ``directories/<epoch>.cbor``: every membership directory up to the last scheduled one.
- ``snapshot/manifest.cbor``: the newest snapshot at or below the archive's height (``SnapshotManifest``), if any.
- ``snapshot/chunk-<n>.cbor``: the chunks of that snapshot (``StateChunk``).
"""

from __future__ import annotations

from typing import Annotated

from agentworld_core.codec import U64, Hash, Id, decode_without_floats, items_up_to, message
from agentworld_core.consensus.equivocation import check_equivocation
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    MalformedEncoding,
    NewerFormat,
    StateMismatch,
    WrongWorld,
)
from agentworld_core.ledger.genesis import check_genesis, genesis_hash
from agentworld_core.membership.directory_chain import DirectoryChain
from agentworld_core.messages import Directory, Equivocation, Genesis

FORMAT = 1
# A tar file consists of 512-byte blocks, and ends with two blocks of zeros.
BLOCK_BYTES = 512
END = bytes(2 * BLOCK_BYTES)
MAX_ENTRY_BYTES = 256 * 1024 * 1024
HEADER_NAME = "archive.cbor"
GENESIS_NAME = "genesis.cbor"
MANIFEST_NAME = "snapshot/manifest.cbor"


@message(100, "archive")
class ArchiveHeader:
    """The first entry of an archive, which identifies the world and the last block that the archive contains."""

    format: U64  #: 1
    world_id: Id
    genesis_hash: Hash
    height: U64  #: the height of the last block in the archive
    block_hash: Hash
    state_root: Hash  #: after the last block
    snapshot_height: U64  #: the height of the included snapshot; 0: there is none at or below `height`


def check_format(data: bytes) -> None:
    """Raise NewerFormat if an encoded archive header has a newer format number than this release supports.

    This works even if the other fields of the header are unknown. Malformed data is ignored here.
    """
    try:
        fields = decode_without_floats(data)
    except AgentWorldError:
        return
    if isinstance(fields, list) and fields[:1] == [ArchiveHeader.SCHEMA_NUMBER]:  # type: ignore[attr-defined]
        number = fields[1] if len(fields) > 1 else None
        if type(number) is int and number > FORMAT:
            raise NewerFormat("the archive", number, known=FORMAT, field=HEADER_NAME)


def block_name(height: int, part: str = "block") -> str:
    """Return the path in an archive of one file of a block.

    ``part`` is ``block``, ``journal``, ``receipts``, or a segment such as ``segment-0000``.
    """
    return f"blocks/{height:012d}/{part}.cbor"


def segment_name(height: int, number: int) -> str:
    """Return the path in an archive of a block's journal segment."""
    return block_name(height, f"segment-{number:04d}")


def directory_name(epoch: int) -> str:
    """Return the path in an archive of the membership directory of an epoch."""
    return f"directories/{epoch:06d}.cbor"


def chunk_name(number: int) -> str:
    """Return the path in an archive of a snapshot chunk."""
    return f"snapshot/chunk-{number:06d}.cbor"


def entry_header(name: str, size: int) -> bytes:
    """Build the 512-byte tar header of a regular file. It depends only on the name and the size.

    Raises MalformedEncoding if the name is too long or the size is out of range.
    """
    if not 0 <= size <= MAX_ENTRY_BYTES:
        raise MalformedEncoding(f"an archive entry may have at most {MAX_ENTRY_BYTES} bytes", field=name, value=size)
    fields = (
        name.encode("ascii").ljust(100, b"\0"),
        b"0000644\0" + b"0000000\0" * 2,  # mode, owner, group
        b"%011o\0" % size,
        b"00000000000\0",  # modification time
    )
    before_checksum = b"".join(fields)
    # The fields after the checksum: type, link name, magic and version, owner and group names, device numbers, prefix.
    after_checksum = b"0" + bytes(100) + b"ustar\x0000" + bytes(64) + b"0000000\0" * 2 + bytes(155 + 12)
    checksum = b"%06o\0 " % sum(before_checksum + b" " * 8 + after_checksum)
    header = before_checksum + checksum + after_checksum
    if len(header) != BLOCK_BYTES:
        raise MalformedEncoding("is too long for an archive entry", field="name", value=name)
    return header


def parse_entry_header(data: bytes) -> tuple[str, int]:
    """Return the file name and size from the tar header of an archive entry.

    Raises MalformedEncoding unless the header is exactly the one that ``entry_header`` would build.
    """
    try:
        name = data[:100].rstrip(b"\0").decode("ascii")
        size = int(data[124:135], 8)
    except ValueError as error:
        raise MalformedEncoding("is not a valid archive entry", field="entry") from error
    if entry_header(name, size) != data:
        raise MalformedEncoding("is not a valid archive entry", field="entry", value=name)
    return name, size


def padding(size: int) -> int:
    """Return how many zero bytes pad a tar entry of this size to a multiple of 512 bytes."""
    return -size % BLOCK_BYTES


# Evidence file: a self-contained proof of equivocation that can be verified without a node.

MAX_EPOCHS = 65_536


@message(71, "evidence_file")
class EvidenceFile:
    """A self-contained proof of equivocation: two conflicting messages, with the genesis and the membership directories
    that are needed to verify them.
    """

    genesis: Genesis
    #: the epochs after the first, up to the epoch of the conflicting messages
    directories: Annotated[tuple[Directory, ...], items_up_to(MAX_EPOCHS)]
    evidence: Equivocation


def check_evidence_file(file: EvidenceFile, *, trusted_genesis: str | None = None) -> Directory:
    """Verify that an evidence file proves an equivocation, and return the membership directory of its epoch.

    The genesis must have the hash ``trusted_genesis`` if that is given. Each directory must be a valid successor of the
    previous one. Both messages must verify under the last directory, and conflict with each other. Raises an
    AgentWorldError otherwise.
    """
    actual_hash = genesis_hash(file.genesis)
    if trusted_genesis is not None and trusted_genesis != actual_hash:
        raise HashMismatch(f"does not match the file's genesis, {actual_hash}", field="genesis", value=trusted_genesis)
    check_genesis(file.genesis)
    chain = DirectoryChain(file.genesis.directory)
    for successor in file.directories:
        chain.append(successor)
    directory = chain.verified[-1]
    vote = file.evidence.first
    if vote.world_id != file.genesis.world_id:
        raise WrongWorld("does not match this world", field="evidence.first.world_id", value=vote.world_id)
    if vote.directory_epoch != directory.epoch:
        detail = f"is not the last epoch of the file, {directory.epoch}"
        raise StateMismatch(detail, field="evidence.first.directory_epoch", value=vote.directory_epoch)
    check_equivocation(file.evidence, directory)
    return directory
