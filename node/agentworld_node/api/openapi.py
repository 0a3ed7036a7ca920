"""Generate the OpenAPI document of the HTTP API from the server's route table."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable
from importlib import metadata
from typing import Any

from aiohttp import web

from agentworld_client.identity.player_requests import (
    AGENT_HEADER,
    DEFAULT_ROWS,
    KEY_HEADER,
    MAX_POLL_SECONDS,
    MAX_ROWS,
    SIGNATURE_HEADER,
    SIGNATURE_HEADERS,
    TIME_HEADER,
)
from agentworld_core.access import Role
from agentworld_core.dataclass import dataclass
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.tree import MAX_KEY_BYTES
from agentworld_node.api.limits import (
    MAX_BLOCKS,
    MAX_BUCKETS,
    MAX_FILTER_CHARACTERS,
    MAX_HEIGHT,
    MAX_STATE_ENTRIES,
    MAX_WAIT_SECONDS,
)

_JSON, _CBOR, _TEXT = "application/json", "application/cbor", "text/plain"


@dataclass(frozen=True)
class Operation:
    """A route with the role that it requires, its query parameters and the media types of its response."""

    route: web.RouteDef
    role: Role
    query: tuple[str, ...] = ()
    media: tuple[str, ...] = (_JSON,)
    """A route without a media type upgrades the connection to a WebSocket."""
    is_signed: bool = False
    """Whether the request needs the signature headers of an agent."""

    @property
    def method(self) -> str:
        return self.route.method.lower()

    @property
    def summary(self) -> str:
        """The first line of the handler's docstring, converted to Markdown."""
        return (self.route.handler.__doc__ or "").partition("\n")[0].replace("``", "`")

    @property
    def path(self) -> str:
        """The route's path without the regular expressions of its parameters."""
        return re.sub(r":[^}]*", "", self.route.path)


_RECEIPT = {"$ref": "#/components/schemas/Receipt"}
_ERROR = {"$ref": "#/components/schemas/Error"}

# The responses other than 200 whose body is not always an Error. For each path and status code, the value is the
# description, the media type and the schema.
_OTHER_RESPONSES: dict[str, dict[str, tuple[str, str, dict[str, Any]]]] = {
    "/v1/actions": {
        "202": ("The action is in the mempool, but is not committed yet.", _JSON, _RECEIPT),
        "504": (
            (
                "The action was not committed before the timeout and is still in the mempool, or the request body "
                "arrived too slowly."
            ),
            _JSON,
            {"oneOf": [_RECEIPT, _ERROR]},
        ),
    },
    "/livez": {"503": ("The node must be restarted. The response body gives the reason.", _TEXT, {"type": "string"})},
    "/readyz": {
        "503": ("The node is not ready for requests. The response body gives the reason.", _TEXT, {"type": "string"})
    },
}

_HASH = {"type": "string", "pattern": "^[0-9a-f]{64}$"}
_FLAG = {"type": "string", "enum": ["0", "1", "false", "true"]}
_KEY = {"type": "string", "maxLength": MAX_KEY_BYTES}
_FILTER = {"type": "string", "maxLength": MAX_FILTER_CHARACTERS}
_HEIGHT = {"type": "integer", "minimum": 1, "maximum": MAX_HEIGHT}

