"""List a folder that has an object whose name the library rejects, such as ``a//b`` or ``a/../b``.

S3 allows such names, and other programs create them by accident. The library then discards the whole page of the
listing, and has no setting to skip the object (https://github.com/developmentseed/obstore/issues/429). This module
sends the ListObjectsV2 request itself. Its methods, results and error texts have the form of the library's.
"""

from __future__ import annotations

import hashlib
import hmac
import html
import inspect
import re
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any
from urllib.parse import quote, unquote_plus, urlencode

import aiohttp
from yarl import URL

from agentworld_client.bucket.progress import note_progress
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_util.ca_bundle import create_tls_context
from agentworld_util.connector import AbortingConnector

MAX_PAGES = 10_000
MAX_PAGE_BYTES = 8 * 1024 * 1024
_CONTROL_CHARACTER = re.compile(r"&#(x0*(1?[0-9a-f]|7f)|0*([12]?[0-9]|3[01]|127));", re.IGNORECASE)
_EMPTY_HASH = hashlib.sha256().hexdigest()


@dataclass(frozen=True, kw_only=True)
class LenientListing:
    """Lists the objects under ``prefix``, without those that the library could not address."""

    spec: ObjectStoreSpec
    prefix: str
    credential: Callable[[], Any]
    """The library's credential provider, which may be asynchronous."""
    ca_bundle: str

    async def list(self, folder: str, *, offset: str | None = None) -> AsyncIterator[list[dict[str, Any]]]:
        """Yield the paths and sizes of the objects in a folder that sort after ``offset``, page by page."""
        async for page in self._pages(folder, {"start-after": f"{self.prefix}/{offset}"} if offset else {}):
            entries = [(self._name(page, item, "Key"), item) for item in _elements(page, "Contents")]
            yield [{"path": name, "size": int("".join(_elements(item, "Size")))} for name, item in entries if name]

    async def list_with_delimiter_async(self, parent: str | None) -> dict[str, Any]:
        """Return the folders directly below ``parent``, under the key ``common_prefixes``."""
        names = set[str]()
        async for page in self._pages(parent, {"delimiter": "/"}):
            names.update(self._name(page, item, "Prefix") for item in _elements(page, "CommonPrefixes"))
        return {"common_prefixes": names - {""}}

    def _name(self, page: str, entry: str, tag: str) -> str:
        """Return the name of an entry without the world's prefix, or an empty string if no node writes such a name."""
        name = "".join(_elements(entry, tag))
        if _CONTROL_CHARACTER.search(name):  # unescaping would drop it, and could yield the name of another object
            return ""
        name = html.unescape(name)
        if _elements(page, "EncodingType") == ["url"]:
            name = unquote_plus(name)
        name = name.removeprefix(f"{self.prefix}/").removesuffix("/" if tag == "Prefix" else "")
        return name if name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/")) else ""

    async def _pages(self, folder: str | None, options: Mapping[str, str]) -> AsyncIterator[str]:
        prefix = f"{self.prefix}/{folder}/" if folder else f"{self.prefix}/"
        query = {"list-type": "2", "encoding-type": "url", "prefix": prefix, **options}
        for _ in range(MAX_PAGES):
            page = await self._request(query)
            note_progress()
            yield page
            token = "".join(_elements(page, "NextContinuationToken"))
            if not token:
                return
            query["continuation-token"] = html.unescape(token)
        raise OSError("the listing does not end")

    async def _request(self, query: Mapping[str, str]) -> str:
        base = f"{self.spec.url}/{self.spec.bucket}" if self.spec.path_style else self.spec.url
        url = URL(f"{URL(base)}?{urlencode(sorted(query.items()), quote_via=quote)}", encoded=True)
        key = self.credential()
        headers = sign_request(url, await key if inspect.isawaitable(key) else key, region=self.spec.signing_region)
        tls = create_tls_context(self.ca_bundle) if url.scheme == "https" else True
        body = bytearray()
        try:
            async with (
                aiohttp.ClientSession(connector=AbortingConnector(), trust_env=True) as session,
                session.get(url, headers=headers, ssl=tls, allow_redirects=False) as response,
            ):
                async for part in response.content.iter_any():
                    body += part
                    if len(body) > MAX_PAGE_BYTES:
                        raise OSError("the listing is too large")
        except aiohttp.ClientConnectorCertificateError:
            raise OSError("InvalidCertificate") from None
        except aiohttp.ClientError, TimeoutError:
            raise OSError("HTTP error") from None
        text = body.decode(errors="replace")
        if response.status != 200:
            raise OSError(f"status code: {response.status}: {text}")
        if "</ListBucketResult>" not in text:
            raise OSError("the response is not a listing")
        return text


def sign_request(url: URL, key: Mapping[str, Any], *, region: str) -> dict[str, str]:
    """Return the headers of a GET request with AWS Signature Version 4. The URL's query must be sorted and encoded."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time()))
    headers = {"host": url.host_port_subcomponent or "", "x-amz-content-sha256": _EMPTY_HASH, "x-amz-date": now}
    if key["token"]:
        headers["x-amz-security-token"] = key["token"]
    names, scope = ";".join(headers), f"{now[:8]}/{region}/s3/aws4_request"
    lines = [f"{name}:{value}" for name, value in headers.items()]
    request = "\n".join(["GET", url.raw_path, url.raw_query_string, *lines, "", names, _EMPTY_HASH])
    message = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256(request.encode()).hexdigest()])
    signature = f"AWS4{key['secret_access_key']}".encode()
    for part in (*scope.split("/"), message):
        signature = hmac.digest(signature, part.encode(), "sha256")
    fields = f"Credential={key['access_key_id']}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 {fields}"}


def _elements(text: str, tag: str) -> list[str]:
    """Return the contents of the elements with this tag. An XML parser would reject a name with a control character."""
    return [part.partition(f"</{tag}>")[0] for part in text.split(f"<{tag}>")[1:]]
