"""Tests for blob requests and responses: size limits, splitting large blobs into pieces, and response validation."""

import random

import pytest

from agentworld_core.blob_protocol import (
    MAX_BLOB_REQUEST_BYTES,
    MAX_BLOB_RESPONSE_BYTES,
    MAX_IDS,
    MAX_RESPONSE_DATA_BYTES,
    PIECE_BYTES,
    Contents,
    GetContents,
    Pieces,
    build_contents,
    check_contents,
)
from agentworld_core.codec import encode
from agentworld_core.errors import HashMismatch, MalformedEncoding, NotFound
from agentworld_core.hashing import content_id

SMALL = [b"one", b"two", b"three"]
LARGE = random.Random(1).randbytes(2 * PIECE_BYTES + 5)


def ids(*blobs: bytes) -> tuple[str, ...]:
    return tuple(map(content_id, blobs))


def request_for(*blobs: bytes, whole: bytes | None = None) -> GetContents:
    return GetContents("aurora", ids(*blobs), None if whole is None else content_id(whole))


class TestBuildResponse:
    def test_missing_blobs_are_returned_as_empty_entries(self):
        store = dict(zip(ids(*SMALL), SMALL, strict=True))
        question = request_for(b"one", b"nowhere", b"three")
        answer = build_contents(map(store.get, question.ids))
        assert answer.data == (b"one", b"", b"three")
        assert check_contents(question, answer) == {content_id(one): one for one in (b"one", b"three")}

    def test_response_ends_at_the_size_limit(self):
        blobs = [bytes([number]) * PIECE_BYTES for number in range(6)]
        answer = build_contents(blobs)
        assert sum(map(len, answer.data)) == MAX_RESPONSE_DATA_BYTES
        assert len(encode(answer)) <= MAX_BLOB_RESPONSE_BYTES

    def test_largest_request_and_response_fit_the_message_limits(self):
        assert len(encode(GetContents("a" * 63, ("a" * 64,) * MAX_IDS, "a" * 64))) <= MAX_BLOB_REQUEST_BYTES
        many = MAX_RESPONSE_DATA_BYTES // MAX_IDS
        assert len(encode(Contents((bytes(many),) * MAX_IDS, ("a" * 64,) * 64))) <= MAX_BLOB_RESPONSE_BYTES

    def test_large_blob_ends_the_response_with_its_list_of_pieces(self):
        answer = build_contents([b"one", LARGE, b"two"])
        pieces = Pieces(LARGE)
        assert answer == Contents((b"one",), pieces.ids)
        assert [len(pieces.by_id[one]) for one in answer.pieces] == [PIECE_BYTES, PIECE_BYTES, 5]
        assert b"".join(map(pieces.by_id.__getitem__, answer.pieces)) == LARGE
        equal = Pieces(bytes(2 * PIECE_BYTES))
        assert (len(equal.ids), len(equal.by_id)) == (2, 1)


class TestCheckResponse:
    def test_empty_blob_is_not_treated_as_missing(self):
        assert check_contents(request_for(b""), Contents((b"",), ())) == {content_id(b""): b""}

    @pytest.mark.parametrize(
        ("answer", "error"),
        [
            (Contents((b"one", b"tow"), ()), HashMismatch),
            (Contents((b"two", b"one"), ()), HashMismatch),
            (Contents((b"one", b"two", b"three"), ()), MalformedEncoding),
            (Contents((b"one", b"two"), ids(b"piece")), MalformedEncoding),
            (Contents((b"", b""), ()), NotFound),
            (Contents((), ()), NotFound),
        ],
    )
    def test_response_that_does_not_match_the_request_is_rejected(self, answer, error):
        with pytest.raises(error):
            check_contents(request_for(b"one", b"two"), answer)

    def test_piece_list_in_response_to_a_piece_request_is_rejected(self):
        with pytest.raises(MalformedEncoding):
            check_contents(request_for(b"one", whole=LARGE), Contents((), ids(b"piece")))
