"""Parse HTTP requests strictly, and turn errors into JSON responses."""

from __future__ import annotations

import asyncio
import dataclasses
import gzip
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Middleware

from agentworld_core.codec import decode, encode, schema_number
from agentworld_core.errors import (
    AgentWorldError,
    InvalidField,
    MalformedEncoding,
    NotFound,
    TooLarge,
    Unauthenticated,
    Unsupported,
)
from agentworld_core.messages import MAX_ACTIONS_PER_BATCH, ActionEnvelope, Actions
from agentworld_core.text_input import parse_json
from agentworld_node.api.bodies import UnsupportedMediaType
from agentworld_node.api.handshake import VERSION, VERSION_HEADER
from agentworld_node.api.limits import MAX_BODY_BYTES

JSON = "application/json"
# Smaller responses are not worth compressing.
MIN_COMPRESSED_BYTES = 1024


def build_query_check(parameters: Mapping[Any, Collection[str]]) -> Middleware:
    """Return a middleware that rejects unknown or repeated query parameters.

    ``parameters`` maps each handler to the names that it accepts. Other handlers are not checked.
    """

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        known = parameters.get(request.match_info.handler)
        if known is not None:
            for name in request.query:
                if name not in known:
                    remedy = f"use {', '.join(known)}" if known else "this endpoint has no query parameters"
                    raise InvalidField("is not a parameter of this endpoint", field=name, remedy=remedy)
                if len(request.query.getall(name)) > 1:
                    raise InvalidField("must not be given more than once", field=name, value=request.query.getall(name))
        return await handler(request)

    return check


