"""The fuzz targets: every decoder of untrusted bytes, with its seed inputs and the properties of its result."""

from __future__ import annotations

import atexit
import dataclasses
import functools
import gzip
import json
import random
import shutil
import tempfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_client.bucket.block_segment import PackedBlock, compress, decode_segment, encode_segment
from agentworld_client.bucket.layout import Head, SegmentName, encode_head, parse_head
from agentworld_client.formats.json_format import document
from agentworld_core.codec import (
    decode,
    decode_sorted,
    decode_value,
    encode,
    encode_ordered,
    encode_value,
    schema_number,
)
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ledger.journal import read_events
from agentworld_core.ledger.snapshot import load_manifest, restore_snapshot
from agentworld_core.messages import ActionEnvelope, EventSegment, JournalSegmentRef, StateChunkRef
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import make_action, parse_payload
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.tree import StateProof, parse_node, verify_proof
from agentworld_node.api.submission import decode_actions
from agentworld_node.network.handlers import Reply, error_reply
from agentworld_node.storage import format_v1
from agentworld_supervisor.yaml_documents import read_documents
from tests.unit.fuzz.message_checks import message_checks
from tests.unit.fuzz.modules import module_decoders
from tests.unit.fuzz.mutate import mutated, mutated_bytes, mutated_tree
from tests.unit.fuzz.streams import frame_decoders
from wirespec.samples import SmallWorld, signer, smallest, world_samples
from wirespec.schema import all_messages

Mutate = Callable[[random.Random, Sequence[bytes]], bytes]


@dataclasses.dataclass(frozen=True)
class Decoder:
    """A fuzz target. ``mutate`` derives inputs from the ``seeds``, and ``take`` decodes one input.

    ``take`` returns the canonical encoding of the decoded value, which must equal the input, or None to skip that
    comparison. It may raise a subclass of AgentWorldError or one of the ``typed`` exceptions. Any other exception is a
    bug.
    """

    name: str
    seeds: tuple[bytes, ...]
    take: Callable[[bytes], bytes | None]
    mutate: Mutate = mutated
    typed: tuple[type[Exception], ...] = ()


def only_typed_errors(call: Callable[[], Any]) -> Any:
    """Return the result of the call, or None if it raises a subclass of AgentWorldError.

    The base class itself has no specific error code, so it fails the test.
    """
    try:
        return call()
    except AgentWorldError as error:
        if type(error) is AgentWorldError:
            raise AssertionError("an error without a code of its own") from error
        return None


@functools.cache
def decoders() -> dict[str, Decoder]:
    """Return all fuzz targets by name."""
    world = SmallWorld()
    targets = [*_messages(world), *_values(world), *_http(world), *_ledger(world), *_files(world), *_streams(world)]
    targets += [*_bucket(world), *module_decoders(Decoder)]
    return {decoder.name: decoder for decoder in targets}


def _messages(world: SmallWorld) -> list[Decoder]:
    samples = [value for _, value in world_samples(world)]
    checks = message_checks(world)

    def decoder_of(cls: type[Any], name: str, seeds: tuple[bytes, ...]) -> Decoder:
        def take(data: bytes) -> bytes:
            value = decode(cls, data)
            assert schema_number(data) == cls.SCHEMA_NUMBER
            if cls in checks:
                only_typed_errors(lambda: checks[cls](value))
            return encode(value)

        return Decoder(f"message {name}", seeds, take)

    targets = []
    for message in all_messages().values():
        matching = [value for value in samples if type(value) is message.cls]
        seeds = tuple(encode(value) for value in [*matching, smallest(message)])
        targets.append(decoder_of(message.cls, message.name, seeds))
    return targets


def _values(world: SmallWorld) -> list[Decoder]:
    payloads = tuple(action.payload_cbor for action in world.actions)
    data = tuple(encode_value(event.payload) for event in world.execution.events)

    def take_value(data: bytes) -> bytes:
        return encode_value(decode_sorted(data))

    def take_rule_value(data: bytes) -> bytes:
        return encode_ordered(decode_value(data))

    def take_number(data: bytes) -> None:
        number = schema_number(data)
        assert number is None or 0 <= number < 256

    def take_payload(data: bytes) -> None:
        for kind in ("agent.register", "object.create", "message.send", "mailbox.clear"):
            fields = {"world_id": "aurora", "actor_id": "ada", "kind": kind, "nonce": 1, "timestamp_ms": 1}
            draft = make_action(payload={}, **fields)  # type: ignore[arg-type]
            action = dataclasses.replace(draft, payload_cbor=data)
            only_typed_errors(functools.partial(parse_payload, action))

    return [
        Decoder("data without a schema", data, take_value),
        Decoder(
            "value of a rule", (encode_ordered({"to": (1, [2, ()]), "a": {"z": 0.5, "b": (None,)}}),), take_rule_value
        ),
        Decoder("schema number", (encode(world.actions[0]), encode(world.head)), take_number),
        Decoder("payload of an action", payloads, take_payload),
    ]


