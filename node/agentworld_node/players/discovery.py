"""Load the signing keys of one issuer, through OpenID Connect discovery or from the access policy."""

from __future__ import annotations

import asyncio
import json

import aiohttp

from agentworld_client.errors import unreachable
from agentworld_core.access import MAX_KEY_SET_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.manifests.access_spec import DISCOVERY_PATH, is_secure_url
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD
from agentworld_node.players.signatures import SigningKey, parse_key_set
from agentworld_node.util.proxies import proxy_for
from agentworld_util.ca_bundle import create_tls_context
from agentworld_util.connector import AbortingConnector

FETCH_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, kw_only=True)
class KeySource:
    """The settings on which an issuer's keys depend. ``key_set`` is empty unless the control plane supplies them."""

    issuer: str
    key_set: str
    ca_bundle: str


async def load_keys(source: KeySource) -> tuple[SigningKey, ...]:
    """Return the keys in the policy, or else fetch them from the issuer. Raise NotAvailable with the cause."""
    try:
        return parse_key_set(source.key_set or await _fetch_key_set(source))
    except InvalidField as error:
        raise NotAvailable(f"its key set {error.message}") from None


async def _fetch_key_set(source: KeySource) -> bytes:
    url = source.issuer.removesuffix("/") + DISCOVERY_PATH
    try:
        async with (
            asyncio.timeout(FETCH_TIMEOUT_SECONDS),
            aiohttp.ClientSession(connector=AbortingConnector()) as session,
        ):
            url = _find_key_set_url(await _get(session, url, source.ca_bundle), source.issuer)
            return await _get(session, url, source.ca_bundle)
    except aiohttp.ClientConnectorCertificateError as error:
        remedy = f"check its host name and expiry, and add a private CA to {CA_BUNDLE_FIELD}"
        raise NotAvailable(f"the TLS certificate of {url} is not trusted; {remedy}") from error
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise NotAvailable(unreachable(url, error).message) from error


def _find_key_set_url(document: bytes, issuer: str) -> str:
    """Return ``jwks_uri`` from a discovery document, which must be that of exactly this issuer."""
    try:
        fields = json.loads(document)
        named_issuer, url = fields["issuer"], fields["jwks_uri"]
    except ValueError, LookupError, TypeError, RecursionError:
        raise NotAvailable(f"its {DISCOVERY_PATH} is not an OpenID Connect discovery document") from None
    if isinstance(named_issuer, str) and "{tenantid}" in named_issuer:
        example = named_issuer.replace("{tenantid}", "TENANT_ID")
        raise NotAvailable(f"it serves many tenants; name each single tenant as an issuer, as in {example!r:.200}")
    if named_issuer != issuer:
        raise NotAvailable(f"it calls itself {named_issuer!r:.200}; use exactly that text as the issuer")
    if not isinstance(url, str) or not is_secure_url(url) or (issuer.startswith("https:") and url.startswith("http:")):
        raise NotAvailable(f"its jwks_uri {url!r:.200} is not an HTTPS URL")
    return url[:2048]


async def _get(session: aiohttp.ClientSession, url: str, ca_bundle: str) -> bytes:
    tls = await asyncio.to_thread(create_tls_context, ca_bundle)
    async with session.get(url, ssl=tls, proxy=await proxy_for(url), allow_redirects=False) as response:
        if response.status != 200:
            raise NotAvailable(f"{url} returned HTTP {response.status}")
        body = b""
        while chunk := await response.content.read(MAX_KEY_SET_BYTES):
            body += chunk
            if len(body) > MAX_KEY_SET_BYTES:
                raise NotAvailable(f"{url} returned more than {MAX_KEY_SET_BYTES} bytes")
        return body
