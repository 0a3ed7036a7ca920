"""Follow a world's blocks as server-sent events, and resume after a lost connection.

The reader gets each block once and in order, even across a node restart or a failover. Before it resumes, the client
checks that the gateway has the same genesis and the same last block, so that it never continues in a different history.
"""

from __future__ import annotations

__lazy_modules__ = ["aiohttp"]

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any
from urllib.parse import quote

import aiohttp

from agentworld_client.connection.transport import (
    MAX_BACKOFF_SECONDS,
    MIN_BACKOFF_SECONDS,
    RESTART_SECONDS,
    HttpTransport,
    SchemeSearch,
    log,
)
from agentworld_client.errors import (
    GatewayError,
    GatewayUnreachable,
    nonsense,
    refusal,
    unreachable,
)
from agentworld_client.events import EVERYTHING, EventFilter
from agentworld_core.backoff import Backoff
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, NotAvailable, Unauthenticated, WrongWorld
from agentworld_core.messages import Genesis
from agentworld_util.redaction import without_credentials


class EventStreams:
    """Opens the event streams of one client and reconnects them."""

    def __init__(self, transport: HttpTransport):
        self._transport = transport
        self._logged_errors: set[tuple[str, str]] = (
            set()
        )  # (URL, error code), shared so that all streams log an outage once

    async def follow(
        self, genesis: Genesis, first: int, to: int | None, wanted: EventFilter, *, patience: float | None
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yield the event documents of the heights ``first`` to ``to``, reconnecting as needed.

        ``GatewayClient.events`` describes the arguments and the errors.
        """
        # In a filtered stream we could not tell whether block `to` has passed, so a bounded stream is filtered locally.
        server_filter = EVERYTHING if to is not None else wanted
        cursor = _Cursor(first, self._logged_errors, has_gaps=server_filter != EVERYTHING)
        reconnect_timeout = self._reconnect_timeout(patience)
        # The longer timeout applies only after the first item, so that a wrong address fails quickly.
        timeout = self._transport.patience
        backoff = Backoff(initial=MIN_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)
        failed_urls: set[str] = set()
        search = SchemeSearch(self._transport)
        while to is None or first <= to:
            url = self._transport.read_url  # a concurrent request may fail over in the meantime
            try:
                if cursor.lost_at is not None:
                    await self._check_same_world(url, genesis)
                async with aclosing(self._stream(url, cursor.resumes_at, to, server_filter)) as documents:
                    async for document in documents:
                        is_new = cursor.advance(url, document)
                        timeout = reconnect_timeout
                        backoff.reset()
                        search.reset()
                        if isinstance(document, dict) and is_new:
                            if (block := wanted.block(document)) is not None:
                                yield block
                            if document["height"] == to:
                                return
                cursor.mark_lost()  # the gateway is stalled, and the transport has chosen another
                continue
            except (GatewayError, NotAvailable, WrongWorld) as failure:
                self._transport.end_detour()
                if search.skip(url, failure):
                    cursor.mark_lost()  # the next address may serve another world
                    continue
                failed_urls.update(self._urls_ruled_out(url, failure, search))
                is_hopeless = url in failed_urls and (failed_urls | search.skipped).issuperset(self._transport.urls)
                error = search.explain(url, failure)
                if self._transport.awaits_restart(error):
                    timeout = reconnect_timeout
                disconnected_seconds = cursor.record_error(url, error)
                backoff.delay = max(backoff.delay, error.retry_after_ms / 1000)
                failing_seconds = disconnected_seconds + backoff.delay
                is_wrong_address = self._transport.is_wrong_address(error, failing_seconds=failing_seconds)
                if is_hopeless or is_wrong_address or failing_seconds > timeout:
                    raise error from error.__cause__
            await asyncio.sleep(backoff.delay)
            backoff.increase()
            self._fail_over(url, failed_urls)

    def _urls_ruled_out(self, url: str, error: AgentWorldError, search: SchemeSearch) -> tuple[str, ...]:
        """Return the addresses that are not worth another attempt after ``url`` has failed with ``error``."""
        if isinstance(error, GatewayError) and error.code == Unauthenticated.code:
            # If an open stream ends with this error, the token file may already hold the next token, so we connect once
            # more. A rejected connection is final, because all gateways of a world accept the same tokens.
            return () if error.status == 200 else self._transport.urls
        return () if search.is_retryable(error) else (url,)

    def _fail_over(self, url: str, failed_urls: Collection[str]) -> None:
        """Switch from ``url`` to the next address that has not failed permanently."""
        if self._transport.url == url:
            self._transport.fail_over()
        while self._transport.url in failed_urls:
            self._transport.fail_over()

    def _reconnect_timeout(self, patience: float | None) -> float:
        """Return for how many seconds a stream tries to reconnect.

        This is ``patience`` if the caller has given it. Otherwise it is the client's retry timeout, but at least five
        minutes, or 0 if the client has retries disabled.
        """
        if patience is not None:
            return patience
        if not self._transport.patience:
            return 0
        return max(self._transport.patience, RESTART_SECONDS)

    async def _check_same_world(self, url: str, genesis: Genesis) -> None:
        """Raise WrongWorld unless the gateway at ``url`` serves this genesis."""
        if encode(genesis) != await self._transport.request_once(url, "GET", "/v1/genesis"):
            raise WrongWorld("now serves a different world", field="gateway", value=without_credentials(url))

    async def _stream(
        self, url: str, height: int, to: int | None, wanted: EventFilter
    ) -> AsyncGenerator[dict[str, Any] | int | None]:
        """Open one event stream from ``height``, and yield its items.

        An item is a block (a dict), a height up to which nothing matched the filter (an int), or a keep-alive (None).
        The end of the connection always raises GatewayUnreachable, so the caller must stop iterating once it has
        reached ``to``. The iteration ends only if the gateway is stalled and another one is healthy.
        """
        query = ("" if to is None else f"&to={to}") + filter_query(wanted)
        try:
            async with self._transport.open_stream(url, f"/v1/events?from={height}{query}") as response:
                note_stall = partial(self._transport.note_stall, url)
                async for document in _parse_events(url, response, self._transport.max_answer_bytes, note_stall):
                    yield document
                    if document is None and await self._transport.leave_stalled(url, "/v1/events"):
                        return
        except (aiohttp.ClientError, TimeoutError) as error:
            raise unreachable(url, error) from error
        raise GatewayUnreachable(
            f"{without_credentials(url)} closed the event stream", remedy="check that the node is running"
        )


async def _parse_events(
    url: str, response: aiohttp.ClientResponse, limit: int, note_stall: Callable[..., None]
) -> AsyncGenerator[dict[str, Any] | int | None]:
    """Parse a response of server-sent events, whose lines may have up to ``limit`` bytes.

    Yields a dict for each block and None for a keep-alive comment. An id without data is yielded as an int: no block up
    to that height matches the filter. Raises GatewayError if the node ends the stream with an error or sends malformed
    data. Each keep-alive tells ``note_stall`` whether the gateway is stalled.
    """
    buffer, height = bytearray(), 0
    async for chunk in response.content.iter_any():
        buffer += chunk
        lines: list[bytearray] = []
        if b"\n" in chunk:  # a slow link delivers a long line in thousands of chunks, and each split copies the buffer
            *lines, buffer = buffer.split(b"\n")
        for line in lines:
            if line.startswith(b"data: "):
                try:
                    document = dict(json.loads(line[6:]))
                    # Raises KeyError or TypeError unless the height is a number.
                    document["height"] += 0
                except (ValueError, TypeError, KeyError) as error:
                    raise nonsense("/v1/events", "expected a JSON object with a height") from error
                height = 0
                yield document
            elif line.startswith(b"id: ") and line[4:].isdigit():
                height = int(line[4:])
            elif not line and height:
                yield height
                height = 0
            elif line.startswith(b"data:{"):
                raise refusal(url, bytes(line[5:]), response.status)
            elif line.startswith(b":"):
                note_stall(is_stalled=line == b": stalled")
                yield None
        if len(buffer) > limit:
            remedy = "follow fewer kinds of events, or pass a higher max_answer_bytes to GatewayClient"
            raise nonsense("/v1/events", f"a line exceeds {limit} bytes", remedy=remedy)


def filter_query(wanted: EventFilter) -> str:
    """Return the query parameters for an event filter, each with a leading ``&``."""
    parameters = {"kind": ",".join(wanted.kinds), "agent": wanted.agent, "row": wanted.row}
    return "".join(f"&{name}={quote(value, safe='')}" for name, value in parameters.items() if value)


class _Cursor:
    """The position of a reader in a world's blocks, which persists across connections.

    A new connection starts at the last block that the reader has already received. Its first item therefore shows
    whether the gateway has that block, and whether the hash is the same.
    """

    def __init__(self, height: int, logged_errors: set[tuple[str, str]], *, has_gaps: bool = False):
        self._has_gaps = has_gaps
        self.lost_at: float | None = None
        """The event loop time at which the connection was lost; None while connected."""
        self._next_height = height
        self._last_hash = ""  # hash of the block before the next height; empty if unknown
        self._last_url = ""
        self._logged_errors = logged_errors

    @property
    def resumes_at(self) -> int:
        """The height to request from the next connection."""
        return self._next_height - 1 if self._last_hash else self._next_height

    def advance(self, url: str, document: Mapping[str, Any] | int | None) -> bool:
        """Advance past an item of the stream, and return whether it is a new block.

        ``document`` is a block, a height up to which nothing matched the filter, or None for a keep-alive. Raises
        NotAvailable if the gateway is behind, WrongWorld if it has a different block, and GatewayError if it skips a
        block.
        """
        if isinstance(document, int):  # after a reconnect, the gateway need not search these heights again
            if document >= self._next_height:
                self._next_height, self._last_hash = document + 1, ""
            return False
        if self.lost_at is not None and self._last_hash:
            if document is None:
                raise NotAvailable(
                    f"{without_credentials(url)} is behind: it does not have block {self._next_height - 1} yet"
                )
            if document["height"] == self._next_height - 1 and document.get("block_hash", "") != self._last_hash:
                raise WrongWorld(
                    f"has a different block at height {self._next_height - 1}",
                    field="gateway",
                    value=without_credentials(url),
                )
        if document is not None and document["height"] > self._next_height and not self._has_gaps:
            raise nonsense("/v1/events", f"expected block {self._next_height}, got {document['height']}")
        if self.lost_at is not None and self._last_url and self._logged_errors:
            outcome = "reconnected" if url == self._last_url else f"failed over to {without_credentials(url)}"
            log.warning(
                "gateway %s: %s, resuming from height %d",
                without_credentials(self._last_url),
                outcome,
                self._next_height,
            )
        if self.lost_at is not None:
            self._logged_errors.clear()
        self.lost_at, self._last_url = None, url
        if document is None or document["height"] < self._next_height:
            return False
        self._next_height, self._last_hash = document["height"] + 1, str(document.get("block_hash", ""))
        return True

    def mark_lost(self) -> float:
        """Record that the reader is disconnected, and return for how many seconds it has been."""
        now = asyncio.get_running_loop().time()
        if self.lost_at is None:
            self.lost_at = now
        return now - self.lost_at

    def record_error(self, url: str, error: AgentWorldError) -> float:
        """Record and log a connection error, and return how many seconds the reader has been disconnected."""
        if (url, error.code) not in self._logged_errors:
            self._logged_errors.add((url, error.code))
            log.warning("failed to stream events from height %d: %s", self._next_height, error)
        return self.mark_lost()