def _http(world: SmallWorld) -> list[Decoder]:
    one, several = document(world.actions[0]), {"actions": [document(action) for action in world.actions]}

    def checked(actions: list[ActionEnvelope]) -> None:
        for action in actions:
            assert decode(ActionEnvelope, encode(action)) == action

    return [
        Decoder(
            "body application/json",
            (json.dumps(one).encode(), json.dumps(several).encode()),
            lambda body: checked(decode_actions("application/json", body)[0]),
            mutate=_mutated_json,
        ),
        Decoder(
            "body application/cbor",
            (encode(world.actions[0]), _sample(world, "Actions")),
            lambda body: checked(decode_actions("application/cbor", body)[0]),
        ),
    ]


def _mutated_json(rng: random.Random, seeds: Sequence[bytes]) -> bytes:
    seed = rng.choice(seeds)
    if rng.random() < 0.4:
        return mutated_bytes(rng, seed, seeds)
    tree = json.loads(seed)
    for _ in range(rng.choice((1, 1, 2))):
        tree = mutated_tree(rng, tree)
    if rng.random() < 0.1:
        tree = {"actions": [tree, "\ud800", tree]}
    return json.dumps(_jsonable(tree), ensure_ascii=rng.random() < 0.5).encode("utf-8", "surrogatepass")


def _jsonable(tree: Any) -> Any:
    if isinstance(tree, Mapping):
        return {str(key): _jsonable(item) for key, item in tree.items()}
    if isinstance(tree, list):
        return [_jsonable(item) for item in tree]
    return tree if tree is None or isinstance(tree, bool | int | float | str) else "\udc80" + str(tree)


def _ledger(world: SmallWorld) -> list[Decoder]:
    execution = world.execution
    manifest_ref = execution.block.snapshot_ref or ""
    manifest = load_manifest(manifest_ref, execution.blobs.__getitem__)
    chunk = execution.blobs[manifest.chunks[0].content_hash]
    segments = execution.block.segments
    proof = execution.tree.prove(b"object/lamp")

    def take_chunk(data: bytes) -> bytes:
        ref = StateChunkRef(manifest.chunks[0].first_key, content_id(data), len(data))
        tree = restore_snapshot(dataclasses.replace(manifest, chunks=(ref,)), lambda _: data)
        assert tree.root == manifest.state_root
        return chunk

    def take_manifest(data: bytes) -> bytes:
        loaded = load_manifest(content_id(data), lambda _: data)
        only_typed_errors(lambda: restore_snapshot(loaded, lambda name: execution.blobs.get(name, b"")))
        return encode(loaded)

    def take_segment(data: bytes) -> bytes:
        ref = JournalSegmentRef(segments[0].from_event_id, segments[0].to_event_id, content_id(data), len(data))
        events = read_events([ref], lambda _: data)
        only_typed_errors(lambda: replay_events(world.chain.tree, events))
        return encode(EventSegment(events))

    def take_proof(data: bytes) -> bytes:
        decoded = decode(StateProof, data)
        root = content_id(decoded.nodes[0]) if decoded.nodes else execution.tree.root
        for key in (b"object/lamp", b"", b"agent/ada", b"zz"):
            value = only_typed_errors(functools.partial(verify_proof, root, key, decoded))
            assert root != execution.tree.root or value in (None, execution.tree.get(key))
        return encode(decoded)

    return [
        Decoder("chunk of a snapshot", (chunk,), take_chunk),
        Decoder("manifest of a snapshot", (encode(manifest),), take_manifest),
        Decoder("segment of a journal", (execution.blobs[segments[0].content_hash],), take_segment),
        Decoder("proof of state", (encode(proof), _sample(world, "StateProof")), take_proof),
        Decoder(
            "node of the state tree",
            (*proof.nodes, _sample(world, "TreeInner")),
            lambda data: encode(parse_node(data)),
        ),
    ]


