"""The choice of the token and the CA for each request of a client.

The token and the CA are chosen separately. Each comes from the first of these that has one: the client's arguments, a
link with a token, ``register_credentials``, the environment, and the user's own local world at that address. A client
that is given ``credentials`` uses nothing else. The token of the environment goes only to the addresses that
``token_scope`` allows.

Token and CA files are read again while the client runs, because Kubernetes updates a mounted Secret in place.
"""

from __future__ import annotations

__lazy_modules__ = ["aiohttp"]

import base64
import functools
import ipaddress
import json
import logging
import os
import re
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp

from agentworld_client.access.credentials import Credentials, Endpoint, find_credentials, find_replacement
from agentworld_client.access.links import named_audiences, names_audience, split_link
from agentworld_client.access.own_worlds import CA_FILE, find_own_world
from agentworld_client.access.token_scope import environment_gateway, is_gateway, token_gateway
from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text
from agentworld_util.ca_bundle import MAX_BUNDLE_BYTES, create_tls_context, parse_ca_bundle
from agentworld_util.os_errors import reason_of
from agentworld_util.redaction import without_credentials
from agentworld_util.secret_files import parse_token

log = logging.getLogger("agentworld_client.gateway")

TOKEN_VARIABLE = "AGENTWORLD_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE_VARIABLE = "AGENTWORLD_TOKEN_FILE"  # noqa: S105
CA_FILE_VARIABLE = "AGENTWORLD_CA_FILE"

MAX_TOKEN_CHARACTERS = 8000
"""An identity provider's tokens can be long. Common HTTP servers accept a header line of 8 KiB."""
RELOAD_SECONDS = 1.0
PREVIOUS_TOKEN_SECONDS = 600.0
"""How long after a change of the token file the previous token is tried, if a gateway rejects the new one."""

_BEARER_PREFIX = re.compile(r"^(authorization:\s*)?bearer\s+", re.IGNORECASE)


def parse_pasted_token(text: str, *, field: str) -> str:
    """Return a token without surrounding whitespace, quotes and a ``Bearer`` prefix, or raise InvalidField."""
    text = text.removeprefix("\ufeff").strip()
    # A token may itself begin or end with a quote, so quotes are removed only in pairs.
    text = _without_quotes(_BEARER_PREFIX.sub("", _without_quotes(text)))
    token = parse_token(text.encode(), max_characters=MAX_TOKEN_CHARACTERS) if text.isascii() else None
    if token is None:
        raise InvalidField(
            f"is not a valid token: a token is one line of 16 to {MAX_TOKEN_CHARACTERS} ASCII characters without"
            " spaces",
            field=field,
            remedy="copy the whole value of the entry `token` in the token's Secret, after decoding it from base64",
        )
    return token


def _without_quotes(text: str) -> str:
    is_quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "\"'"
    return text[1:-1].strip() if is_quoted else text


class CredentialFile:
    """The parsed content of a small file, which is read again at most once a second.

    The constructor raises InvalidField for ``field`` if the file is unusable. If it becomes unusable later, for example
    while an editor replaces it, the last valid content stays in use.
    """

    def __init__(self, path: Path, parse: Callable[[bytes, str], str], *, field: str, now: float):
        self._path, self._parse, self._field = path, parse, field
        self._content = self._previous = self._load()
        self._read_at = self._changed_at = now
        self._problem = ""
        self._is_pipe = not path.is_file()  # such as <(command) in a shell, which can be read only once

    def content(self, now: float) -> str:
        """Return the content, which is at most ``RELOAD_SECONDS`` old."""
        return self.reload(now) if now - self._read_at >= RELOAD_SECONDS else self._content

    def previous_content(self, now: float) -> str:
        """Return the content before the last change if that change is recent, and otherwise the current content."""
        return self._previous if now - self._changed_at < PREVIOUS_TOKEN_SECONDS else self._content

    def reload(self, now: float) -> str:
        """Read the file now, and return its content."""
        self._read_at = now
        try:
            content = self._content if self._is_pipe else self._load()
        except InvalidField as error:
            if self._problem != error.message:
                log.warning("%s: %s; the last valid content stays in use", self._field, error.message)
            self._problem = error.message
            return self._content
        self._problem = ""
        if content != self._content:
            self._previous, self._content, self._changed_at = self._content, content, now
        return content

    def _load(self) -> str:
        try:
            with self._path.open("rb") as file:
                data = file.read(MAX_BUNDLE_BYTES + 1)
        except OSError as error:
            name = "the file" if _may_be_content(self._path) else self._path
            remedy = "give the path of a readable file, and in a pod, check that the mounted Secret has this entry"
            raise InvalidField(f"cannot read {name}: {reason_of(error)}", field=self._field, remedy=remedy) from None
        try:
            return self._parse(data, self._field)
        except InvalidField as error:
            # The value of the original error may be an excerpt of a token.
            raise InvalidField(f"{self._path} {error.message}", field=self._field, remedy=error.remedy) from None


