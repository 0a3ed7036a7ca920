"""A bucket in memory that takes virtual time, counts its requests and sometimes fails."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.source import BucketSource
from tests.unit.node.material import WORLD

LATENCY_SECONDS = (0.005, 0.05)


class Bucket:
    """The objects of all prefixes. ``on_request`` gets the method, the path, and whether the request has an effect."""

    def __init__(self, rng: random.Random):
        self.objects: dict[str, bytes] = {}
        self.written_at: dict[str, float] = {}
        self.failure_rate = 0.0
        self.on_request: Callable[[str, str, bool], None] = lambda _method, _path, _has_effect: None
        self.on_failure: Callable[[], None] = lambda: None
        self._rng = rng

    def connect(self, _bucket: str, *, prefix: str, **_options: Any) -> Client:
        """Stand in for the library's ``S3Store``."""
        return Client(self.objects, f"{prefix}/", self)

    def under(self, prefix: str) -> dict[str, bytes]:
        return {path: data for path, data in self.objects.items() if path.startswith(f"{prefix}/")}

    def read(self, prefix: str, genesis_hash: str) -> BucketSource:
        """Return a reader of a prefix as it is now. It never fails, and its requests are not counted."""
        return BucketSource(ObjectStore(Client(self.under(prefix), f"{prefix}/{WORLD}/", None)), genesis_hash)

    def copy(self, source: str, target: str, *, before: float = float("inf")) -> None:
        """Copy the objects of a prefix, or those that were written before a Unix time."""
        for path, data in self.under(source).items():
            if self.written_at[path] < before:
                copied = target + path.removeprefix(source)
                self.objects[copied], self.written_at[copied] = data, self.written_at[path]

    async def serve(self, method: str, path: str, data: bytes | None = None) -> None:
        """Delay a request, or fail it. Half of the failed uploads have taken effect."""
        fails = self._rng.random() < self.failure_rate
        has_effect = not fails or (self.failure_rate < 1 and self._rng.random() < 0.5)
        self.on_request(method, path, has_effect)
        if data is not None and has_effect:
            self.objects[path], self.written_at[path] = data, time.time()
        await asyncio.sleep(self._rng.uniform(*LATENCY_SECONDS))
        if fails:
            self.on_failure()
            raise OSError(self._rng.choice(["HTTP error", "status code: 503"]))


class Client:
    """The methods of ``S3Store`` that the product calls."""

    def __init__(self, objects: dict[str, bytes], root: str, server: Bucket | None):
        self._objects, self._root, self._server = objects, root, server

    async def _request(self, method: str, name: str, data: bytes | None = None) -> None:
        if self._server is not None:
            await self._server.serve(method, self._root + name, data)

    async def _find(self, method: str, name: str) -> bytes:
        await self._request(method, name)
        if self._root + name not in self._objects:
            raise FileNotFoundError(name)
        return self._objects[self._root + name]

    async def put_async(self, name: str, data: bytes, **_options: Any) -> None:
        await self._request("PUT", name, data)

    async def head_async(self, name: str) -> dict[str, int]:
        return {"size": len(await self._find("HEAD", name))}

    async def get_async(self, name: str) -> SimpleNamespace:
        data = await self._find("GET", name)

        async def stream(**_options: Any) -> AsyncIterator[bytes]:
            yield data

        return SimpleNamespace(meta={"size": len(data)}, stream=stream)

    async def _names(self, folder: str | None) -> list[str]:
        await self._request("LIST", folder or "")
        start = f"{self._root}{folder}/" if folder else self._root
        return sorted(path.removeprefix(self._root) for path in self._objects if path.startswith(start))

    async def list(self, folder: str, *, offset: str = "", **_options: Any) -> AsyncIterator[Any]:
        names = [name for name in await self._names(folder) if name > offset]
        yield [{"path": name, "size": len(self._objects[self._root + name])} for name in names]

    async def list_with_delimiter_async(self, parent: str | None) -> dict[str, Any]:
        depth = len(parent.split("/")) + 1 if parent else 1
        parts = [name.split("/") for name in await self._names(parent)]
        return {"common_prefixes": {"/".join(item[:depth]) for item in parts if len(item) > depth}}
