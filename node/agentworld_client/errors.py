"""The client's exceptions, and functions that build them from failed HTTP requests."""

from __future__ import annotations

__lazy_modules__ = ["aiohttp", "agentworld_client.access.certificate_checks"]

import email.utils
import json
import ssl
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, ClassVar
from urllib.parse import urlsplit

import aiohttp

from agentworld_client.access.certificate_checks import NodeIdentityMismatch
from agentworld_client.access.links import split_link
from agentworld_client.nodes.startup import Startup
from agentworld_client.scripts.fuel_advice import correct_remedy
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, TimedOut, TlsRequired, Unauthenticated
from agentworld_core.ledger.difference import Difference
from agentworld_core.messages import ActionEnvelope
from agentworld_util.redaction import without_credentials

__all__ = [
    "ActionNotTaken",
    "EndlessWait",
    "GatewayError",
    "GatewayUnreachable",
    "OutcomeUnknown",
    "VerificationFailed",
]


class GatewayError(AgentWorldError):
    """The gateway responded with an error. ``code`` is the gateway's error code, and ``status`` the HTTP status."""

    def __init__(self, document: dict[str, Any], *, status: int):
        super().__init__(
            str(document.get("message", "the gateway rejected the request")),
            field=document.get("field"),
            value=document.get("value"),
            remedy=document.get("remedy"),
            retry_after_ms=retry_after_ms(document),
            reason=document.get("reason"),
        )
        self.code = str(document.get("code", "internal"))  # type: ignore[misc]  # set per instance
        self.status = status
        first_height = document.get("first_height")
        self.first_height = first_height if type(first_height) is int else None
        """The oldest block that the gateway has, if the request needs one that it has pruned."""
        self._retryable = bool(document.get("retryable", False))

    @property
    def retryable(self) -> bool:
        """Whether the gateway reported that the same request may succeed later."""
        return self._retryable


def retry_after_ms(document: Mapping[str, Any]) -> int:
    """Return the retry delay in a gateway's error document, in milliseconds, or 0 if it is missing or invalid."""
    value = document.get("retry_after_ms")
    return value if type(value) is int and 0 < value < 2**63 else 0


def retry_after_header_ms(headers: Mapping[str, str]) -> int:
    """Return the delay in a ``Retry-After`` header, in milliseconds, or 0 if it is missing or invalid.

    If the header is a date, it is compared with the server's ``Date`` header and not with the local clock.
    """
    header = headers.get("Retry-After", "").strip()
    if header.isdecimal():
        return int(header[:9]) * 1000
    try:
        now = email.utils.parsedate_to_datetime(headers["Date"]).timestamp()
        return max(0, int((email.utils.parsedate_to_datetime(header).timestamp() - now) * 1000))
    except KeyError, ValueError, OverflowError:
        return 0


class GatewayUnreachable(NotAvailable):
    """The gateway did not respond. It may or may not have received the request."""

    code: ClassVar[str] = "gateway_unreachable"


class ActionNotTaken(AgentWorldError):
    """An action was refused, either by the node or by the world's rules in a block. ``code`` gives the reason."""

    def __init__(self, code: str, message: str, *, remedy: str | None = None, reason: str | None = None):
        super().__init__(message, remedy=remedy or correct_remedy(message), reason=reason)
        self.code = code  # type: ignore[misc]  # set per instance


class OutcomeUnknown(TimedOut):
    """No gateway reported in time whether an action was committed.

    It is safe to submit ``action`` again, because it is executed at most once.
    """

    code: ClassVar[str] = "outcome_unknown"
    _REMEDY = "check whether the action was committed before you repeat it; resubmitting the same signed action is safe"

    def __init__(self, message: str, *, action: ActionEnvelope):
        super().__init__(message, field="action_id", value=action.action_id, remedy=self._REMEDY)
        self.action = action


class EndlessWait(AgentWorldError):
    """An agent waits for something that cannot happen, such as a deadline in a world without beats."""

    code: ClassVar[str] = "endless_wait"


class VerificationFailed(AgentWorldError):
    """Data from a source failed a hash, signature or replay check at ``height``.

    ``cause_code`` is the error code of the failed check, and ``place`` names the wrong field, such as
    ``block.state_root``. If a replay gave a different result, ``difference`` describes the first action that differs.
    The ``reason`` is then ``engine_stack`` if another engine might give the block's result.
    """

    code: ClassVar[str] = "verification_failed"
    wire: ClassVar[str] = "ERR_STATE_MISMATCH"

    def __init__(
        self,
        message: str,
        *,
        height: int,
        cause_code: str = "",
        place: str | None = None,
        difference: Difference | None = None,
    ):
        involves_stack = difference is not None and difference.engine_stack is not None
        super().__init__(
            message if difference is None else f"{message}; {difference}",
            field=f"height {height}",
            reason="engine_stack" if involves_stack else None,
        )
        self.height = height
        self.cause_code = cause_code
        self.place = place
        self.difference = difference

    def as_dict(self) -> dict[str, object]:
        """Return the JSON form of the error, including the height, cause, place and first difference."""
        details: dict[str, object] = {"height": self.height, "cause": self.cause_code}
        if self.place is not None:
            details["place"] = self.place
        if self.difference is not None:
            details["difference"] = self.difference.as_dict()
        return {**super().as_dict(), **details}


