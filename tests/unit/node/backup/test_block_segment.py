"""The segment format is fixed, and a damaged segment gets an error that names it."""

import dataclasses
import gzip
import tracemalloc

import pytest

from agentworld_client.bucket.block_segment import MAX_SEGMENT_BYTES, DamagedObject, decode_segment, encode_segment
from agentworld_client.bucket.layout import SegmentName, parse_segment_names
from agentworld_core.codec import encode
from agentworld_core.errors import TooLarge
from agentworld_core.hashing import content_id
from tests.unit.node.maintenance.data_dirs import long_chain

FIRST, SECOND = (bundle.block for bundle in long_chain(2).bundles)
NAME = SegmentName(1, 2, content_id(encode(SECOND)))
START = b"agent-world blocks 1\n"


def record(*blobs: bytes) -> bytes:
    return len(blobs).to_bytes(4, "big") + b"".join(len(blob).to_bytes(4, "big") + blob for blob in blobs)


ONE, TWO = record(encode(FIRST), b"votes", b"events"), record(encode(SECOND), b"votes")
VALID = gzip.compress(START + ONE + TWO)
OTHER_ONE, OTHER_TWO = (record(encode(dataclasses.replace(block, tick=99)), b"votes") for block in (FIRST, SECOND))
DAMAGED = {
    "truncated": VALID[:-1],
    "not a valid gzip": VALID[:-8] + bytes(8),
    "after its end": VALID + b"x",
    "format that this release reads": gzip.compress(b"agent-world blocks 2\n" + ONE + TWO),
    "ends before": gzip.compress(START + ONE + b"\xff" * 8),
    "after its last block": gzip.compress(START + ONE + TWO + TWO),
    "no certificate": gzip.compress(START + record() + TWO),
    "header of block 1": gzip.compress(START + record(b"x", b"y") + TWO),
    "wrong block at height 1": gzip.compress(START + TWO + ONE),
    "wrong block at height 2": gzip.compress(START + OTHER_ONE + TWO),
    "hash in its name": gzip.compress(START + ONE + OTHER_TWO),
}


def test_the_documented_format_is_read_and_written():
    blocks = decode_segment(VALID, NAME)
    assert blocks[0].blobs[content_id(b"events")] == b"events"
    assert gzip.decompress(encode_segment(blocks)) == START + ONE + TWO


@pytest.mark.parametrize("cause", DAMAGED)
def test_damage_is_reported_with_the_name_of_the_segment(cause):
    with pytest.raises(DamagedObject, match=cause) as caught:
        decode_segment(DAMAGED[cause], NAME)
    assert caught.value.field == NAME.relative_path


@pytest.mark.parametrize("size", [MAX_SEGMENT_BYTES // 2, 8 * MAX_SEGMENT_BYTES], ids=["empty blobs", "large"])
def test_an_oversized_segment_is_refused_within_bounded_memory(size):
    data = gzip.compress(START + b"\xff" * 4 + bytes(size), 1)
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge, match=NAME.relative_path):
            decode_segment(data, NAME)
        assert tracemalloc.get_traced_memory()[1] < 4 * MAX_SEGMENT_BYTES
    finally:
        tracemalloc.stop()


def test_only_exact_names_in_the_right_folder_are_segments():
    block_id = "ab" * 32
    path = f"g/segments/000/001/000/000000256001-000000256030-{block_id}.gz"
    impossible = [SegmentName(*heights, block_id).path("g") for heights in ((0, 0), (5, 4), (250, 257))]
    listing = dict.fromkeys([*impossible, f"{path}.bak", path.replace("/001/", "/002/")], 1)
    assert parse_segment_names({path: 7} | listing) == {SegmentName(256_001, 256_030, block_id): 7}
