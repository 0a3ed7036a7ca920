"""Tests for the golden wire vectors, using an encoder and a decoder that share no code with the project's codec.

The project's code is only compared against the vectors. This file uses libsodium for Ed25519; the project uses OpenSSL.
"""

import functools
import json
import re
import struct
from pathlib import Path
from typing import Any

import cbor2
import pytest
from blake3 import blake3
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import VerificationFailed
from agentworld_core import ids
from agentworld_core.codec import decode, decode_sorted, decode_value, encode, encode_ordered, encode_value
from agentworld_core.errors import RETRYABLE_WIRE_CODES, WIRE_CODES, AgentWorldError
from agentworld_core.messages import BlockBundle, Genesis
from agentworld_core.signing import signed_bytes, verify_bytes
from tests.unit.client.chain_source import ChainSource
from wirespec.schema import all_messages

DOCS = Path(__file__).parents[3] / "docs" / "reference"
FILE: dict[str, Any] = json.loads((DOCS / "wire-vectors.json").read_text(encoding="utf-8"))
SCHEMA: dict[str, dict[str, Any]] = {entry["name"]: entry for entry in FILE["schema"]}
BY_NAME = {message.name: message.cls for message in all_messages().values()}


class FixedBlockSource(ChainSource):
    """A block source that serves only the given bundles."""

    def __init__(self, bundles: list[BlockBundle]):
        self.bundles, self.blobs, self.asked = bundles, {}, []


def case_of(entry: dict[str, Any]) -> str:
    return f"{entry['name']}: {entry['case']}"


# An independent implementation of docs/reference/wire-format.md


def head(major: int, argument: int) -> bytes:
    if argument < 24:
        return bytes([major << 5 | argument])
    for code, form in ((24, ">B"), (25, ">H"), (26, ">I"), (27, ">Q")):
        if argument < 1 << (8 * struct.calcsize(form)):
            return bytes([major << 5 | code]) + struct.pack(form, argument)
    raise AssertionError(argument)


def wire_fields(value: dict[str, Any]) -> list[Any]:
    """Return a message's schema number and field values, without trailing fields that have their ``absent`` value."""
    schema = SCHEMA[value["$message"]]
    fields = list(schema["fields"])
    while "absent" in fields[-1] and value[fields[-1]["name"]] == fields[-1]["absent"]:
        fields.pop()
    return [schema["number"], *(value[field["name"]] for field in fields)]


def encoded(value: Any) -> bytes:
    """Encode a value from the vector file as canonical CBOR."""
    if value is None or isinstance(value, bool):
        return {False: b"\xf4", True: b"\xf5", None: b"\xf6"}[value]
    if isinstance(value, int):
        return head(0, value) if value >= 0 else head(1, -1 - value)
    if isinstance(value, float):
        return b"\xfb" + struct.pack(">d", value)
    if isinstance(value, str):
        return head(3, len(value.encode())) + value.encode()
    if isinstance(value, list):
        return head(4, len(value)) + b"".join(map(encoded, value))
    if "$bytes" in value:
        data = bytes.fromhex(value["$bytes"])
        return head(2, len(data)) + data
    if "$int" in value:
        return encoded(int(value["$int"]))
    if "$message" in value:
        return encoded(wire_fields(value))
    entries = sorted((encoded(key), encoded(item)) for key, item in value.items())
    return head(5, len(entries)) + b"".join(key + item for key, item in entries)


def content_id(data: bytes) -> str:
    return blake3(data).hexdigest()


def unsigned(value: dict[str, Any]) -> dict[str, Any]:
    return {**value, "signatures": []} if "signatures" in value else {**value, "signature": {"$bytes": ""}}


def bytes_to_sign(value: dict[str, Any]) -> bytes:
    """Return the bytes that the signature of a message covers."""
    name = value["$message"]
    return f"agentworld/v1/{name}/{value['world_id']}\0".encode() + encoded(unsigned(value))