# Validation of addresses, and errors for requests that get no response or an unexpected one.

NO_QUORUM = "no_quorum"
"""The reason with which a gateway refuses an action that another gateway may be able to deliver."""
NO_ROUTE = "no_route"
"""The reason of an error for the plain 404 with which Traefik responds while a Service has no endpoint."""

_NO_ROUTE_BODY = b"404 page not found"
_PROXY_ERROR_STATUSES = (502, 503, 504)
_HTTP_UNAUTHORIZED = 401
_HTTP_FORBIDDEN = 403
_HTTP_NOT_FOUND = 404
_HTTP_TOO_LARGE = 413
_HTTP_TOO_MANY_REQUESTS = 429
_NO_HEADERS: Mapping[str, str] = MappingProxyType({})
_NOT_TLS, _BAD_CERTIFICATE = "not_tls", "certificate_invalid"
_OTHER_CERTIFICATE, _OTHER_NODE = "certificate_mismatch", "node_identity_mismatch"
_NOT_TLS_REASONS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "UNKNOWN_PROTOCOL")
"""The names that the versions of OpenSSL have for a response that is not TLS."""
_NOT_YET_VALID, _EXPIRED, _WRONG_HOST_NAME, _WRONG_IP_ADDRESS = 9, 10, 62, 64  # OpenSSL's X509_V_ERR codes
_CHECK_ADDRESS_REMEDY = "check the URL, or try another node"
_NO_BACKEND_REMEDY = "check the URL, and that a gateway is ready behind it (on Kubernetes: kubectl get aw)"
_WRONG_ADDRESS_REMEDY = "use the URL of a gateway; `agentworld list` shows the URLs of local worlds"


def checked_addresses(text: str) -> list[str]:
    """Parse comma-separated gateway addresses into a list of URLs. Raise InvalidField for an invalid address.

    The token of a link is left out.
    """
    return [_checked_address(split_link(url.strip())[0], text) for url in text.split(",")]


def is_address(text: str) -> bool:
    """Return whether a text is a valid gateway address, or several separated by commas."""
    try:
        return bool(checked_addresses(text))
    except InvalidField:
        return False


def _checked_address(url: str, text: str) -> str:
    if "//" not in url and ":" in url:
        url = f"http://{url}"  # a bare HOST:PORT
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # the port is not a number, or is above 65535
        is_valid = False
    if not is_valid:
        raise InvalidField(
            "is not a valid gateway URL",
            field="gateway",
            value=without_credentials(text),
            remedy="use a URL such as http://127.0.0.1:8080",
        )
    return url.rstrip("/")


def nonsense(path: str, reason: str, *, remedy: str = "") -> GatewayError:
    """Build the GatewayError ``bad_answer`` for a malformed response to a request for ``path``."""
    document = {"code": "bad_answer", "message": f"invalid response from {path}: {reason}"}
    if remedy:
        document["remedy"] = remedy
    return GatewayError(document, status=502)


def no_gateway(url: str, status: int, headers: Mapping[str, str] = _NO_HEADERS) -> GatewayError:
    """Build the GatewayError ``not_a_gateway`` for a response from another server, such as a proxy.

    The error is retryable for the status 429 and from 502 up, because a proxy may have capacity or reach its gateway
    later.
    """
    redacted_url = without_credentials(url)
    document = {
        "code": "not_a_gateway",
        "message": f"HTTP {status} from {redacted_url}, which is not an agentworld gateway",
        "retryable": status == _HTTP_TOO_MANY_REQUESTS or status >= 502,
        "retry_after_ms": retry_after_header_ms(headers),
        "remedy": _WRONG_ADDRESS_REMEDY,
    }
    if status in _PROXY_ERROR_STATUSES:
        document |= {
            "message": f"HTTP {status} from {redacted_url}: a proxy got no response from a gateway",
            "remedy": _NO_BACKEND_REMEDY,
        }
    if status == _HTTP_UNAUTHORIZED:
        document |= {
            "message": f"HTTP {status} from {redacted_url}, which requires authentication",
            "remedy": "check the URL and your credentials; for a bearer token, set AGENTWORLD_TOKEN, and for basic"
            " authentication, use https://USER:PASSWORD@HOST",
        }
    if status == _HTTP_FORBIDDEN:
        document |= {
            "message": f"HTTP {status} from {redacted_url}: a proxy or another server denied access",
            "remedy": "check the URL, and that the proxy admits your address and your credentials (AGENTWORLD_TOKEN, or"
            " USER:PASSWORD in the URL)",
        }
    if status == _HTTP_TOO_MANY_REQUESTS:
        document |= {"message": f"a proxy at {redacted_url} is rate limiting requests", "remedy": "try again later"}
    if status == _HTTP_TOO_LARGE:
        document |= {
            "message": f"a proxy at {redacted_url} rejected the request as too large",
            "remedy": "increase the proxy's limit to 4 MiB (client_max_body_size in nginx), or send smaller requests",
        }
    return GatewayError(document, status=status)


