"""The supervisor's HTTP control endpoint, which commands such as ``agentworld apply`` and ``agentworld down`` use.

It listens on a free loopback port. Every request needs a bearer token, which the supervisor writes with the URL to
``supervisor.json``, so only a user with read access to the world directory can control the world. The one exception is
``/v1/time``, which also accepts the world's default token, so that the web page can offer time controls.
"""

from __future__ import annotations

import dataclasses
import hmac
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from aiohttp import web

from agentworld_client.access.credentials import Endpoint
from agentworld_core.errors import InvalidField, Unauthorized
from agentworld_core.ids import is_id
from agentworld_node.api.bodies import read_body
from agentworld_node.api.limits import create_server_logger
from agentworld_node.api.requests import Handler, errors_as_json, parse_json_body
from agentworld_supervisor.desired import ApplyResult
from agentworld_supervisor.endpoints import is_default_token
from agentworld_supervisor.manifests import LoadedManifest, parse_documents
from agentworld_supervisor.ports import LOOPBACK
from agentworld_supervisor.share_links import ShareRequest
from agentworld_supervisor.status import WorldState
from agentworld_supervisor.time_control import TimeController
from agentworld_supervisor.yaml_documents import MAX_VALUES

log = logging.getLogger(__name__)

MAX_BODY_BYTES = 16 * 1024 * 1024
TIME_PATH = "/v1/time"


class Controllable(Protocol):
    """The part of the supervisor that its control endpoint uses."""

    state: WorldState
    time: TimeController

    def apply(self, manifests: Sequence[LoadedManifest], *, dry_run: bool = False, prune: bool = False) -> ApplyResult:
        """Merge manifests into the desired state, or only validate them if ``dry_run`` is true."""
        ...

    async def share(self, request: ShareRequest) -> None:
        """Start, change or stop sharing the world with guests."""
        ...

    def revoke_tokens(self, agent_ids: Sequence[str]) -> int:
        """Revoke the player tokens that these agents have so far, and return the serial of the revocation."""
        ...

    def gateway_endpoint(self) -> Endpoint:
        """Return the endpoint at which the supervisor reaches the world's gateway."""
        ...

    def stop(self, *, skip_takeover: bool = False) -> None:
        """Request a graceful shutdown."""
        ...


