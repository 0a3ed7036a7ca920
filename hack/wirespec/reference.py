"""Generate the tables and the worked example of wire-format.md, wire-messages.md and peer-protocol.md.

The reference promises what it shows, so it lists only the public messages. The others travel only between nodes, and
the page for developers links to their classes.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from agentworld_core.codec import DEFAULT_LIMIT, encode, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.messages import GENESIS_LIMIT, ActionEnvelope
from agentworld_core.signing import signed_bytes
from agentworld_core.values import MAX_DEPTH
from agentworld_core.world.actions import action_id_of, envelope_id
from reference.markdown import table
from wirespec.files import ROOT
from wirespec.routes import (
    GOSSIP,
    HTTP,
    IN_FILES,
    NETWORK_LIMITS,
    PUBLIC_GOSSIP,
    PUBLIC_REQUESTS,
    RAW_BODIES,
    REQUESTS,
    ROUTES,
    SIGNERS,
)
from wirespec.samples import signer, worked_action
from wirespec.schema import Message, all_messages

_COMMON_FIELDS = {
    "world_id": "The ID of the world.",
    "height": "The height of the block.",
    "term": "The term of the leader lease. Together with `attempt`, it identifies the round.",
    "attempt": "The number of the attempt within the term, starting at 0.",
    "block_hash": "The hash of the signed block.",
    "state_root": "The root of the state tree after the block.",
    "directory_epoch": "The epoch of the membership directory that is active at this height.",
    "proposer_id": "The ID of the proposing member.",
    "key_id": "The ID of the signing key.",
    "public_key": "An Ed25519 public key.",
    "signature": "The Ed25519 signature of the [signed bytes](wire-format.md#signatures).",
    "signatures": "The signatures of governance keys.",
}
"""The default descriptions of fields that many messages share. A field's own ``#:`` comment takes precedence."""


def wire_sections() -> dict[str, str]:
    """Return the generated sections of docs/reference/wire-format.md by name.

    Exit if a route names an unknown message.
    """
    known = {message.name for message in all_messages().values()}
    unknown = {*ROUTES, *itertools.chain(*REQUESTS.values())} - {*known, *RAW_BODIES}
    if unknown:
        raise SystemExit(f"hack/wirespec/routes.py names unknown messages: {sorted(unknown)}")
    return {
        "limits": table(("Item", "Limit"), _limit_rows()),
        "topics": table(("Topic", "Message"), _route_rows(PUBLIC_GOSSIP, _link_from_reference)),
        "requests": _request_table(PUBLIC_REQUESTS, _link_from_reference),
        "http": table(("Endpoint", "Message"), _route_rows(HTTP, _link_from_reference)),
        "example": "\n".join(_example_lines()) + "\n",
    }


def peer_sections() -> dict[str, str]:
    """Return the generated sections of docs/develop/peer-protocol.md by name."""
    return {
        "topics": table(("Topic", "Message"), _route_rows(GOSSIP, _link_from_develop)),
        "requests": _request_table((name for name in REQUESTS if name not in PUBLIC_REQUESTS), _link_from_develop),
    }


def message_sections() -> dict[str, str]:
    """Return the generated sections of docs/reference/wire-messages.md by name.

    Exit unless ``SIGNERS`` lists exactly the signed messages.
    """
    signed = {message.name for message in all_messages().values() if message.is_signed}
    if signed != SIGNERS.keys():
        raise SystemExit(f"hack/wirespec/routes.py: SIGNERS is out of date for {sorted(signed ^ SIGNERS.keys())}")
    return {
        "repeated fields": table(("Field", "Type", "Description"), _common_field_rows()),
        "messages": "\n".join(line for message in _public_messages() for line in _message_lines(message)),
    }


@functools.cache
def _public_messages() -> tuple[Message, ...]:
    """Return the messages that are stored or exchanged with clients, and the messages in their fields."""
    by_name = {message.name: message for message in all_messages().values()}
    pending = [name for name, routes in ROUTES.items() if any(route.channel != GOSSIP for route in routes)]
    pending += [*IN_FILES, *(body for name in PUBLIC_REQUESTS for body in REQUESTS[name])]
    public: set[str] = set()
    while pending:
        name = pending.pop()
        if name not in public:
            public.add(name)
            pending += (nested for _, kind in by_name[name].fields for nested in kind.message_names)
    return tuple(message for name, message in by_name.items() if name in public)