# The description and schema of each parameter. A key of the form "PATH NAME" overrides the entry for one path.
_PARAMETERS: dict[str, tuple[str, dict[str, Any]]] = {
    "wait": (
        (
            "When to respond. `pooled` (the default) responds as soon as the action is in the mempool. `committed` "
            "waits until the action is in a block."
        ),
        {"type": "string", "enum": ["pooled", "committed"]},
    ),
    "/v1/snapshot height": ("The greatest height to consider. The default is the latest.", _HEIGHT | {"minimum": 0}),
    "/v1/socket wait": (
        (
            "When to send the result of an action. `committed` (the default) waits until the action is in a block. "
            "`pooled` sends it as soon as the action is in the mempool."
        ),
        {"type": "string", "enum": ["pooled", "committed"]},
    ),
    "/v1/socket timeout_s": (
        "Timeout of each action for `wait=committed`, in seconds. The default is 30. Its result then says `pooled`.",
        {"type": "integer", "minimum": 1, "maximum": MAX_WAIT_SECONDS},
    ),
    "timeout_s": (
        (
            "Timeout for `wait=committed`, in seconds. The default is 30. After a timeout, the action stays in the "
            "mempool, and a request for a single action returns 504."
        ),
        {"type": "integer", "minimum": 1, "maximum": MAX_WAIT_SECONDS},
    ),
    "from": ("Height of the first block to include. The default is 1.", _HEIGHT),
    "/v1/events from": (
        (
            "Height of the first block to include. By default, a stream without `to` starts at the next block, and "
            "other responses start at height 1."
        ),
        _HEIGHT,
    ),
    "to": ("Height of the last block to include.", _HEIGHT),
    "kind": (
        (
            "Return only events of these kinds. Separate kinds with commas, and end a kind with `*` to match a prefix, "
            "for example `agent.*,lake.caught`."
        ),
        _FILTER,
    ),
    "agent": ("Return only events that this agent caused or is named in.", {**_FILTER, "maxLength": 63}),
    "row": (
        (
            "Return only events that change this row, given as `TABLE/KEY` or `MODULE/TABLE/KEY`, and rollbacks of "
            "modules. A value that ends with `/` selects all rows that start with it."
        ),
        _FILTER,
    ),
    "full": ("If `1`, also return the signed action, the events that it caused, and the signers of its block.", _FLAG),
    "buckets": (
        "Maximum number of height ranges to return. The default is 300.",
        {"type": "integer", "minimum": 1, "maximum": MAX_BUCKETS},
    ),
    "height": (
        "Use the state after the block at this height. The default is the latest block.",
        {**_HEIGHT, "minimum": 0},
    ),
    "since": (
        "Return only entries that differ from the state after the block at this height.",
        {**_HEIGHT, "minimum": 0},
    ),
    "limit": (
        "Maximum number of items to return. The default is 64.",
        {"type": "integer", "minimum": 1, "maximum": MAX_BLOCKS},
    ),
    "/v1/state limit": (
        "Maximum number of state entries to return. The default is 64.",
        {"type": "integer", "minimum": 1, "maximum": MAX_STATE_ENTRIES},
    ),
    "proof": ("If `1`, also return a Merkle proof that the key is present or absent.", _FLAG),
    "force": ("If `1`, allow revoking the last usable governance key.", _FLAG),
    "restore": (
        (
            "If `1`, the membership directory comes from a backup. The audit log records the restore, and an older "
            "epoch is rejected."
        ),
        _FLAG,
    ),
    "action_id": (
        "ID (content hash) of the action. Except for a player, its first 8 digits are enough.",
        {"type": "string", "pattern": "^[0-9a-fA-F]{8,64}$"},
    ),
    "block": (
        "Height or hash of the block. The first 8 digits of a hash are enough; append `...` if none is a letter.",
        {"type": "string", "pattern": r"^([0-9]{1,19}|[0-9a-fA-F]{8,64}(\.\.\.)?)$"},
    ),
    "epoch": ("Epoch number, or `latest`.", {"type": "string", "pattern": "^([0-9]{1,19}|latest)$"}),
    "key": ("State key, for example `agent/alice`.", {"type": "string", "minLength": 1}),
    "hash": ("Content hash, as 64 lowercase hexadecimal digits.", _HASH),
    "name": ("File name of the script or style sheet.", {"type": "string"}),
    "prefix": (
        "Return only keys that start with this prefix, for example `object/`. By default, all keys are returned.",
        _KEY,
    ),
    "after": (
        "Return only keys that sort after this key. To get the next page, pass `next` from the previous response.",
        _KEY,
    ),
    "wait_s": (
        "Maximum time to wait for a new block or event, in seconds. The default is 0.",
        {"type": "integer", "minimum": 0, "maximum": MAX_POLL_SECONDS},
    ),
    "table": ("Name of the table. `/v1/player/view` lists the readable ones under `tables`.", _KEY),
    "/v1/player/world after": ("Wait for a block above this height.", {**_HEIGHT, "minimum": 0}),
    "/v1/player/rows prefix": ("Return only rows whose key starts with this prefix.", _KEY),
    "/v1/player/rows after": (
        "Return only rows whose key sorts after this key. For the next page, pass `after` from the previous response.",
        _KEY,
    ),
    "/v1/player/rows limit": (
        f"Maximum number of rows to return. The default is {DEFAULT_ROWS}.",
        {"type": "integer", "minimum": 1, "maximum": MAX_ROWS},
    ),
    AGENT_HEADER: ("ID of the agent that signs the request.", {"type": "string", "maxLength": 63}),
    KEY_HEADER: ("Public key of the agent, as 64 lowercase hexadecimal digits.", _HASH),
    TIME_HEADER: ("Unix time in milliseconds, within five minutes of the node's time.", {"type": "integer"}),
    SIGNATURE_HEADER: (
        "Ed25519 signature of the world ID, the agent, the time, the path and the query, in hexadecimal.",
        {"type": "string", "pattern": "^[0-9a-f]{128}$"},
    ),
    "sequence": (
        "Return only entries whose sequence number is greater than this. The default is 0.",
        {"type": "integer", "minimum": 0, "maximum": MAX_HEIGHT},
    ),
}


