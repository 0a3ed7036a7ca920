"""A stand-in for obstore's ``S3Store``, whose own sockets and timers cannot run on virtual time.

It follows the settings that the product gives it, and has the retries and the errors of obstore 0.12.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

from obstore import exceptions

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from tests.simulation.nodes.backups.bucket import Bucket, Request
from tests.simulation.nodes.backups.stores import Refusal
from tests.unit.node.material import WORLD

RETRIES = {"max_retries": 10, "retry_timeout": timedelta(minutes=3)}
BACKOFF = {"init_backoff": timedelta(milliseconds=100), "max_backoff": timedelta(seconds=15), "base": 2}
ERROR_TYPES = {
    401: exceptions.UnauthenticatedError,
    403: exceptions.PermissionDeniedError,
    409: exceptions.AlreadyExistsError,
    412: exceptions.PreconditionError,
}


class Client:
    """The methods of ``S3Store`` that the product calls. Without a server, they take no time and never fail."""

    def __init__(
        self,
        objects: dict[str, bytes],
        server: Bucket | None,
        _bucket: str = "",
        *,
        prefix: str,
        credential_provider: Callable[[], dict[str, Any]] = dict,
        config: dict[str, str] | None = None,
        retry_config: dict[str, Any] | None = None,
        **_options: Any,
    ):
        self._objects, self._server, self._root = objects, server, f"{prefix}/"
        self._credential = credential_provider
        self._has_checksums = "checksum_algorithm" in (config or {})
        self._retries = RETRIES | (retry_config or {})
        self._backoff = BACKOFF | self._retries.get("backoff", {})

    async def _send(self, request: Request) -> None:
        if self._server is None:
            return
        if self._server.store.expired:
            request.key_id = self._credential()["access_key_id"]  # the retries keep this key
        deadline, retries = time.monotonic() + self._retries["retry_timeout"].total_seconds(), 0
        pause = first_pause = self._backoff["init_backoff"].total_seconds()
        while refusal := await self._server.serve(request):
            is_temporary = refusal.status in (0, 429) or refusal.status >= 500
            if not is_temporary or retries >= self._retries["max_retries"] or time.monotonic() > deadline:
                raise _create_error(request, refusal)
            await asyncio.sleep(pause)
            pause = self._server.store_rng.uniform(first_pause, pause * self._backoff["base"])
            pause = min(pause, self._backoff["max_backoff"].total_seconds())
            request.is_extra, retries = True, retries + 1

    async def _find(self, method: str, name: str) -> bytes:
        await self._send(Request(method, self._root + name))
        if self._root + name not in self._objects:
            raise FileNotFoundError(name)
        return self._objects[self._root + name]

    async def put_async(self, name: str, data: bytes, *, mode: str | None = None, **_options: Any) -> None:
        path, has_condition = self._root + name, mode == "create"
        await self._send(Request("PUT", path, data, has_checksum=self._has_checksums, has_condition=has_condition))

    async def head_async(self, name: str) -> dict[str, int]:
        return {"size": len(await self._find("HEAD", name))}

    async def get_async(self, name: str) -> SimpleNamespace:
        data = await self._find("GET", name)

        async def stream(**_options: Any) -> AsyncIterator[bytes]:
            yield data

        return SimpleNamespace(meta={"size": len(data)}, stream=stream)

    async def _entries(self, folder: str | None, *, after: str = "", has_delimiter: bool = False) -> AsyncIterator[str]:
        """Yield the names in a folder, page by page. With a delimiter, the name of a subfolder ends in a slash."""
        start, is_extra = f"{self._root}{folder}/" if folder else self._root, False
        while True:
            await self._send(Request("LIST", start, is_extra=is_extra))
            paths = {path for path in self._objects if path.startswith(start)}
            if has_delimiter:
                paths = {path[: path.find("/", len(start)) + 1] or path for path in paths}
            names = sorted(path.removeprefix(self._root) for path in paths if path > self._root + after)
            page = names[: self._server.store.page_size] if self._server else names
            for name in page:
                yield name
            if page == names:
                return
            after, is_extra = page[-1], True

    async def list(self, folder: str, *, offset: str | None = None, chunk_size: int = 50) -> AsyncIterator[Any]:
        items = [
            {"path": name, "size": len(self._objects[self._root + name])}
            async for name in self._entries(folder, after=offset or "")
        ]
        for start in range(0, len(items), chunk_size):
            yield items[start : start + chunk_size]

    async def list_with_delimiter_async(self, parent: str | None) -> dict[str, Any]:
        names = [name async for name in self._entries(parent, has_delimiter=True)]
        return {"common_prefixes": [name.removesuffix("/") for name in names if name.endswith("/")]}


def _create_error(request: Request, refusal: Refusal) -> Exception:
    text = f"Error performing {request.method} - "
    if not refusal.status:
        return exceptions.GenericError(f"{text}HTTP error: error sending request")
    text += f"Server returned non-2xx status code: {refusal.status} {HTTPStatus(refusal.status).phrase}: "
    if request.method != "HEAD":
        text += f"<Error><Code>{refusal.code}</Code><Message>{refusal.message}</Message></Error>"
    if request.has_condition and refusal.status == 412:
        return exceptions.AlreadyExistsError(text)
    if request.method == "LIST":
        return exceptions.GenericError(text)
    return ERROR_TYPES.get(refusal.status, exceptions.GenericError)(text)


def read_prefix(bucket: Bucket, prefix: str, genesis_hash: str) -> BucketSource:
    """Return a reader of a prefix as it is now. It never fails, and its requests are not counted."""
    return BucketSource(ObjectStore(Client(bucket.under(prefix), None, prefix=f"{prefix}/{WORLD}")), genesis_hash)