def _request_table(protocols: Iterable[str], link: Callable[[str], str]) -> str:
    """Return a table of requests. Adjacent protocols with the same bodies share a row."""
    rows = (
        (", ".join(f"`{name}`" for name in names), *(body if body in RAW_BODIES else link(body) for body in bodies))
        for bodies, names in itertools.groupby(protocols, lambda name: REQUESTS[name])
    )
    return table(("Protocol", "Request", "Response"), rows)


def _limit_rows() -> Iterator[tuple[str, str]]:
    yield "Encoded message, unless another limit is given", _format_size(DEFAULT_LIMIT)
    yield "Genesis", _format_size(GENESIS_LIMIT)
    yield "Nesting depth of schemaless data", str(MAX_DEPTH)
    yield "Gossip message", _format_size(NETWORK_LIMITS.publish_bytes)
    yield "Request or response", _format_size(NETWORK_LIMITS.request_bytes)
    yield "Concurrent requests per peer", str(NETWORK_LIMITS.serve_per_peer)


def _route_rows(channel: str, link: Callable[[str], str]) -> Iterator[tuple[str, str]]:
    """Yield the table rows (places, message link) for the messages that use a channel, such as gossip or HTTP.

    Adjacent places with the same size limit share a row. The limit is shown unless it is the default.
    """
    for name, routes in ROUTES.items():
        matching = [route for route in routes if route.channel == channel]
        for limit, places in itertools.groupby(matching, lambda route: route.limit):
            limit_suffix = "" if limit == DEFAULT_LIMIT else f", {_format_size(limit)}"
            yield ", ".join(place.where for place in places), f"{link(name)}{limit_suffix}"


def _link_from_reference(name: str) -> str:
    return f"[{name}](wire-messages.md#{name})"


def _link_from_develop(name: str) -> str:
    """Return a link to a public message in the reference, or to the source file of an internal one."""
    message = next(message for message in all_messages().values() if message.name == name)
    if message in _public_messages():
        return f"[{name}](../reference/wire-messages.md#{name})"
    return f"[{name}](../../{Path(inspect.getfile(message.cls)).resolve().relative_to(ROOT).as_posix()})"


def _format_size(count: int) -> str:
    """Format a size in the largest of MiB, KiB and bytes that divides it exactly."""
    for unit_bytes, unit in ((2**20, "MiB"), (2**10, "KiB")):
        if count % unit_bytes == 0:
            return f"{count // unit_bytes} {unit}"
    return f"{count} bytes"


def _common_field_rows() -> Iterator[tuple[str, str, str]]:
    """Yield the name, type and default description of each field that many messages share.

    Exit unless the field has one type in all messages that use the default description.
    """
    for name, meaning in _COMMON_FIELDS.items():
        users = (message for message in _public_messages() if _is_common_field(message, name))
        type_names = {kind.as_markdown() for message in users for field, kind in message.fields if field == name}
        if len(type_names) != 1:
            raise SystemExit(f"hack/wirespec/reference.py: {name} has the types {sorted(type_names)}")
        yield f"`{name}`", type_names.pop(), meaning


def _message_lines(message: Message) -> Iterator[str]:
    """Yield the Markdown lines of one message's section: heading, summary and field table."""
    yield f"### {message.name}"
    yield ""
    count = f"{len(message.fields)} field{'s' if len(message.fields) > 1 else ''}"
    sentences = [f"Schema number {message.number}, {count}. {_docstring_to_markdown(message.meaning)}"]
    if message.is_signed:
        sentences.append(f"Signed by {SIGNERS[message.name]}.")
    # The gossip topics and HTTP endpoints are listed in the tables of wire-format.md and peer-protocol.md.
    sentences += (
        f"{route.channel}: {route.where}, at most {_format_size(route.limit)}."
        for route in ROUTES.get(message.name, ())
        if route.channel not in (GOSSIP, PUBLIC_GOSSIP, HTTP)
    )
    yield " ".join(sentences)
    yield ""
    yield "| Field | Type | Description |"
    yield "|---|---|---|"
    for is_common, fields in itertools.groupby(message.fields, lambda field: _is_common_field(message, field[0])):
        if is_common:
            yield f"| {', '.join(f'`{name}`' for name, _ in fields)} | | |"
        else:
            yield from (
                f"| `{name}` | {kind.as_markdown()} | {message.meanings.get(name, '')} |" for name, kind in fields
            )
    yield ""