class ControlServer:
    """The HTTP server through which other commands query, reconfigure and stop a running supervisor."""

    def __init__(self, supervisor: Controllable):
        self.token = secrets.token_urlsafe(32)
        self._supervisor = supervisor
        self._runner: web.AppRunner | None = None

    async def start(self) -> str:
        """Start listening on a free loopback port, unless the server is already running, and return its URL."""
        if self._runner is not None:
            return f"http://{LOOPBACK}:{self._runner.addresses[0][1]}"
        app = web.Application(middlewares=[errors_as_json, self._authenticate], client_max_size=MAX_BODY_BYTES)
        app.add_routes(
            [
                web.get("/v1/world", self._handle_world),
                web.post("/v1/apply", self._handle_apply),
                web.post(TIME_PATH, self._handle_time),
                web.post("/v1/share", self._handle_share),
                web.post("/v1/revoke", self._handle_revoke),
                web.post("/v1/stop", self._handle_stop),
            ]
        )
        app.on_response_prepare.append(self._add_cors_header)
        self._runner = web.AppRunner(
            app, auto_decompress=False, access_log=None, logger=create_server_logger(), shutdown_timeout=2
        )
        await self._runner.setup()
        await web.TCPSite(self._runner, LOOPBACK, 0).start()
        return f"http://{LOOPBACK}:{self._runner.addresses[0][1]}"

    async def stop(self) -> None:
        """Stop the server, if it was started."""
        if self._runner is not None:
            await self._runner.cleanup()

    @web.middleware
    async def _authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer the preflight of the world's page, and raise Unauthorized for any other request without a token."""
        if request.method == "OPTIONS" and self._is_page_request(request):
            allowed = {"Access-Control-Allow-Methods": "POST", "Access-Control-Allow-Headers": "Authorization"}
            return web.Response(status=204, headers=allowed)
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        is_allowed = hmac.compare_digest(token.encode(errors="surrogateescape"), self.token.encode())
        if not is_allowed and request.path == TIME_PATH and token.isascii():
            is_allowed = is_default_token(Path(self._supervisor.state.data), token)
        if not is_allowed:
            raise Unauthorized("the token is missing or invalid", remedy="use the token in supervisor.json")
        return await handler(request)

    def _is_page_request(self, request: web.Request) -> bool:
        """Return whether a request claims to come from the page's time controls. Any local program can claim that."""
        gateway = self._supervisor.state.gateway
        gateway = gateway.removesuffix(":443" if gateway.startswith("https:") else ":80")
        is_own_origin = request.headers.get("Origin") in (gateway, gateway.replace(LOOPBACK, "localhost"))
        return request.path == TIME_PATH and bool(gateway) and is_own_origin

    async def _add_cors_header(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the CORS header that lets the world's web page read the response to its time control request."""
        if self._is_page_request(request):
            response.headers["Access-Control-Allow-Origin"] = request.headers["Origin"]

    async def _handle_time(self, request: web.Request) -> web.Response:
        body = parse_json_body(await read_body(request))
        if body and self._supervisor.state.party:
            raise InvalidField(
                "time control is not available in a shared world",
                remedy="run `agentworld fork` to create a copy that you control",
            )
        return web.json_response(await self._supervisor.time.change(body, self._supervisor.gateway_endpoint()))

    async def _handle_world(self, _request: web.Request) -> web.Response:
        return web.json_response(dataclasses.asdict(self._supervisor.state))

    async def _handle_apply(self, request: web.Request) -> web.Response:
        documents, flags = _parse_apply_request(parse_json_body(await read_body(request), max_containers=MAX_VALUES))
        manifest_set = parse_documents(documents)
        applied = self._supervisor.apply(manifest_set.manifests, **flags)
        return web.json_response(dataclasses.asdict(applied) | {"notices": [*manifest_set.notices, *applied.notices]})

    async def _handle_share(self, request: web.Request) -> web.Response:
        body, field_types = (
            parse_json_body(await read_body(request)),
            {name: type(item) for name, item in vars(ShareRequest()).items()},
        )
        if not isinstance(body, dict) or any(type(item) is not field_types.get(name) for name, item in body.items()):
            raise InvalidField(
                (
                    "must be an object with only the string fields 'at' and 'public' and the boolean fields 'renew'"
                    " and 'off'"
                ),
                field="body",
            )
        await self._supervisor.share(ShareRequest(**body))
        return web.json_response(self._supervisor.state.shared)

    async def _handle_revoke(self, request: web.Request) -> web.Response:
        body = parse_json_body(await read_body(request))
        names = body.get("agents") if isinstance(body, dict) else None
        if not names or not isinstance(names, list) or not all(isinstance(name, str) and is_id(name) for name in names):
            raise InvalidField("must be a list of agent IDs", field="agents")
        return web.json_response({"serial": self._supervisor.revoke_tokens(names)})

    async def _handle_stop(self, request: web.Request) -> web.Response:
        log.info("the supervisor received a stop request")
        self._supervisor.stop(skip_takeover="skip_takeover" in request.query)
        return web.json_response({"status": "stopping"}, status=202)


def _parse_apply_request(body: object) -> tuple[list[tuple[str, object]], dict[str, bool]]:
    """Validate the body of an apply request, and return its (source, manifest) pairs and its flags."""
    if not isinstance(body, dict):
        raise InvalidField("must be an object", field="body", value=body)
    for name in body:
        if name not in ("documents", "dry_run", "prune"):
            raise InvalidField("is not a known field", field=name, remedy="use documents, dry_run and prune")
    documents = body.get("documents")
    flags = {name: body.get(name, False) for name in ("dry_run", "prune")}
    if not isinstance(documents, list):
        raise InvalidField("must be a list", field="documents", value=documents)
    for name, value in flags.items():
        if not isinstance(value, bool):
            raise InvalidField("must be true or false", field=name, value=value)
    for index, item in enumerate(documents):
        if not isinstance(item, dict) or set(item) != {"source", "manifest"} or not isinstance(item["source"], str):
            raise InvalidField(
                "must be an object with the fields 'source' and 'manifest'", field=f"documents[{index}]", value=item
            )
    return [(item["source"], item["manifest"]) for item in documents], flags