def _may_be_content(path: Path) -> bool:
    """Return whether a user may have given a token or PEM text instead of a path, which an error must not repeat."""
    return "-----BEGIN" in str(path) or (not path.is_absolute() and not path.suffix and len(str(path)) >= 16)


def _parse_token_file(data: bytes, field: str) -> str:
    return parse_pasted_token(decode_text(data, field=field), field=field)


@functools.lru_cache(maxsize=64)  # all clients of a process share one reader per file
def _watch(path: Path | str, parse: Callable[[bytes, str], str], field: str) -> CredentialFile:
    return CredentialFile(Path(os.path.expanduser(path)), parse, field=field, now=time.monotonic())


@functools.lru_cache(maxsize=16)
def _create_own_context(bundle: str) -> ssl.SSLContext:
    return create_tls_context(parse_ca_bundle(bundle.encode(), f"the world's {CA_FILE}"))


def _environment_token() -> str | CredentialFile:
    """Return the token of the environment, the file that holds it, or an empty string."""
    if text := os.environ.get(TOKEN_VARIABLE, "").strip():
        return parse_pasted_token(text, field=TOKEN_VARIABLE)
    path = os.environ.get(TOKEN_FILE_VARIABLE, "").strip()
    return _watch(path, _parse_token_file, TOKEN_FILE_VARIABLE) if path else ""


def environment_token() -> str:
    """Return the token of the environment for a world that is not named by an address, or an empty string.

    With AGENTWORLD_GATEWAY, there is none: nothing tells whether that address, which owns the token, is this world's.
    """
    token = "" if environment_gateway() else _environment_token()
    return token if isinstance(token, str) else token.content(time.monotonic())


def has_token_variable() -> bool:
    """Return whether AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE is set."""
    return any(os.environ.get(name, "").strip() for name in (TOKEN_VARIABLE, TOKEN_FILE_VARIABLE))


def token_of_links(addresses: str) -> str | None:
    """Return the token in the links among comma-separated gateway addresses, or None. Raises InvalidField."""
    tokens = {split_link(url.strip())[1] for url in addresses.split(",")} - {""}
    if len(tokens) > 1:
        raise InvalidField("has links with different tokens", field="gateway", remedy="use the links of one player")
    if not tokens:
        return None
    token = parse_token(tokens.pop().encode(), max_characters=MAX_TOKEN_CHARACTERS)
    if token is None:
        raise InvalidField("is a link with a malformed token", field="gateway", remedy="copy the whole link again")
    return token


def is_share_link(url: str) -> bool:
    """Return whether a gateway address is a link of ``agentworld share``."""
    return "/invite/" in url


def has_password(url: str) -> bool:
    """Return whether a gateway address has credentials for basic authentication."""
    return "@" in url and "@" in urlsplit(url).netloc


