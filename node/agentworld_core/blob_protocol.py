"""Blobs on the wire: asked for by content id, many in one question, and large ones in pieces with ids of their own.

A piece is asked for by its content id within the large blob. So each answer can be checked by itself, and a wrong list
of pieces is the fault of the peer that gave it: the pieces of other peers do not match it, and these say that they
have none.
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
QUESTION_BYTES = 32 * 1024
DATA_BYTES = 4 * 1024 * 1024
ANSWER_BYTES = DATA_BYTES + 32 * 1024


@message(36, "get_contents")
class GetContents:
    """Asks for blobs by content id, or for pieces of a large one."""

    world_id: Id
    ids: Annotated[tuple[Hash, ...], items_up_to(MAX_IDS)]  #: content ids of what is wanted
    whole: Hash | None  #: null for blobs; for pieces the content id of their blob


@message(37, "contents")
class Contents:
    """The answer to GetContents: what the peer has, in the order of the question, up to 4 MiB."""

    #: one for each content id, empty where the peer has none; the list ends where the answer is full
    data: Annotated[tuple[Annotated[bytes, bytes_up_to(PIECE_BYTES)], ...], items_up_to(MAX_IDS)]
    #: content ids of the pieces of the next blob, if that has more than 1 MiB; all pieces but the last have 1 MiB
    pieces: Annotated[tuple[Hash, ...], items_up_to(MAX_PIECES)]


class Pieces:
    """The pieces of a large blob, and their content ids in order."""

    def __init__(self, blob: bytes):
        pieces = [blob[start : start + PIECE_BYTES] for start in range(0, len(blob), PIECE_BYTES)]
        self.ids = tuple(map(content_id, pieces))
        self.by_id = dict(zip(self.ids, pieces, strict=True))


def contents_of(blobs: Iterable[bytes | None]) -> Contents:
    """Returns the answer to a question for these blobs, None for each that is not here; it takes what has room."""
    found: list[bytes] = []
    size = 0
    for blob in blobs:
        data = blob or b""
        if len(data) > PIECE_BYTES:
            return Contents(tuple(found), Pieces(data).ids)
        size += len(data)
        if size > DATA_BYTES:
            break
        found.append(data)
    return Contents(tuple(found), ())


def check_contents(question: GetContents, answer: Contents) -> dict[str, bytes]:
    """Returns what an answer holds by content id; raises a typed error when it does not fit the question.

    This is the one place where the hashes of fetched content are checked.
    """
    if len(answer.data) + bool(answer.pieces) > len(question.ids) or (answer.pieces and question.whole is not None):
        raise MalformedEncoding("is more than was asked for", field="data")
    found: dict[str, bytes] = {}
    for wanted, data in zip(question.ids, answer.data, strict=False):
        if content_id(data) == wanted:
            found[wanted] = data
        elif data:
            raise HashMismatch("is not what was asked for", field="data", value=wanted)
    if not found and not answer.pieces:
        raise NotFound("has none of what was asked for", field="ids", value=question.ids[0])
    return found
