"""Generate the tables and the worked example of docs/reference/wire-format.md and docs/reference/wire-messages.md."""

from __future__ import annotations

import inspect
import itertools
import re
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from agentworld_core import errors as core_errors
from agentworld_core.codec import DEFAULT_LIMIT, encode, encode_value
from agentworld_core.codec_plans import MAX_DEPTH
from agentworld_core.errors import RETRYABLE_WIRE_CODES, WIRE_CODES, AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ledger import errors as ledger_errors
from agentworld_core.ledger import omissions
from agentworld_core.messages import GENESIS_LIMIT, ActionEnvelope
from agentworld_core.signing import signed_bytes
from agentworld_core.world import errors as world_errors
from agentworld_core.world.actions import action_id_of, envelope_id
from agentworld_node.network import interface
from agentworld_node.storage import errors as storage_errors
from wirespec.routes import GOSSIP, HTTP, NETWORK_LIMITS, RAW_BODIES, REQUESTS, ROUTES, SIGNERS
from wirespec.samples import signer, worked_action
from wirespec.schema import Message, all_messages

# The modules whose errors can be sent to peers and clients.
_ERROR_MODULES: tuple[ModuleType, ...] = (
    core_errors,
    ledger_errors,
    world_errors,
    omissions,
    interface,
    storage_errors,
)
_COMMON_FIELDS = {
    "world_id": "world that it belongs to",
    "height": "height of the block",
    "term": "term of the writer lease; with `attempt`, the round",
    "attempt": "try within the term, from 0",
    "block_hash": "hash of the signed block",
    "state_root": "root of the state tree after the block",
    "directory_epoch": "directory in force at the height",
    "proposer_id": "member that proposes",
    "key_id": "key that signs",
    "public_key": "Ed25519 key",
    "signature": "Ed25519, over the [signed bytes](wire-format.md#signatures)",
    "signatures": "of governance keys",
}
"""The default descriptions of fields that many messages share. A field's own ``#:`` comment takes precedence."""


def wire_sections() -> dict[str, str]:
    """Return the generated sections of docs/reference/wire-format.md by name.

    Exit if a route names an unknown message.
    """
    known = {message.name for message in all_messages().values()}
    unknown = {*ROUTES, *itertools.chain(*REQUESTS.values())} - {*known, *RAW_BODIES}
    if unknown:
        raise SystemExit(f"hack/wirespec/routes.py speaks of {sorted(unknown)}, which are no messages")
    return {
        "limits": _table(("what", "limit"), _limit_rows()),
        "topics": _table(("topic", "message"), _route_rows(GOSSIP)),
        "requests": _table(
            ("request", "question", "answer"),
            (
                (", ".join(f"`{name}`" for name in names), *map(_external_link, bodies))
                for bodies, names in itertools.groupby(REQUESTS, lambda name: REQUESTS[name])
            ),
        ),
        "http": _table(("endpoint", "message"), _route_rows(HTTP)),
        "example": "\n".join(_example_lines()) + "\n",
    }


def message_sections() -> dict[str, str]:
    """Return the generated sections of docs/reference/wire-messages.md by name.

    Exit unless ``SIGNERS`` lists exactly the signed messages.
    """
    signed = {message.name for message in all_messages().values() if message.is_signed}
    if signed != SIGNERS.keys():
        raise SystemExit(f"hack/wirespec/routes.py: who signs {sorted(signed ^ SIGNERS.keys())}?")
    return {
        "numbers": ", ".join(f"{number} {_link(message.name)}" for number, message in all_messages().items()) + "\n",
        "repeated fields": _table(("field", "type", "meaning"), _common_field_rows()),
        "messages": "\n".join(line for message in all_messages().values() for line in _message_lines(message)),
    }


def _table(header: tuple[str, ...], rows: Iterator[tuple[object, ...]]) -> str:
    lines = [header, ("---",) * len(header), *rows]
    return "".join("| " + " | ".join(str(cell) for cell in line) + " |\n" for line in lines)


def _limit_rows() -> Iterator[tuple[str, str]]:
    yield "an encoding, where nothing else is said", _format_size(DEFAULT_LIMIT)
    yield "a genesis", _format_size(GENESIS_LIMIT)
    yield "depth of data without a schema", str(MAX_DEPTH)
    yield "a gossip message", _format_size(NETWORK_LIMITS.publish_bytes)
    yield "a request and an answer", _format_size(NETWORK_LIMITS.request_bytes)
    yield "open requests of one peer", str(NETWORK_LIMITS.serve_per_peer)


def _route_rows(channel: str) -> Iterator[tuple[str, str]]:
    """Yield the table rows (places, message link) for the messages that use a channel, such as gossip or HTTP.

    Adjacent places with the same size limit share a row. The limit is shown unless it is the default.
    """
    for name, routes in ROUTES.items():
        matching = [route for route in routes if route.channel == channel]
        for limit, places in itertools.groupby(matching, lambda route: route.limit):
            limit_suffix = "" if limit == DEFAULT_LIMIT else f", {_format_size(limit)}"
            yield ", ".join(place.where for place in places), f"{_external_link(name)}{limit_suffix}"


def _external_link(body: str) -> str:
    """Return a Markdown link to a message in wire-messages.md. The description of a raw body is returned unchanged."""
    return body if body in RAW_BODIES else f"[{body}](wire-messages.md#{body})"


def _format_size(count: int) -> str:
    """Format a size in the largest of MiB, KiB and bytes that divides it exactly."""
    for unit_bytes, unit in ((2**20, "MiB"), (2**10, "KiB")):
        if count % unit_bytes == 0:
            return f"{count // unit_bytes} {unit}"
    return f"{count} bytes"