class CredentialLookup:
    """The credentials of one client. ``GatewayClient`` documents the arguments."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        credentials: Credentials | None = None,
        token: str | None = None,
        token_file: Path | str | None = None,
        ca_file: Path | str | None = None,
    ):
        if credentials is not None and (token, token_file, ca_file) != (None, None, None):
            raise TypeError("pass either credentials, or token, token_file and ca_file")
        if token is not None and token_file is not None:
            raise TypeError("pass either token or token_file")
        self._credentials = credentials
        scope = token_gateway()
        self._foreign_urls = {url for url in urls if scope and not is_gateway(url, scope)}
        self._token: str | CredentialFile | None = token and parse_pasted_token(token, field="token")
        if token_file is not None:
            self._token = _watch(token_file, _parse_token_file, "token_file")
        self._ca_file = _watch(ca_file, parse_ca_bundle, "ca_file") if ca_file else None
        if (self._token or (credentials and credentials.token)) and any(map(has_password, urls)):
            raise InvalidField(
                "cannot be combined with USER:PASSWORD in the gateway URL, because both use the Authorization header",
                field="token",
                remedy="remove one of them",
            )

    def resolve(self, url: str) -> Iterator[Endpoint]:
        """Yield the address and the credentials for a request to ``url``, and then those to try after a 401.

        Raises InvalidField if the environment names an unusable token or CA.
        """
        if self._credentials is not None:
            yield Endpoint(url, self._credentials)
        elif self._token is None and (endpoint := find_replacement(url)) is not None:
            yield endpoint
        elif (source := self._token_source(url)) is None:
            yield (first := self._own_endpoint(url))
            # The world may have started, or replaced its token, since the request was prepared.
            if (second := self._own_endpoint(url)) != first:
                yield second
        else:
            yield from (Endpoint(url, credentials) for credentials in self._candidates(url, source))

    def _own_endpoint(self, url: str) -> Endpoint:
        own = find_own_world(url)
        address, token = (own.url, own.token) if own else (url, "")
        return Endpoint(address, Credentials(token=token, tls=self._tls(url)))

    def _tls(self, url: str) -> ssl.SSLContext | aiohttp.Fingerprint | None:
        tls, ca_file = find_credentials(url).tls, self._ca_file
        if ca_file is None and tls is None and url.lower().startswith("https:"):
            ca_file = self._environment_ca_file
            if ca_file is None and (own := find_own_world(url)) and own.ca:
                return _create_own_context(own.ca)
        return tls if ca_file is None else create_tls_context(ca_file.content(time.monotonic()))

    def _candidates(self, url: str, source: str | CredentialFile) -> Iterator[Credentials]:
        tls = self._tls(url)
        must_name_audience = self._token is None and is_share_link(url)
        for token in (source,) if isinstance(source, str) else _tokens_in(source):
            if token and must_name_audience and not names_audience(url, _unverified_claim(token, "aud")):
                _warn_of_other_audience(url)
                yield Credentials(tls=tls)
                continue
            if token:
                _warn_if_unencrypted(url)
            yield Credentials(token=token, tls=tls)

    def has_token_file(self, url: str) -> bool:
        """Return whether the token for ``url`` comes from a file, in which another program can replace it."""
        source = self._token_source(url)
        return bool(self._own_endpoint(url).credentials.token) if source is None else not isinstance(source, str)

    def is_renewal_due(self, url: str) -> bool:
        """Return whether the token for ``url`` comes from a file and has expired, so that the next one may be late."""
        source = self._token_source(url)
        if not isinstance(source, CredentialFile):
            return False
        expires_at = _unverified_claim(source.content(time.monotonic()), "exp")
        return isinstance(expires_at, int | float) and expires_at <= time.time()

    def is_foreign(self, url: str) -> bool:
        """Return whether ``url`` would not get a token of the environment, because that is another gateway's."""
        return self._credentials is None and self._token is None and url in self._foreign_urls

    def _token_source(self, url: str) -> str | CredentialFile | None:
        """Return the token that was given for ``url``, or None if that of the user's own world may be used."""
        if self._credentials is not None:
            return self._credentials.token
        if self._token is not None:
            return self._token
        # A share link and a password are credentials of their own. The token of the environment usually belongs to
        # another world, so the host of a link must not receive it.
        if has_password(url):
            return ""
        is_foreign = url in self._foreign_urls
        if is_share_link(url) and not is_foreign:
            return self._environment_token if named_audiences(url) else ""
        return find_credentials(url).token or ("" if is_foreign else self._environment_token) or None

    @functools.cached_property
    def _environment_token(self) -> str | CredentialFile:
        return _environment_token()

    @functools.cached_property
    def _environment_ca_file(self) -> CredentialFile | None:
        path = os.environ.get(CA_FILE_VARIABLE, "").strip()
        return _watch(path, parse_ca_bundle, CA_FILE_VARIABLE) if path else None


def _unverified_claim(token: str, name: str) -> object:
    """Return a claim of a JWT without checking its signature, or None if the token has no such claim."""
    try:
        _, payload, _ = token.split(".")
        claims = json.loads(base64.urlsafe_b64decode(f"{payload}=="))
    except ValueError, RecursionError:
        return None
    return claims.get(name) if isinstance(claims, dict) else None


def _tokens_in(file: CredentialFile) -> Iterator[str]:
    """Yield the token in a file, then a newer one, and then the previous one.

    The kubelet may update the client's copy of a Secret a minute before the gateway's. Until then, the gateway accepts
    only the previous token.
    """
    tried: list[str] = []
    for read in (file.content, file.reload, file.previous_content):
        if (token := read(time.monotonic())) not in tried:
            tried.append(token)
            yield token
    # The gateway may have switched from the previous token to the current one between the two attempts.
    if tried[-1] != (current := file.content(time.monotonic())):
        yield current


@functools.lru_cache(maxsize=1024)  # the cache limits the warning to one per address
def _warn_if_unencrypted(url: str) -> None:
    parts = urlsplit(url)
    host = parts.hostname or ""
    # The Secret of a token names the gateways' Service, whose traffic does not leave the cluster.
    if parts.scheme == "http" and not _is_loopback(host) and not host.endswith((".svc", ".svc.cluster.local")):
        log.warning(
            "the token is sent to %s without encryption; set spec.gateway.tls in the World, and use https://",
            without_credentials(url),
        )


@functools.lru_cache(maxsize=1024)
def _warn_of_other_audience(url: str) -> None:
    log.warning(
        "the token in %s or %s is not sent to %s, because its claim aud is not that world's audience; ask the"
        " organizer for the audience, and get a token for it",
        TOKEN_VARIABLE,
        TOKEN_FILE_VARIABLE,
        without_credentials(url),
    )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
