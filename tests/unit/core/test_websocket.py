"""WebSocket frames match the examples in section 5.7 of RFC 6455."""

from __future__ import annotations

import pytest

from agentworld_core.websocket import BINARY, TEXT, build_frame, parse_header


def test_a_masked_frame_matches_the_specification():
    assert build_frame(TEXT, b"Hello", mask=bytes.fromhex("37fa213d")).hex() == "818537fa213d7f9f4d5158"


@pytest.mark.parametrize(
    ("size", "text"), [(0, "8200"), (125, "827d"), (126, "827e007e"), (65_536, "827f0000000000010000")]
)
def test_a_header_has_the_shortest_length_and_is_parsed_only_when_complete(size, text):
    header = bytes.fromhex(text)
    assert build_frame(BINARY, bytes(size)) == header + bytes(size)
    assert parse_header(header) == (len(header), size)
    assert parse_header(header[:-1]) is None
