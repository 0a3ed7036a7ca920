"""An aiohttp middleware for the watch requests of kopf, which offers no other hook between the network and its decoder.

kopf opens a watch by asking for an initial event for each existing object, followed by a bookmark. It would need
seconds to work through those of a large fleet, while a revocation waits. It would also not report the objects that were
deleted while it was disconnected. The cache therefore lists the objects itself. The request is changed to start from
the version of that list, and kopf gets only the bookmark.

kopf stops all its watches when one of them delivers an error, or an event that it cannot decode. Each event therefore
passes through ``decoding`` first, and an error makes kopf reopen only the watch that has failed.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import aiohttp

from agentworld_operator.decoding import decode_json
from agentworld_operator.errors import describe_error
from agentworld_operator.kube import KINDS, OWN_KINDS, Query, read_lines

log = logging.getLogger(__name__)

REOPEN_SECONDS = 5.0
"""The pause before a watch that has failed is opened again."""

PrepareWatch = Callable[[str, str | None], Awaitable[str]]
"""Fills the cache with a kind in a namespace (None for all), and returns the resourceVersion from which to watch."""

_KIND_BY_PLURAL = {KINDS[kind].plural: kind for kind in OWN_KINDS}
_EXPIRED = {"type": "ERROR", "object": {"code": 410}}


class WatchRequests:
    """The middleware of one kopf session. Requests other than watches of the custom resources pass unchanged."""

    def __init__(self, prepare_watch: PrepareWatch):
        self._prepare_watch = prepare_watch
        self._refused_versions: dict[Query, str] = {}

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        """Send a request, and return its response."""
        *parents, plural = request.url.parts
        if plural not in _KIND_BY_PLURAL or "watch" not in request.url.query:
            return await send(request)
        query = Query(_KIND_BY_PLURAL[plural], parents[-1] if parents[-2] == "namespaces" else None)
        version = ""
        if "sendInitialEvents" in request.url.query:
            version = self._refused_versions.pop(query, "") or await self._list(query)
            url = request.url.without_query_params("sendInitialEvents", "resourceVersionMatch")
            request.url = url.update_query(resourceVersion=version)
        response = await send(request)
        if response.ok:
            response.content = cast("aiohttp.StreamReader", _Events(response.content, query, bookmark=version))
        elif version and response.status in (403, 429):
            # kopf repeats the request every few seconds. A list each time would add to the load of the API server.
            self._refused_versions[query] = version
        return response

    async def _list(self, query: Query) -> str:
        try:
            return await self._prepare_watch(query.kind, query.namespace)
        except Exception as error:
            # kopf retries after this type of error, and keeps its other watches. The periodic list logs the cause.
            raise aiohttp.ClientConnectionError(f"failed to list {query}: {describe_error(error)}") from error


class _Events:
    """The body of a watch response, with each event in a form that kopf can decode."""

    def __init__(self, stream: aiohttp.StreamReader, query: Query, *, bookmark: str):
        self._stream = stream
        self._query = query
        self._bookmark = bookmark

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def iter_chunked(self, _size: int) -> AsyncIterator[bytes]:
        """Yield one line for each event. kopf reads a watch with this method."""
        if self._bookmark:
            yield _encode({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": self._bookmark}}})
        async for line in read_lines(self._stream):
            event = decode_json(line)
            if event["type"] == "ERROR" and event["object"].get("code") != 410:
                log.warning("the watch of %s has failed, reopening it: %.1000s", self._query, event["object"])
                await asyncio.sleep(REOPEN_SECONDS)
                event = _EXPIRED
            yield _encode(event)


def _encode(event: object) -> bytes:
    return json.dumps(event).encode() + b"\n"