def _no_route(url: str) -> GatewayError:
    redacted_url = without_credentials(url)
    document = {
        "code": "not_a_gateway",
        "reason": NO_ROUTE,
        "message": f"HTTP 404 from {redacted_url}, which is not an agentworld gateway or has no route to one",
        "retryable": True,
        "remedy": _NO_BACKEND_REMEDY,
    }
    return GatewayError(document, status=_HTTP_NOT_FOUND)


def refusal(
    url: str, body: bytes, status: int, headers: Mapping[str, str] = _NO_HEADERS
) -> GatewayError | GatewayUnreachable:
    """Build the exception for an HTTP error response from its JSON body.

    The result is a GatewayError, or GatewayUnreachable if the node is still starting.
    """
    if status == _HTTP_NOT_FOUND and body.strip() == _NO_ROUTE_BODY:
        return _no_route(url)
    try:
        document = json.loads(body)["error"]
        # Some proxies respond with an error object too, whose code is the HTTP status.
        if not isinstance(document, dict) or not isinstance(document.get("code"), str):
            raise TypeError("expected an error object with a code")
    except ValueError, KeyError, TypeError:
        return no_gateway(url, status, headers)
    error = GatewayError(document, status=status)
    if error.code == TlsRequired.code:
        error.message = f"{without_credentials(url)} serves only HTTPS"
        error.remedy = "use https:// instead of http://, and for a private CA, set AGENTWORLD_CA_FILE"
    # A node that is loading its data has not processed the request. Callers must treat it like a node that is not
    # listening yet: otherwise a command would exit with "refused", and the operator would abandon a transfer of the
    # leader.
    if status == 503 and Startup.from_error(error) is not None:
        return GatewayUnreachable(error.message, reason=error.reason)
    return error


def is_denied(error: AgentWorldError) -> bool:
    """Return whether a gateway or a proxy has denied a request because of its credentials, or for its lack of TLS."""
    is_denying_status = isinstance(error, GatewayError) and error.status in (_HTTP_UNAUTHORIZED, _HTTP_FORBIDDEN)
    return is_denying_status or error.code in (Unauthenticated.code, TlsRequired.code)


def is_read_failure(error: AgentWorldError) -> bool:
    """Return whether data could not be read, because of this machine, the network or the credentials.

    Such an error is no evidence that the data is invalid.
    """
    if error.code == "blob_corrupt":  # a retry may succeed after a repair, but the source does have invalid data
        return False
    is_unavailable = error.retryable if isinstance(error, GatewayError) else error.wire == NotAvailable.wire
    return is_unavailable or is_denied(error) or isinstance(error.__cause__, OSError)


def is_internal_route(error: AgentWorldError) -> bool:
    """Return whether a request was denied because only the internal port serves its route."""
    return error.reason == "internal_route"


def is_tls_failure(error: AgentWorldError) -> bool:
    """Return whether a server has responded, but without TLS or with a certificate that the client rejects."""
    return error.reason in (_NOT_TLS, _BAD_CERTIFICATE, _OTHER_CERTIFICATE, _OTHER_NODE)


def is_wrong_scheme(error: AgentWorldError) -> bool:
    """Return whether a request failed because it used http:// for a TLS port, or https:// for a plain one."""
    return error.code == TlsRequired.code or error.reason == _NOT_TLS


