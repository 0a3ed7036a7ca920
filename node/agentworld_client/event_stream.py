"""Server-sent event stream of a gateway, resumed after a lost connection."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any
from urllib.parse import quote

import aiohttp

from agentworld_client.errors import (
    GatewayError,
    GatewayUnreachable,
    nonsense,
    refusal,
    unreachable,
    without_credentials,
)
from agentworld_client.events import EVERYTHING, EventFilter
from agentworld_client.transport import LONGEST_PAUSE, SHORTEST_PAUSE, HttpTransport, log, read_body
from agentworld_core.backoff import Backoff
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, NotAvailable, WrongWorld
from agentworld_core.messages import Genesis

RESTART_SECONDS = 300.0
"""How long a stream of events waits for a world that restarts."""


class EventStreams:
    """Opens the event streams of one client, and keeps them going across reconnects."""

    def __init__(self, transport: HttpTransport):
        self._transport = transport
        self._told: set[tuple[str, str]] = set()  # why streams have broken: forty of them say it once

    async def follow(
        self, world: Genesis, first: int, to: int | None, wanted: EventFilter, *, patience: float | None
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yields what ``events`` does from streams, one after the other."""
        asked = EVERYTHING if to is not None else wanted
        stream = _Following(first, self._told, has_gaps=asked != EVERYTHING)
        lasting = (
            self._transport.patience and max(self._transport.patience, RESTART_SECONDS)
            if patience is None
            else patience
        )
        bearable = self._transport.patience
        backoff = Backoff(initial=SHORTEST_PAUSE, maximum=LONGEST_PAUSE)
        refused: set[str] = set()
        while to is None or first <= to:
            url = self._transport.url  # which other requests of this client may change
            try:
                if stream.lost_at is not None and encode(world) != await self._transport.request_once(
                    url, "GET", "/v1/genesis"
                ):
                    raise WrongWorld(
                        "another world has taken the place of this one", field="gateway", value=without_credentials(url)
                    )
                async with aclosing(self._stream(url, stream.resumes_at, to, asked)) as documents:
                    async for document in documents:
                        is_new = stream.take(url, document)
                        bearable = lasting
                        backoff.reset()
                        if isinstance(document, dict) and is_new:
                            if (block := wanted.block(document)) is not None:
                                yield block
                            if document["height"] == to:
                                return
            except (GatewayError, NotAvailable, WrongWorld) as error:
                waited = stream.lose(url, error)
                backoff.delay = max(backoff.delay, error.retry_after_ms / 1000)
                if not error.retryable:
                    refused.add(url)
                if refused.issuperset(self._transport.urls) or waited + backoff.delay > bearable:
                    raise
            await asyncio.sleep(backoff.delay)
            backoff.increase()
            if self._transport.url == url:
                self._transport.fail_over()
            while self._transport.url in refused:
                self._transport.fail_over()

    async def _stream(
        self, url: str, height: int, to: int | None, wanted: EventFilter
    ) -> AsyncGenerator[dict[str, Any] | int | None]:
        """Yields what ``_documents`` does of one connection; ends with an error unless it has all."""
        end = ("" if to is None else f"&to={to}") + filter_query(wanted)
        try:
            async with self._transport.open_stream(url, f"/v1/events?from={height}{end}") as response:
                if response.status != 200:
                    body = await read_body(response, self._transport.max_answer_bytes)
                    raise refusal(url, body, response.status, response.headers)
                async for document in _documents(url, response, self._transport.max_answer_bytes):
                    yield document
        except GatewayError as error:
            if not end or error.field not in ("to", "kind", "agent"):
                raise
            # A gateway of the first release knows no end, and gives all events.
            async for document in self._stream(url, height, None, EVERYTHING):
                yield document
        except (aiohttp.ClientError, TimeoutError) as error:
            raise unreachable(url, error) from error
        raise GatewayUnreachable(
            f"{without_credentials(url)} closed the stream of events", remedy="see whether the node runs"
        )


async def _documents(
    url: str, response: aiohttp.ClientResponse, limit: int
) -> AsyncGenerator[dict[str, Any] | int | None]:
    """Yields the data of server-sent events, None for comments; lines may have any length up to that of an answer.

    An id without data is the height up to which nothing else was wanted. Raises GatewayError when the node says why
    there is no more.
    """
    buffer, height = bytearray(), 0
    async for piece in response.content.iter_any():
        buffer += piece
        *lines, rest = buffer.split(b"\n")
        buffer = bytearray(rest)
        for line in lines:
            if line.startswith(b"data: "):
                try:
                    document = dict(json.loads(line[6:]))
                    document["height"] += 0
                except (ValueError, TypeError, KeyError) as error:
                    raise nonsense("/v1/events", "a JSON object with a height expected") from error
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
                yield None
        if len(buffer) > limit:
            raise nonsense("/v1/events", f"more than {limit} bytes in one line")


def filter_query(wanted: EventFilter) -> str:
    """Return the query parameters for an event filter, each with a leading ``&``."""
    named = {"kind": ",".join(wanted.kinds), "agent": wanted.agent}
    return "".join(f"&{name}={quote(value, safe='')}" for name, value in named.items() if value)


class _Following:
    """Place of a reader in the blocks of a world, over all connections to its gateways.

    A new connection begins with the newest block that the reader has. So it shows at once whether the gateway has this
    block, and the same one.
    """

    def __init__(self, height: int, told: set[tuple[str, str]], *, has_gaps: bool = False):
        self._has_gaps = has_gaps
        self.lost_at: float | None = None
        """Since when no gateway is followed."""
        self._next = height
        self._newest = ""  # the hash of the block before the next; empty while there is none
        self._followed = ""
        self._told = told

    @property
    def resumes_at(self) -> int:
        """The height from which to ask the next gateway."""
        return self._next - 1 if self._newest else self._next

    def take(self, url: str, document: Mapping[str, Any] | int | None) -> bool:
        """Returns whether a block is the next one; None is a sign of life. Raises a typed error for a wrong gateway."""
        if isinstance(document, int):  # what is before it need not be looked through again after a break
            if document >= self._next:
                self._next, self._newest = document + 1, ""
            return False
        if self.lost_at is not None and self._newest:
            if document is None:
                raise NotAvailable(f"{without_credentials(url)} is behind: it has no block {self._next - 1} yet")
            if document["height"] == self._next - 1 and document.get("block_hash", "") != self._newest:
                raise WrongWorld(f"has another block {self._next - 1}", field="gateway", value=without_credentials(url))
        if document is not None and document["height"] > self._next and not self._has_gaps:
            raise nonsense("/v1/events", f"block {self._next} expected, not {document['height']}")
        if self.lost_at is not None and self._followed and self._told:
            where = "is back; went on" if url == self._followed else f"is gone; went on at {without_credentials(url)}"
            log.warning("gateway %s %s from height %d", without_credentials(self._followed), where, self._next)
        if self.lost_at is not None:
            self._told.clear()
        self.lost_at, self._followed = None, url
        if document is None or document["height"] < self._next:
            return False
        self._next, self._newest = document["height"] + 1, str(document.get("block_hash", ""))
        return True

    def lose(self, url: str, error: AgentWorldError) -> float:
        """Notes why a gateway is not followed, and returns for how many seconds none is."""
        now = asyncio.get_running_loop().time()
        if self.lost_at is None:
            self.lost_at = now
        if (url, error.code) not in self._told:
            self._told.add((url, error.code))
            log.warning("no events from height %d on: %s", self._next, error)
        return now - self.lost_at