def votes_of(certificate: dict[str, Any]) -> list[dict[str, Any]]:
    """Expand a certificate into its precommits."""
    shared = ("world_id", "height", "term", "attempt", "block_hash", "directory_epoch")
    common = {name: certificate[name] for name in shared}
    return [{**common, "phase": 2, **vote, "$message": "vote"} for vote in certificate["votes"]]


def plain(value: Any) -> Any:
    """Convert a value from the vector file to Python data, with messages as lists."""
    if isinstance(value, list):
        return [plain(item) for item in value]
    if not isinstance(value, dict):
        return value
    if "$bytes" in value:
        return bytes.fromhex(value["$bytes"])
    if "$int" in value:
        return int(value["$int"])
    if "$message" in value:
        return [plain(item) for item in wire_fields(value)]
    return {key: plain(item) for key, item in value.items()}


# The vector file is consistent with itself and with wire-format.md


@pytest.mark.parametrize("entry", FILE["messages"], ids=case_of)
def test_message_vector_has_the_stated_encoding_and_content_id_and_round_trips(entry):
    data = bytes.fromhex(entry["encoding"])
    assert encoded(entry["value"]) == data
    assert content_id(data) == entry["content_id"]
    assert cbor2.loads(data) == plain(entry["value"])
    assert cbor2.dumps(plain(entry["value"]), canonical=True) == data, "another library's canonical form is the same"
    message = decode(BY_NAME[entry["name"]], data)
    assert encode(message) == data
    if entry["name"] != "certificate":
        for signature in entry.get("signatures", ()):
            assert signed_bytes(message).hex() == signature["signed_bytes"]


@pytest.mark.parametrize("entry", [entry for entry in FILE["messages"] if "signatures" in entry], ids=case_of)
def test_signature_vector_covers_the_stated_bytes_and_is_reproducible(entry):
    value = entry["value"]
    carriers = votes_of(value) if entry["name"] == "certificate" else [value] * len(entry["signatures"])
    assert len(carriers) == len(entry["signatures"])
    for signature, carrier in zip(entry["signatures"], carriers, strict=True):
        data = bytes.fromhex(signature["signed_bytes"])
        key = SigningKey(bytes.fromhex(signature["seed"]))
        assert data == bytes_to_sign(carrier)
        assert bytes(key.verify_key).hex() == signature["public_key"]
        assert blake3(bytes(key.verify_key)).digest()[:16].hex() == signature["key_id"]
        assert key.sign(data).signature.hex() == signature["signature"]
        assert signature["signature"] in entry["encoding"]


def test_every_message_type_has_a_vector_and_signed_types_have_a_signed_one():
    cases = [entry["name"] for entry in FILE["messages"]]
    signed = {entry["name"] for entry in FILE["messages"] if "signatures" in entry}
    assert set(cases) == set(SCHEMA)
    for name, schema in SCHEMA.items():
        fields = {field["name"] for field in schema["fields"]}
        if "world_id" in fields and fields & {"signature", "signatures"}:
            assert name in signed


@pytest.mark.parametrize("entry", FILE["values"], ids=lambda entry: entry["encoding"][:40])
def test_schemaless_value_has_the_stated_encoding_and_content_id(entry):
    data = bytes.fromhex(entry["encoding"])
    assert encoded(entry["value"]) == data
    assert content_id(data) == entry["content_id"]
    is_float = isinstance(entry["value"], float)  # cbor2's canonical mode would shorten it
    assert cbor2.dumps(plain(entry["value"]), canonical=not is_float) == data
    assert encode_value(plain(entry["value"])) == data
    assert decode_sorted(data) == plain(entry["value"])


def rule_value(value: Any) -> tuple[Any, bytes]:
    """Return the value that a vector of ``rule_values`` describes, and its encoding according to the manual."""
    if not isinstance(value, dict | list):
        return value, cbor2.dumps(value)
    if isinstance(value, list):
        items = [rule_value(item) for item in value]
        return [item for item, _ in items], head(4, len(items)) + b"".join(data for _, data in items)
    if "$tuple" in value:
        items, data = rule_value(value["$tuple"])
        return tuple(items), head(6, 42837) + data
    entries = {key: rule_value(item) for key, item in value["$map"]}
    data = b"".join(cbor2.dumps(key) + data for key, (_, data) in entries.items())
    return {key: item for key, (item, _) in entries.items()}, head(5, len(entries)) + data