def _bucket(world: SmallWorld) -> list[Decoder]:
    header = encode(world.execution.block)
    name = SegmentName(1, 1, content_id(header))
    segment = encode_segment([PackedBlock(1, name.block_id, "", "", {name.block_id: header, **world.execution.blobs})])

    def take_file(data: bytes) -> None:
        assert decode_segment(data, name) == decode_segment(segment, name), "the CRC let a changed segment pass"

    def take_content(content: bytes) -> None:
        (block,) = decode_segment(compress(content), name)
        assert block.blobs[block.block_id] == header

    def as_bytes(rng: random.Random, seeds: Sequence[bytes]) -> bytes:
        return mutated_bytes(rng, seeds[0], seeds)

    head = encode_head(Head(1, name.block_id))
    return [
        Decoder("block segment", (segment,), take_file, mutate=as_bytes),
        Decoder("block segment, unpacked", (gzip.decompress(segment),), take_content, mutate=as_bytes),
        Decoder("head of a bucket", (head,), lambda data: encode_head(parse_head(data, "head")), mutate=as_bytes),
    ]


def _sample(world: SmallWorld, kind: str) -> bytes:
    return next(encode(value) for _, value in world_samples(world) if type(value).__name__ == kind)


def with_crc(data: bytes) -> bytes:
    """Replace the first four bytes with the CRC of the rest."""
    return zlib.crc32(data[4:]).to_bytes(4, "little") + data[4:]


def _files(world: SmallWorld) -> list[Decoder]:
    mark, folder = b"\x01\x02\x03\x04mark", Path(tempfile.mkdtemp(prefix="agentworld-fuzz-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    segment = folder / format_v1.LOG / f"{1:020d}.wal"
    segment.parent.mkdir()
    head, record = format_v1._LOG_HEADER, format_v1._LOG_RECORD
    data = with_crc(head.pack(0, b"AWWAL\x00\x00\x01", mark, 0, bytes(32)))
    originals = [(number, one) for number, one in enumerate((encode(world.polka[0]), b"", encode(world.body), b"x"), 1)]
    for number, payload in originals:
        data += with_crc(record.pack(0, mark, len(payload), number, number - 1, number, bytes(32)) + payload)

    def take_log(changed: bytes) -> None:
        segment.write_bytes(changed)
        records = [(item.kind, item.data) for item in format_v1.log_records(folder, format_v1.LOG)]
        assert set(records) <= set(originals), "the CRC let a changed record pass"

    def take_checked_log(changed: bytes) -> None:
        segment.write_bytes(changed)
        assert len(list(format_v1.log_records(folder, format_v1.LOG))) <= len(originals) + 1

    def with_right_crcs(rng: random.Random, seeds: Sequence[bytes]) -> bytes:
        """Corrupt one record or the header, and recompute its CRC so that the parser reads the corrupt content."""
        ends = [head.size]
        for _, payload in originals:
            ends.append(ends[-1] + record.size + len(payload))
        part = rng.randrange(len(ends))
        start, end = (0, ends[0]) if part == 0 else (ends[part - 1], ends[part])
        body = bytearray(seeds[0][start + 4 : end])
        for _ in range(rng.choice((1, 2, 8))):
            body[rng.randrange(len(body))] = rng.choice((0, 1, 127, 128, 255, rng.randrange(256)))
        return seeds[0][:start] + zlib.crc32(body).to_bytes(4, "little") + bytes(body) + seeds[0][end:]

    pem = signer("ada").pem()
    return [
        Decoder("segment of a former log, CRC made right", (data,), take_checked_log, mutate=with_right_crcs),
        Decoder(
            "segment of a former log", (data,), take_log, mutate=lambda rng, seeds: mutated_bytes(rng, seeds[0], seeds)
        ),
        Decoder(
            "private key in PEM",
            (pem,),
            lambda text: Ed25519Signer.from_pem(text).seed and None,
            mutate=lambda rng, seeds: mutated_bytes(rng, seeds[0], seeds),
        ),
        Decoder(
            "manifests",
            (
                b'a: &a {b: "\\U0001F30D", <<: {c: 0x1_0}}\nd: [*a, !!int 1, ~, no, 1e3]\n',
                b'{"a": [1.5, "\\ud83c\\udf0d"]}',
            ),
            lambda text: read_documents(text, field="file") and None,
            mutate=lambda rng, seeds: mutated_bytes(rng, rng.choice(seeds), seeds),
        ),
    ]


def _streams(world: SmallWorld) -> list[Decoder]:
    def take_reply(body: bytes) -> None:
        reply = Reply(ok=False, body=body)
        assert reply.value() is not None

    refusal = error_reply(AgentWorldError("a sentence", field="x", value="ключ")).body
    frames = (
        Decoder(name, seeds, take, mutate=lambda rng, seeds: mutated_bytes(rng, rng.choice(seeds), seeds), typed=typed)
        for name, seeds, take, typed in frame_decoders(encode(world.head))
    )
    as_bytes: Mutate = lambda rng, seeds: mutated_bytes(rng, seeds[0], seeds)  # noqa: E731
    return [*frames, Decoder("error in a reply", (refusal,), take_reply, mutate=as_bytes)]
