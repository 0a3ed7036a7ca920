"""The request and response messages with which peers fetch blobs by content id.

One request can ask for many blobs. For a large blob, the peer instead returns the content ids of its pieces, which are
then requested individually. Every response can thus be verified separately. A forged list of pieces cannot get an
honest peer blamed: that peer has no pieces with these ids, and reports them as missing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from agentworld_core.codec import Hash, Id, bytes_up_to, items_up_to, message
from agentworld_core.errors import HashMismatch, MalformedEncoding, NotFound
from agentworld_core.hashing import content_id

MAX_BLOB_BYTES = 64 * 2**20
PIECE_BYTES = 1024 * 1024
"""Larger blobs are sent in pieces of this size."""
MAX_PIECES = 64
MAX_IDS = 256
MAX_BLOB_REQUEST_BYTES = 32 * 1024
MAX_RESPONSE_DATA_BYTES = 4 * 1024 * 1024
MAX_BLOB_RESPONSE_BYTES = MAX_RESPONSE_DATA_BYTES + 32 * 1024


@message(36, "get_contents")
class GetContents:
    """A request for blobs by content id, or for pieces of a large blob."""

    world_id: Id
    ids: Annotated[tuple[Hash, ...], items_up_to(MAX_IDS)]  #: content ids of the requested blobs or pieces
    whole: Hash | None  #: content id of the blob that the pieces belong to; null when requesting blobs


@message(37, "contents")
class Contents:
    """The response to GetContents: up to 4 MiB of the requested data, in request order."""

    #: one entry per content id, empty if the peer does not have it; the list ends early if the response is full
    data: Annotated[tuple[Annotated[bytes, bytes_up_to(PIECE_BYTES)], ...], items_up_to(MAX_IDS)]
    #: if the next requested blob exceeds 1 MiB, the content ids of its pieces; all but the last piece are 1 MiB
    pieces: Annotated[tuple[Hash, ...], items_up_to(MAX_PIECES)]


class Pieces:
    """A large blob split into pieces: ``ids`` lists their content ids in order, and ``by_id`` holds their data."""

    def __init__(self, blob: bytes):
        pieces = [blob[start : start + PIECE_BYTES] for start in range(0, len(blob), PIECE_BYTES)]
        self.ids = tuple(map(content_id, pieces))
        self.by_id = dict(zip(self.ids, pieces, strict=True))


def build_contents(blobs: Iterable[bytes | None]) -> Contents:
    """Build the response to a blob request. ``blobs`` has None for each blob that this node does not have.

    The response ends when it is full, or at the first large blob, for which it lists the piece ids.
    """
    entries: list[bytes] = []
    size = 0
    for blob in blobs:
        data = blob or b""
        if len(data) > PIECE_BYTES:
            return Contents(tuple(entries), Pieces(data).ids)
        size += len(data)
        if size > MAX_RESPONSE_DATA_BYTES:
            break
        entries.append(data)
    return Contents(tuple(entries), ())


def check_contents(request: GetContents, response: Contents) -> dict[str, bytes]:
    """Verify a response against its request, and return the received data by content id.

    Raises MalformedEncoding if it has more entries than requested, HashMismatch for wrong data, and NotFound if it has
    neither data nor piece ids. This is the only place that verifies the hashes of fetched content.
    """
    entry_count = len(response.data)
    if response.pieces:
        entry_count += 1  # the list of pieces answers one more id
    is_piece_of_piece = response.pieces and request.whole is not None
    if entry_count > len(request.ids) or is_piece_of_piece:
        raise MalformedEncoding("contains more entries than were requested", field="data")
    data_by_id: dict[str, bytes] = {}
    for requested_id, data in zip(request.ids, response.data, strict=False):
        if content_id(data) == requested_id:
            data_by_id[requested_id] = data
        elif data:
            raise HashMismatch("does not match the requested content id", field="data", value=requested_id)
    if not data_by_id and not response.pieces:
        raise NotFound("the peer has none of the requested content", field="ids", value=request.ids[0])
    return data_by_id