def parse_number(text: str) -> int | None:
    """Parse a non-negative integer of at most 19 ASCII digits. Return None for any other text."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else None


def query_integer(request: web.Request, name: str, default: int, low: int, high: int) -> int:
    """Return an integer query parameter, or ``default`` if it is absent.

    Raises InvalidField unless it is an integer from ``low`` to ``high``.
    """
    text = request.query.get(name)
    if text is None:
        return default
    value = parse_number(text)
    if value is None or not low <= value <= high:
        raise InvalidField(f"must be an integer from {low} to {high}", field=name, value=text)
    return value


def query_flag(request: web.Request, name: str) -> bool:
    """Return a boolean query parameter, or False if it is absent. Raises InvalidField for an invalid value."""
    text = request.query.get(name, "0")
    if text not in ("0", "1", "false", "true"):
        raise InvalidField("must be 0 or 1", field=name, value=text)
    return text in ("1", "true")


def accepts_gzip(request: web.Request) -> bool:
    """Return whether the request's Accept-Encoding header allows gzip.

    aiohttp's ``enable_compression`` ignores ``q=0``, and writes the whole body at once, outside the memory budget.
    """
    parts = [part.replace(" ", "").split(";") for part in request.headers.get("Accept-Encoding", "").lower().split(",")]
    return any(name == "gzip" and options not in (["q=0"], ["q=0.0"]) for name, *options in parts)


async def compressed_json_response(request: web.Request, body: bytes) -> web.Response:
    """Return a response with an encoded JSON body, compressed if it is large enough and the client accepts gzip."""
    headers = {}
    if len(body) > MIN_COMPRESSED_BYTES and accepts_gzip(request):
        body = await asyncio.to_thread(gzip.compress, body, 1)
        headers["Content-Encoding"] = "gzip"
    return web.Response(body=body, content_type=JSON, headers=headers)


def check_media_type(request: web.Request, media_types: Collection[str]) -> str:
    """Return the media type of the request body.

    Raises UnsupportedMediaType if it is not one of ``media_types``.
    """
    if (header := request.headers.get("Content-Type", "")) in media_types:
        return header
    # If the header is missing, aiohttp reports application/octet-stream, which is rejected like any other type.
    if request.content_type not in media_types:
        raise UnsupportedMediaType(
            "is not supported",
            field="Content-Type",
            value=request.content_type,
            remedy=f"use {' or '.join(media_types)}",
        )
    return request.content_type


def decode_message[T](cls: type[T], body: bytes) -> T:
    """Decode a CBOR request body as a message of type ``cls``.

    A decoding error names the invalid field, or "body" if the body is not such a message at all.
    """
    try:
        return decode(cls, body, limit=MAX_BODY_BYTES)
    except (MalformedEncoding, TooLarge) as error:
        raise attribute_to_body(error, f"send one {cls.SCHEMA_NAME} as {CBOR}") from None  # type: ignore[attr-defined]


def attribute_to_body(error: AgentWorldError, remedy: str) -> AgentWorldError:
    """Attribute a decoding error to the request body as a whole, unless it names a specific field.

    Such an error gets the field "body", and ``remedy`` if it has no remedy yet. It is modified in place and returned.
    """
    if error.field is None:
        error.field, error.remedy = "body", error.remedy or remedy
    return error


def parse_json_body(body: bytes, *, max_containers: int = 2 * MAX_ACTIONS_PER_BATCH) -> Any:
    """Parse a JSON request body. Raises InvalidField if it is not valid JSON in UTF-8.

    A body with more than ``max_containers`` lists and objects is rejected before parsing. An empty list takes two bytes
    in JSON but eighty in memory, and the parser blocks all other threads while it runs.
    """
    if body.count(b"[") + body.count(b"{") > max_containers:
        raise InvalidField(f"contains more than {max_containers} arrays and objects", field="body")
    try:
        return parse_json(body.decode(), field="body", parse_float=float)
    except UnicodeDecodeError as error:
        raise InvalidField("is not valid UTF-8", field="body", value=error) from error


# Decoding submitted actions. In JSON, hashes and bytes are written in hexadecimal.

CBOR = "application/cbor"
_ACTIONS_SCHEMA = schema_number(encode(Actions(())))
_BYTE_FIELDS = ("payload_cbor", "signature", "public_key")


def actions_from_cbor(body: bytes, *, limit: int) -> tuple[list[ActionEnvelope], bool]:
    """Decode a CBOR body that is one action or an ``Actions`` message. Return the actions and whether it was a list."""
    if schema_number(body) == _ACTIONS_SCHEMA:
        return list(decode(Actions, body, limit=limit).actions), True
    return [decode(ActionEnvelope, body, limit=limit)], False


def actions_from_json(body: object) -> tuple[list[ActionEnvelope], bool]:
    """Convert a JSON body that is one action or ``{"actions": [...]}``.

    Return the actions and whether it was a list.
    """
    if isinstance(body, Mapping) and "actions" in body:
        items = body["actions"]
        for name in body:
            if name != "actions":
                raise InvalidField(
                    "is not allowed together with `actions`",
                    field=str(name),
                    remedy="send an object whose only key is `actions`",
                )
        if not isinstance(items, list):
            raise InvalidField("must be a list", field="actions", value=items)
        return [_action_from_json(item, f"actions[{index}].") for index, item in enumerate(items)], True
    return [_action_from_json(body, "")], False


def _action_from_json(item: object, prefix: str) -> ActionEnvelope:
    """Convert one JSON object to an action. ``prefix`` is prepended to the field name in errors."""
    if not isinstance(item, Mapping):
        raise InvalidField("must be an object", field=prefix.rstrip(".") or "body", value=item)
    names = [field.name for field in dataclasses.fields(ActionEnvelope)]
    unknown = sorted(set(item) - set(names))
    if unknown:
        raise InvalidField("is not a field of an action", field=prefix + unknown[0], remedy=f"use {', '.join(names)}")
    values: dict[str, Any] = {}
    for name in names:
        if name not in item:
            raise InvalidField("is required", field=prefix + name)
        value = item[name]
        if name in _BYTE_FIELDS:
            value = _from_hex(value, prefix + name)
        values[name] = value
    action = ActionEnvelope(**values)
    try:
        # The round trip through the codec validates every field, and its error names the invalid one.
        return decode(ActionEnvelope, encode(action))
    except MalformedEncoding as error:
        error.field = f"{prefix}{error.field}"
        raise


def _from_hex(value: object, field: str) -> bytes:
    try:
        return bytes.fromhex(value)  # type: ignore[arg-type]
    except TypeError, ValueError:
        raise InvalidField("must be a hexadecimal string", field=field, value=value) from None


# Error responses have the form ``{"error": {code, message, retryable, field?, value?, remedy?}}``.
#
# An error with a retry delay also has the field ``retry_after_ms`` and the header ``Retry-After``.

log = logging.getLogger(__name__)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@web.middleware
async def errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert a handler's exceptions to JSON error responses.

    An AgentWorldError is sent with its own HTTP status. An unexpected exception is logged and becomes a 500 without
    details.
    """
    try:
        return await handler(request)
    except AgentWorldError as error:
        # The traceback may be part of a reference cycle, which would keep the request body in memory.
        return error_response(error.with_traceback(None))
    except web.HTTPRequestEntityTooLarge:
        remedy = f"send at most {request.client_max_size} bytes"
        return error_response(TooLarge("is too large", field="body", remedy=remedy))
    except web.HTTPException as error:
        return _convert_aiohttp_error(request, error)
    except web.RequestPayloadError:
        return error_response(InvalidField("is incomplete or does not match the request headers", field="body"))
    except asyncio.CancelledError, ConnectionError:  # the client has disconnected
        raise
    except Exception:
        log.exception("%s %s failed", request.method, request.path)
        return error_response(AgentWorldError("internal server error; see the node's log for details"), status=500)


def _convert_aiohttp_error(request: web.Request, error: web.HTTPException) -> web.Response:
    """Convert one of aiohttp's own errors, such as an unknown path or method, to our JSON error format."""
    if isinstance(error, web.HTTPNotFound):
        return error_response(
            NotFound(
                "is not an endpoint of this API",
                field="path",
                value=request.path,
                remedy="see /openapi.json for the available endpoints",
            )
        )
    if isinstance(error, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(error.allowed_methods))
        refusal = Unsupported(
            "is not allowed for this endpoint", field="method", value=request.method, remedy=f"use {allowed}"
        )
        return error_response(refusal, status=error.status, headers={"Allow": allowed})
    return error_response(InvalidField(error.reason, field="request"), status=error.status)


def error_response(
    error: AgentWorldError, *, status: int | None = None, headers: dict[str, str] | None = None
) -> web.Response:
    """Build the JSON response for an error, by default with the error's own HTTP status."""
    headers = dict(headers or {})
    if isinstance(error, Unauthenticated):
        detail = ', error="invalid_token"' if error.reason == "invalid_token" else ""
        headers["WWW-Authenticate"] = f'Bearer realm="agent-world"{detail}'
    if error.field == VERSION_HEADER:
        headers[VERSION_HEADER] = VERSION
    if error.retry_after_ms:
        headers["Retry-After"] = str(math.ceil(error.retry_after_ms / 1000))
    return web.json_response({"error": error.as_dict()}, status=status or error.http_status, headers=headers)
