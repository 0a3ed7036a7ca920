"""Stream framing: reassembly from arbitrary chunks, interleaving of messages, limits and malformed input."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_node.network.frames import (
    MAX_FRAGMENT_BYTES,
    FrameError,
    FrameReader,
    FrameWriter,
    Kind,
    Message,
    encode_request,
    parse_request,
)

BODY_KINDS = [Kind.REQUEST, Kind.VALUE, Kind.ERROR]


def reader(message_bytes: int = 1_000_000, open_messages: int = 8) -> FrameReader:
    return FrameReader(message_bytes=message_bytes, open_messages=open_messages)


def drain(writer: FrameWriter) -> list[bytes]:
    out = []
    while data := writer.take():
        out.append(data)
    return out


@given(
    st.lists(st.tuples(st.sampled_from(BODY_KINDS), st.integers(0, 3 * MAX_FRAGMENT_BYTES)), max_size=6),
    st.integers(min_value=1, max_value=1_000),
    st.integers(0, 2**32),
)
def test_messages_are_reassembled_from_arbitrary_chunks(shapes, pieces, seed):
    rng = random.Random(seed)
    messages = [Message(kind, number, rng.randbytes(size)) for number, (kind, size) in enumerate(shapes)]
    writer = FrameWriter(queue_bytes=10**9)
    for message in messages:
        assert writer.put(message)
    stream = b"".join(drain(writer))
    chunk = len(stream) // pieces + 1
    frames = reader()
    got = [message for at in range(0, len(stream), chunk) for message in frames.feed(stream[at : at + chunk])]
    assert sorted(got, key=lambda message: message.number) == messages


def test_short_messages_overtake_long_ones():
    writer = FrameWriter(queue_bytes=10**9)
    for number in range(4):
        writer.put(Message(Kind.VALUE, number, bytes(10 * MAX_FRAGMENT_BYTES)))
    first = writer.take()
    writer.put(Message(Kind.VALUE, 4, bytes(5 * MAX_FRAGMENT_BYTES)))
    writer.put(Message(Kind.VALUE, 5, b"small"))
    frames = reader()
    done = [(message.number, at) for at, data in enumerate((first, *drain(writer))) for message in frames.feed(data)]
    assert done[:2] == [(5, 1), (4, 8)], "only the oldest had a turn before"


def test_a_long_message_is_not_starved_by_short_ones():
    writer, frames, done = FrameWriter(queue_bytes=10**9), reader(), []
    writer.put(Message(Kind.VALUE, 0, bytes(10 * MAX_FRAGMENT_BYTES)))
    for number in range(1, 50):
        writer.put(Message(Kind.VALUE, number, bytes(MAX_FRAGMENT_BYTES)))
        done += [message.number for message in frames.feed(writer.take())]
    assert 0 in done


@given(
    st.lists(st.tuples(st.sampled_from(["", "action", "vote"]), st.integers(0, 3 * MAX_FRAGMENT_BYTES)), max_size=12),
    st.data(),
)
def test_messages_in_one_lane_keep_their_order(shapes, data):
    writer, frames, done = FrameWriter(queue_bytes=10**9), reader(), []
    for number, (lane, size) in enumerate(shapes):
        writer.put(Message(Kind.GOSSIP, number, bytes(size)), lane)
        if data.draw(st.booleans()):
            done += frames.feed(writer.take())
    done += [message for sent in drain(writer) for message in frames.feed(sent)]
    assert len(done) == len(shapes)
    for lane in ("action", "vote"):
        numbers = [message.number for message in done if shapes[message.number][0] == lane]
        assert numbers == sorted(numbers)


def test_a_short_message_overtakes_a_long_one_in_another_lane():
    writer, frames = FrameWriter(queue_bytes=10**9), reader()
    writer.put(Message(Kind.GOSSIP, 1, bytes(5 * MAX_FRAGMENT_BYTES)), "proposal")
    writer.put(Message(Kind.GOSSIP, 2, b"vote"), "vote")
    assert [message.number for sent in drain(writer) for message in frames.feed(sent)] == [2, 1]


def test_small_messages_share_a_write():
    writer = FrameWriter(queue_bytes=10**9)
    for number in range(20):
        writer.put(Message(Kind.VALUE, number, b"x" * 100))
    assert len(drain(writer)) == 1


def test_writer_refuses_messages_over_its_queue_limit():
    writer = FrameWriter(queue_bytes=100_000)
    assert writer.put(Message(Kind.VALUE, 1, bytes(90_000)))
    assert not writer.put(Message(Kind.VALUE, 2, bytes(20_000)))
    assert writer.put(Message(Kind.ERROR, 2, b"busy"))
    drain(writer)
    assert writer.put(Message(Kind.VALUE, 3, bytes(20_000)))


def test_writer_refuses_even_short_messages_when_the_peer_never_reads():
    writer = FrameWriter(queue_bytes=10**9)
    sent = 0
    while writer.put(Message(Kind.PONG, sent)):
        sent += 1
        assert sent < 10_000


def frame(kind: int, number: int = 1, body: bytes = b"", *, length: int | None = None) -> bytes:
    size = len(body) if length is None else length
    return size.to_bytes(4, "big") + bytes([kind]) + number.to_bytes(8, "big") + body


MORE = 0x80


@pytest.mark.parametrize(
    "data",
    [
        frame(0),
        frame(max(Kind) + 1),
        frame(MORE),
        frame(1, length=MAX_FRAGMENT_BYTES + 1),
        frame(1, length=0xFFFFFFFF),
        frame(Kind.PING, body=b"x"),
        frame(Kind.CANCEL | MORE),
        frame(Kind.VALUE | MORE),
        frame(Kind.VALUE, body=bytes(1001)),
        frame(Kind.VALUE | MORE, body=bytes(600)) + frame(Kind.VALUE, body=bytes(600)),
        b"".join(frame(Kind.VALUE | MORE, number, b"x") for number in range(9)),
        b"".join(frame(Kind.VALUE | MORE, number, bytes(999)) for number in range(5)),
    ],
)
def test_invalid_frames_are_refused(data):
    with pytest.raises(FrameError):
        list(reader(message_bytes=1000).feed(data))


@given(st.binary(max_size=2000))
def test_random_input_raises_only_frame_error_and_respects_the_size_limit(data):
    frames = reader(message_bytes=1000)
    try:
        for message in frames.feed(data):
            assert len(message.body) <= 1000
    except FrameError:
        pass


@given(st.text(max_size=100), st.binary(max_size=1000))
def test_request_round_trip(protocol, payload):
    assert parse_request(encode_request(protocol, payload)) == (protocol, payload)


@pytest.mark.parametrize("body", [b"", b"\0", b"\0\2a", b"\0\2\xff\xff"])
def test_request_without_a_protocol_is_refused(body):
    with pytest.raises(FrameError):
        parse_request(body)