@pytest.mark.parametrize("entry", FILE["rule_values"], ids=lambda entry: entry["encoding"][:24])
def test_value_of_a_rule_has_its_order_and_its_tuples(entry):
    value, data = rule_value(entry["value"])
    assert data.hex() == entry["encoding"] == encode_ordered(value).hex()
    assert repr(decode_value(data)) == repr(value)
    assert encode_value(value).hex() == entry["sorted"]


def test_hash_references_between_vectors_are_consistent():
    """Check the table of hashes in wire-format.md against the vectors that reference each other."""
    values: dict[str, list[dict[str, Any]]] = {name: [] for name in SCHEMA}
    for entry in FILE["messages"]:
        values[entry["name"]].append(entry["value"])
    block, batch, genesis = values["block"][0], values["batch"][0], values["genesis"][0]
    action, directories = values["action"][0], values["directory"]
    assert action["payload_hash"] == content_id(bytes.fromhex(action["payload_cbor"]["$bytes"]))
    assert action["action_id"] == content_id(encoded({**unsigned(action), "action_id": ""}))
    assert batch["batch_id"] == content_id(encoded([content_id(encoded(item)) for item in batch["actions"]]))
    assert block["action_root"] == content_id(encoded(batch))
    assert block["prev_block_hash"] == content_id(encoded(genesis))
    assert block["journal_ref"] == content_id(encoded({"$message": "journal", "segments": block["segments"]}))
    assert block["segments"][0]["content_hash"] == content_id(encoded(values["events"][0]))
    events = [item for item in values["event"] if item["tick"] == 1]
    assert block["event_root"] == content_id(encoded({"$message": "events", "events": events}))
    assert block["receipts_root"] == content_id(encoded(values["receipts"][0]))
    manifest = values["snapshot_manifest"][0]
    assert block["snapshot_ref"] == content_id(encoded(manifest))
    assert manifest["chunks"][0]["content_hash"] == content_id(encoded(values["state_chunk"][0]))
    assert manifest["state_root"] == block["state_root"] == content_id(encoded(values["tree_leaf"][0]))
    assert directories[1]["previous_hash"] == content_id(encoded(unsigned(directories[0])))
    assert directories[1]["revoked"][0]["statement"] == content_id(encoded(unsigned(values["revocation"][0])))
    assert values["certificate"][0]["block_hash"] == values["head"][0]["block_hash"] == content_id(encoded(block))


@pytest.mark.parametrize("entry", FILE["unverifiable"], ids=lambda entry: entry["why"])
def test_invalid_signature_vectors_do_not_verify(entry):
    key, data, signature = (bytes.fromhex(entry[name]) for name in ("public_key", "signed_bytes", "signature"))
    with pytest.raises(BadSignatureError):
        VerifyKey(key).verify(data, signature)
    assert not verify_bytes(key, signature, data)


@pytest.mark.parametrize("entry", FILE["edge_signatures"], ids=lambda entry: entry["why"])
def test_edge_case_signatures_have_the_stated_result(entry):
    key, data, signature = (bytes.fromhex(entry[name]) for name in ("public_key", "signed_bytes", "signature"))
    assert verify_bytes(key, signature, data) is entry["verifies"]


@pytest.mark.parametrize("entry", FILE["judged_blocks"], ids=lambda entry: entry["why"])
async def test_block_vectors_are_accepted_or_rejected_as_stated(entry):
    """The blocks are verified from their bytes alone, as `agentworld verify` does."""
    genesis = next(item for item in FILE["messages"] if item["case"] == "the genesis document")
    blocks = [*FILE["blocks"][: entry["after"]], entry["bundle"]]
    for replay in (False, True):
        verifier = Verifier(decode(Genesis, bytes.fromhex(genesis["encoding"])), replay=replay)
        source = FixedBlockSource([decode(BlockBundle, bytes.fromhex(block)) for block in blocks])
        if entry["replays" if replay else "valid"]:
            assert (await verifier.verify(source, up_to=len(blocks))).height == len(blocks)
        else:
            with pytest.raises(VerificationFailed) as caught:
                await verifier.verify(source, up_to=len(blocks))
            assert (caught.value.height, caught.value.place) == (len(blocks), entry["place"])