def _tls_failure(url: str, error: Exception) -> GatewayUnreachable:
    """Build the error for a failed TLS handshake or a rejected certificate."""
    failed = f"TLS connection to {url} failed"
    if isinstance(error, NodeIdentityMismatch):
        found = f"the node {error.got.decode()}" if error.got else "a server that is not a node's internal port"
        return GatewayUnreachable(
            f"{failed}: found {found}, which is not the expected node or lacks the world's internal key",
            remedy="no token was sent; check the address, and if the internal key was replaced, wait for the node to"
            " load it",
            reason=_OTHER_NODE,
        )
    if isinstance(error, aiohttp.ServerFingerprintMismatch):
        if "/invite/" in url:
            remedy = "the server's certificate does not match the share link; ask for a new link"
        else:
            remedy = (
                "the server's certificate is not the one that the World reports; after a renewal, try again shortly"
            )
        return GatewayUnreachable(failed, remedy=remedy, reason=_OTHER_CERTIFICATE)
    cause: BaseException = error
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        cause = error.certificate_error
    elif isinstance(error, aiohttp.ClientConnectorSSLError):
        cause = error.os_error
    if isinstance(cause, ssl.SSLCertVerificationError):
        problem, remedy = _explain_certificate(url, cause)
        return GatewayUnreachable(
            f"{failed}: the server's certificate {problem}", remedy=remedy, reason=_BAD_CERTIFICATE
        )
    reason = getattr(cause, "reason", None) or ""
    if reason in _NOT_TLS_REASONS:
        remedy = "try http:// instead of https://, or set spec.gateway.tls in the World"
        return GatewayUnreachable(f"{failed}: the port serves plain HTTP", remedy=remedy, reason=_NOT_TLS)
    return GatewayUnreachable(
        f"{failed}: {reason.lower().replace('_', ' ') or 'the handshake did not finish'}",
        remedy="check the URL, and the World's condition CertificateValid",
    )


def _explain_certificate(url: str, error: ssl.SSLCertVerificationError) -> tuple[str, str]:
    """Return the problem with a certificate that failed verification, and its remedy."""
    code = getattr(error, "verify_code", 0)
    if code in (_WRONG_HOST_NAME, _WRONG_IP_ADDRESS):
        remedy = "use a host name that the certificate lists, or add this name to the certificate"
        return f"is not valid for the host name {urlsplit(url).hostname}", remedy
    if code == _EXPIRED:
        return "has expired", "renew the certificate or the CA that signed it, or correct this machine's clock"
    if code == _NOT_YET_VALID:
        return "is not valid yet", "correct the clock of this machine or of the certificate's issuer"
    remedy = (
        "for a private CA, set AGENTWORLD_CA_FILE to the file with the CA's certificate, and for a shared world, use"
        " the whole link that you received"
    )
    return "is not trusted", remedy


def _connection_failure(url: str, error: OSError) -> GatewayUnreachable:
    """Build the error for a connection that could not be established."""
    if isinstance(error, ConnectionRefusedError):
        remedy = "start the world with `agentworld up`, or use the URL of a running gateway"
        if urlsplit(url).hostname not in ("127.0.0.1", "localhost", "::1"):
            remedy = "check that a gateway is ready at this URL (on Kubernetes: kubectl get aw), or try another gateway"
        return GatewayUnreachable(f"cannot connect to {url}: connection refused", remedy=remedy)
    if isinstance(error, ConnectionResetError) and url.startswith("https:"):
        # A gateway without a usable certificate closes every connection.
        return GatewayUnreachable(
            f"TLS connection to {url} failed: the server closed the connection",
            remedy="check that the node is running, and the World's condition CertificateValid",
        )
    return GatewayUnreachable(f"cannot connect to {url}: {error.strerror or error}", remedy=_CHECK_ADDRESS_REMEDY)


def unreachable(url: str, error: Exception) -> GatewayUnreachable:
    """Translate a connection error or a timeout into GatewayUnreachable, with the likely cause and a remedy."""
    url = without_credentials(url)
    if isinstance(error, TimeoutError):
        # The kernel still accepts connections for a suspended process, so that also looks like a timeout.
        remedy = "the node may be suspended, overloaded or unreachable; try another node"
        return GatewayUnreachable(f"request to {url} timed out", remedy=remedy)
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return GatewayUnreachable(f"cannot connect to {url}: host not found", remedy=_CHECK_ADDRESS_REMEDY)
    if isinstance(error, aiohttp.ClientSSLError | ssl.SSLError | aiohttp.ServerFingerprintMismatch):
        return _tls_failure(url, error)
    if isinstance(error, aiohttp.ClientConnectorError):
        return _connection_failure(url, error.os_error)
    if isinstance(error, aiohttp.ServerDisconnectedError | aiohttp.ClientOSError | aiohttp.ClientPayloadError):
        return GatewayUnreachable(
            f"no response from {url}: the connection was closed", remedy="check that the node is running"
        )
    if isinstance(error, aiohttp.ClientResponseError):
        return GatewayUnreachable(
            f"the server at {url} did not send a valid HTTP response", remedy=_WRONG_ADDRESS_REMEDY
        )
    # The text of InvalidURL is the whole URL, which may contain a secret.
    reason = "invalid URL" if isinstance(error, aiohttp.InvalidURL) else str(error)
    return GatewayUnreachable(
        f"request to {url} failed: {reason or type(error).__name__}", remedy=_CHECK_ADDRESS_REMEDY
    )