def openapi_document(operations: Iterable[Operation]) -> dict[str, Any]:
    """Build the OpenAPI 3.1 document for a list of operations."""
    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        method, path, summary = operation.method, operation.path, operation.summary
        entry: dict[str, Any] = {
            "summary": summary,
            "operationId": f"{method}_{path.strip('/').replace('/', '_').replace('{', '').replace('}', '')}",
            "parameters": [_parameter(name, "query", path) for name in operation.query] + _path_parameters(path),
            "responses": {
                **_success_response(operation),
                **{
                    status: {"description": description, "content": {media_type: {"schema": schema}}}
                    for status, (description, media_type, schema) in _OTHER_RESPONSES.get(path, {}).items()
                },
                "default": {
                    "description": "The request failed. The response body describes the error.",
                    "content": {_JSON: {"schema": _ERROR}},
                },
            },
        }
        if operation.is_signed:
            entry["parameters"] += [_parameter(name, "header") for name in SIGNATURE_HEADERS]
        entry["x-agentworld-role"] = operation.role.value
        if operation.role not in (Role.NONE, Role.MONITOR):
            # The empty alternative stands for a world that allows anonymous clients.
            entry["security"] = [{"token": []}, {}]
        if method == "post":
            entry["requestBody"] = {"required": True, "content": _request_body(path)}
        paths.setdefault(path, {})[method] = entry
    return {
        "openapi": "3.1.0",
        "info": {"title": "agent-world node", "version": metadata.version("agent-world")},
        "paths": paths,
        "components": {
            "schemas": {"Error": _error_schema(), "Action": _action_schema(), "Receipt": _receipt_schema()},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _success_response(operation: Operation) -> dict[str, Any]:
    if not operation.media:
        return {"101": {"description": operation.summary}}
    return {"200": {"description": operation.summary, "content": {media_type: {} for media_type in operation.media}}}


def _parameter(name: str, location: str, path: str = "") -> dict[str, Any]:
    description, schema = _PARAMETERS.get(f"{path} {name}") or _PARAMETERS[name]
    is_required = location != "query" or name == "table"
    return {"name": name, "in": location, "required": is_required, "description": description, "schema": schema}


def _path_parameters(path: str) -> list[dict[str, Any]]:
    return [_parameter(part[1:-1], "path") for part in path.split("/") if part.startswith("{")]


def _request_body(path: str) -> dict[str, Any]:
    if path != "/v1/actions":
        return {_CBOR: {}}
    action = {"$ref": "#/components/schemas/Action"}
    action_list = {
        "type": "object",
        "required": ["actions"],
        "properties": {"actions": {"type": "array", "items": action}},
    }
    return {_CBOR: {}, _JSON: {"schema": {"oneOf": [action, action_list]}}}


def _error_schema() -> dict[str, Any]:
    string_names = ("code", "message", "reason", "field", "value", "remedy", "waiting", "limit")
    string_fields = {name: {"type": "string"} for name in string_names}
    inner = {"type": "object", "required": ["code", "message", "retryable"], "properties": string_fields}
    integer_fields = {name: {"type": "integer"} for name in ("retry_after_ms", "first_height")}
    inner["properties"] = {**string_fields, "retryable": {"type": "boolean"}, **integer_fields}
    return {"type": "object", "required": ["error"], "properties": {"error": inner}}


def _action_schema() -> dict[str, Any]:
    names = [field.name for field in dataclasses.fields(ActionEnvelope)]
    integers = {"nonce", "timestamp_ms"}
    properties = {name: {"type": "integer" if name in integers else "string"} for name in names}
    for name in ("payload_cbor", "signature", "public_key"):
        properties[name]["description"] = "Hex-encoded bytes."
    return {"type": "object", "required": names, "additionalProperties": False, "properties": properties}


def _receipt_schema() -> dict[str, Any]:
    properties: dict[str, Any] = {name: {"type": "string"} for name in ("action_id", "code", "message")}
    properties |= {name: {"type": "integer"} for name in ("accepted_at_ms", "height", "position")}
    properties |= {name: {"type": "boolean"} for name in ("ok", "duplicate")}
    properties["status"] = {"type": "string", "enum": ["pooled", "committed"]}
    events = {"first": {"type": "integer"}, "count": {"type": "integer"}}
    properties["events"] = {"type": "object", "properties": events}
    properties["results"] = {"type": "object", "description": "The results that modules returned, by module ID."}
    return {"type": "object", "required": ["action_id", "status"], "properties": properties}