@pytest.mark.parametrize("entry", FILE["wrong_genesis"], ids=lambda entry: entry["why"])
def test_invalid_genesis_vectors_are_rejected(entry):
    with pytest.raises(VerificationFailed) as caught:
        Verifier(decode(Genesis, bytes.fromhex(entry["genesis"])))
    assert (caught.value.place, caught.value.cause_code) == (f"genesis.{entry['place']}", entry["code"])


async def test_sample_archive_contains_the_block_vectors():
    path = DOCS / FILE["archive"]["file"]
    assert content_id(path.read_bytes()) == FILE["archive"]["archive_hash"]
    with ArchiveSource(path) as source:
        assert [encode(bundle).hex() for bundle in await source.blocks(1)] == FILE["blocks"]


def test_key_hash_and_wire_code_vectors_are_correct():
    for entry in FILE["hashes"]:
        assert content_id(bytes.fromhex(entry["bytes"])) == entry["content_id"]
    for entry in FILE["keys"]:
        public = bytes(SigningKey(bytes.fromhex(entry["seed"])).verify_key)
        assert entry["seed"] == content_id(entry["name"].encode())
        assert (public.hex(), blake3(public).digest()[:16].hex()) == (entry["public_key"], entry["key_id"])
    assert {code for code, says in FILE["wire_codes"].items() if says["retryable"]} == RETRYABLE_WIRE_CODES
    assert set(FILE["wire_codes"]) == WIRE_CODES


# The project's codec agrees with the vector file


@pytest.mark.parametrize("entry", FILE["refusals"], ids=lambda entry: f"{entry['decode_as']}: {entry['why']}")
def test_codec_rejects_invalid_encodings_with_the_stated_code(entry):
    data = bytes.fromhex(entry["encoding"])
    limit = {"limit": entry["limit"]} if "limit" in entry else {}
    name = entry["decode_as"]
    read = {"value": decode_sorted, "rule_value": decode_value}.get(name) or functools.partial(decode, BY_NAME[name])
    with pytest.raises(AgentWorldError) as caught:
        read(data, **limit)
    assert caught.value.code == entry["code"]


def test_worked_example_in_the_docs_matches_its_vector():
    text = (DOCS / "wire-format.md").read_text(encoding="utf-8")
    example = text[text.index("<!-- example: generated") : text.index("<!-- end of example")]
    entry = next(entry for entry in FILE["messages"] if entry["name"] == "action")
    last_block = re.findall(r"```text\n(.*?)```", example, flags=re.DOTALL)[-1]
    assert "".join(last_block.split()) == entry["encoding"]
    for name in ("seed", "public_key", "key_id"):
        assert entry["signatures"][0][name] in example
    signature = entry["signatures"][0]["signature"]
    assert signature[:64] in example
    assert signature[64:] in example


def test_id_patterns_in_the_docs_match_the_code():
    text = (DOCS / "wire-format.md").read_text(encoding="utf-8")
    said = dict(re.findall(r"^\| (id|kind|content id|key id) \| `([^`]+)`", text, flags=re.MULTILINE))
    assert said == {
        "id": ids._ID.pattern,
        "kind": ids._KIND.pattern,
        "content id": ids._HASH.pattern,
        "key id": ids._KEY_ID.pattern,
    }


def test_the_proof_of_a_key_change_is_the_new_keys_signature_of_the_documented_bytes():
    vector = FILE["rekey"]
    parts = [vector["world_id"], vector["agent_id"], bytes.fromhex(vector["old_public_key"])]
    signed = b"agentworld/v1/rekey\0" + cbor2.dumps(parts)
    payload = cbor2.loads(bytes.fromhex(vector["payload_cbor"]))
    assert VerifyKey(payload["public_key"]).verify(signed, payload["proof"]).hex() == vector["signed_bytes"]