def _is_common_field(message: Message, name: str) -> bool:
    """Return whether a message's field is documented only in the table of shared fields."""
    return name in _COMMON_FIELDS and name not in message.meanings


def _docstring_to_markdown(docstring: str) -> str:
    """Convert a docstring to one line of Markdown, replacing multi-word message class names with their wire names."""
    names = {message.cls.__name__: message.name for message in all_messages().values() if "_" in message.name}
    text = " ".join(docstring.replace("``", "`").split())
    return re.sub(r"[A-Z]\w+", lambda word: names.get(word[0], word[0]), text)


def _example_lines() -> Iterator[str]:
    """Yield the Markdown lines of the worked example, which encodes and signs one action step by step."""
    action, ada = worked_action(), signer("ada")
    payload, signed_data, data = action.payload_cbor, signed_bytes(action), encode(action)
    yield "The seed of ada's key is the BLAKE3 hash of the three bytes `ada`:"
    yield ""
    yield "```text"
    yield f"seed        {ada.seed.hex()}"
    yield f"public key  {ada.public_key.hex()}"
    yield f"key id      {ada.key_id}      first 16 bytes of the BLAKE3 hash of the public key"
    yield "```"
    yield ""
    yield 'The payload is schemaless data, `{"position": [3, -4]}`:'
    yield ""
    yield "```text"
    yield "a1                      map of 1"
    yield "  68 706f736974696f6e   text of 8 bytes: position"
    yield "  82 03 23              list of 2: 3, -4"
    yield ""
    yield f"payload_cbor  {payload.hex()}"
    yield f"payload_hash  {content_id(payload)}"
    yield "```"
    yield ""
    yield "The action is first encoded with an empty `action_id` and an empty `signature`:"
    yield ""
    yield "```text"
    yield from _annotated_dump(action)
    yield "```"
    yield ""
    yield "The BLAKE3 hash of these bytes is the `action_id`. In the encoding, `78 40` and its 64 digits replace the"
    yield "empty text `60`. The signature covers the domain, followed by the resulting bytes:"
    yield ""
    yield "```text"
    yield f"action_id     {action_id_of(action)}"
    domain = signed_data[: signed_data.index(b"\0") + 1]
    yield f"domain        {domain.hex()}"
    yield f"              {domain[:-1].decode()} and a zero byte"
    yield f"signed bytes  the domain and {len(signed_data) - len(domain)} bytes, BLAKE3 {content_id(signed_data)}"
    yield f"signature     {action.signature.hex()[:64]}"
    yield f"              {action.signature.hex()[64:]}"
    yield "```"
    yield ""
    yield f"Finally, `58 40` and the signature replace the empty bytes `40`. The action now has {len(data)} bytes,"
    yield f"and its BLAKE3 hash is `{envelope_id(action)}`:"
    yield ""
    yield "```text"
    text = data.hex()
    yield from (text[start : start + 96] for start in range(0, len(text), 96))
    yield "```"


def _annotated_dump(action: ActionEnvelope) -> Iterator[str]:
    """Yield an annotated hex dump of an action, one line per field, with ``action_id`` and ``signature`` empty."""
    yield f"{'8b':<6}{'':<36}list of 11"
    yield f"{'01':<6}{'':<36}schema number 1"
    for name, kind in all_messages()[1].fields:
        value = getattr(action, name)
        if name in ("action_id", "signature"):
            value = type(value)()
        head, body = _split_encoding(value)
        shown = body if len(body) <= 32 else f"{body[:28]}…"
        yield f"{head:<6}{shown:<36}{name}: {kind.kind}{_describe_value(value)}"


def _describe_value(value: object) -> str:
    """Return a value's annotation in the hex dump: an integer or short string itself, and otherwise its length."""
    if isinstance(value, int):
        return f" {value}"
    if isinstance(value, str) and len(value) < 32:
        return f" {value}" if value else ", empty"
    return f" of {len(value)}" if isinstance(value, str | bytes) else ""


def _split_encoding(value: int | str | bytes) -> tuple[str, str]:
    """Return the CBOR encoding of a value as two hex strings: the head and the content that follows it."""
    data = encode_value(value)
    body_size = len(data) - 1
    if not isinstance(value, int):
        body_size = len(value.encode() if isinstance(value, str) else value)
    return data[: len(data) - body_size].hex(), data[len(data) - body_size :].hex()