def _link(name: str) -> str:
    return f"[{name}](#{name})"


def _wire_codes() -> str:
    later, never = (
        ", ".join(f"`{code}`" for code in sorted(WIRE_CODES) if (code in RETRYABLE_WIRE_CODES) is wanted)
        for wanted in (True, False)
    )
    return f"- Try again later, unchanged: {later}.\n- Do not try again: {never}.\n"


def _error_rows() -> Iterator[tuple[object, ...]]:
    """Yield a table row for each error code that can reach a peer: code, wire code, HTTP status and meaning."""
    error_classes: dict[str, type[AgentWorldError]] = {}
    for module in _ERROR_MODULES:
        for _, error_class in inspect.getmembers(module, inspect.isclass):
            if issubclass(error_class, AgentWorldError) and error_class.__module__ == module.__name__:
                error_classes.setdefault(error_class.code, error_class)
    for code, error_class in sorted(error_classes.items()):
        if error_class is not AgentWorldError:
            yield f"`{code}`", f"`{error_class.wire}`", error_class.http_status, _first_paragraph(error_class)
    yield "`internal`", "`ERR_NOT_AVAILABLE`", 500, "The node failed; its log says why."


def _first_paragraph(error_class: type[Any]) -> str:
    """Return the first paragraph of a class's docstring, as Markdown for a table cell."""
    return _docstring_to_markdown(inspect.cleandoc(error_class.__doc__ or "").split("\n\n")[0]).replace("|", "\\|")


def _common_field_rows() -> Iterator[tuple[str, str, str]]:
    """Yield the name, type and default description of each field that many messages share.

    Exit unless the field has one type in all messages that use the default description.
    """
    for name, meaning in _COMMON_FIELDS.items():
        users = (message for message in all_messages().values() if _is_common_field(message, name))
        type_names = {kind.as_markdown() for message in users for field, kind in message.fields if field == name}
        if len(type_names) != 1:
            raise SystemExit(f"hack/wirespec/reference.py: {name} has the types {sorted(type_names)}")
        yield f"`{name}`", type_names.pop(), meaning


def _message_lines(message: Message) -> Iterator[str]:
    """Yield the Markdown lines of one message's section: heading, summary and field table."""
    yield f"### {message.name}"
    yield ""
    count = f"{len(message.fields)} field{'s' if len(message.fields) > 1 else ''}"
    sentences = [f"Number {message.number}, {count}. {_docstring_to_markdown(message.meaning)}"]
    if message.is_signed:
        sentences.append(f"Signed by {SIGNERS[message.name]}.")
    # The gossip topics and HTTP endpoints are listed in the tables of docs/reference/wire-format.md.
    sentences += (
        f"{route.channel}: {route.where}, at most {_format_size(route.limit)}."
        for route in ROUTES.get(message.name, ())
        if route.channel not in (GOSSIP, HTTP)
    )
    yield " ".join(sentences)
    yield ""
    yield "| field | type | meaning |"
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
    yield "The seed of ada's key is the BLAKE3 of the three bytes `ada`:"
    yield ""
    yield "```"
    yield f"seed        {ada.seed.hex()}"
    yield f"public key  {ada.public_key.hex()}"
    yield f"key id      {ada.key_id}      first 16 bytes of the BLAKE3 of the public key"
    yield "```"
    yield ""
    yield 'The payload is data without a schema, `{"position": [3, -4]}`:'
    yield ""
    yield "```"
    yield "a1                      map of 1"
    yield "  68 706f736974696f6e   text of 8 bytes: position"
    yield "  82 03 23              list of 2: 3, -4"
    yield ""
    yield f"payload_cbor  {payload.hex()}"
    yield f"payload_hash  {content_id(payload)}"
    yield "```"
    yield ""
    yield "The action, field by field; `action_id` and `signature` are still empty:"
    yield ""
    yield "```"
    yield from _annotated_dump(action)
    yield "```"
    yield ""
    yield "The BLAKE3 of these bytes is the `action_id`, which takes its place (`78 40` and 64 digits for `60`). What"
    yield "is signed is the domain and the bytes that result:"
    yield ""
    yield "```"
    yield f"action_id     {action_id_of(action)}"
    domain = signed_data[: signed_data.index(b"\0") + 1]
    yield f"domain        {domain.hex()}"
    yield f"              {domain[:-1].decode()} and a zero byte"
    yield f"signed bytes  the domain and {len(signed_data) - len(domain)} bytes, BLAKE3 {content_id(signed_data)}"
    yield f"signature     {action.signature.hex()[:64]}"
    yield f"              {action.signature.hex()[64:]}"
    yield "```"
    yield ""
    yield f"With the signature (`58 40` and 64 bytes for `40`) the action has {len(data)} bytes, of the BLAKE3"
    yield f"`{envelope_id(action)}`; these are the bytes:"
    yield ""
    yield "```"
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
        return f" {value}" if value else " of nothing"
    return f" of {len(value)}" if isinstance(value, str | bytes) else ""


def _split_encoding(value: int | str | bytes) -> tuple[str, str]:
    """Return the CBOR encoding of a value as two hex strings: the head and the content that follows it."""
    data = encode_value(value)
    body_size = len(data) - 1
    if not isinstance(value, int):
        body_size = len(value.encode() if isinstance(value, str) else value)
    return data[: len(data) - body_size].hex(), data[len(data) - body_size :].hex()
