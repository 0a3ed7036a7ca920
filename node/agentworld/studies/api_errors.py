"""Decide whether the error of a model is temporary, and name its cause and its remedy.

A model can be any function, so exceptions are recognized by their shape and not by their class. This covers the SDKs of
providers, httpx and aiohttp without importing them.
"""

from __future__ import annotations

import email.utils
import json
import re
import socket
import ssl
from collections.abc import Mapping
from typing import Any, Literal

from agentworld.studies.responses import field_at, is_filtered
from agentworld_client.errors import retry_after_header_ms
from agentworld_core.dataclass import dataclass

Kind = Literal["permanent", "rate_limit", "outage", "timeout", "unreachable"]

_CHECK_URL = "check the URL of the API, which usually ends with /v1"
_CHECK_KEY = "set MODEL_API_KEY (without a URL, OPENAI_API_KEY) to a key for this model, or pass api_key=..."
_ADD_CREDIT = "add credit to the account, or raise its spending limit"
_SHORTEN = "shorten the prompt, lower max_tokens, or use a model with a larger limit"
_TRY_LATER = "continue when the API works again"
_REMEDIES = {
    401: _CHECK_KEY,
    402: _ADD_CREDIT,
    403: _CHECK_KEY,
    404: f"check the name of the model, and {_CHECK_URL}",
    405: _CHECK_URL,
    413: _SHORTEN,
    501: _CHECK_URL,
}
# Waiting does not help against these errors, although some APIs send them with the status 429 or 500.
_NO_CREDIT = re.compile(r"insufficient[_ ](quota|balance|credits)|billing_hard_limit|credit balance", re.IGNORECASE)
_TOO_LONG = re.compile(r"context[_ ](length|size|window)|prompt is too long|request too large", re.IGNORECASE)
# An error in a response with the status 200 may have a name instead of a number.
_STATUS_OF_WORDS = {"rate.?limit": 429, "server.error|overloaded|unavailable|timeout|timed out": 503, "api.key": 401}
_BROKEN_OFF = ("error", "abort", "insufficient_system_resource")
_CONNECTION_CLASS = re.compile("Connection|NetworkError|RemoteProtocolError|ClientPayloadError|IncompleteRead")
_NOT_CONNECTED = ("ConnectError", "ConnectTimeout")  # httpx
_MAX_CAUSES = 16


class ApiError(Exception):
    """The response of an API that has no answer. It has the attributes of the errors of the ``openai`` package."""

    def __init__(self, status_code: int, body: Any, headers: Mapping[str, str] | None = None):
        super().__init__(status_code, body)
        self.status_code, self.body, self.headers = status_code, body, headers


@dataclass(frozen=True)
class Diagnosis:
    """The meaning of an error. ``retry_after`` is the number of seconds that the API asks to wait, or 0."""

    kind: Kind
    cause: str
    remedy: str
    retry_after: float = 0.0


def check_completion(response: Any, headers: Mapping[str, str] | None = None) -> None:
    """Raise ApiError unless a response is a chat completion or the verdict of a content filter.

    A gateway such as OpenRouter sends the status 200 before the model starts, and reports a later error in the body.
    """
    if is_filtered(response):
        return
    choice = field_at(response, "choices", 0)
    if error := field_at(response, "error") or field_at(choice, "error"):
        code = str(field_at(error, "code"))
        named = (status for words, status in _STATUS_OF_WORDS.items() if re.search(words, str(error).lower()))
        raise ApiError(int(code) if re.fullmatch(r"[45]\d\d", code) else next(named, 400), error, headers)
    if field_at(choice, "finish_reason") in _BROKEN_OFF:
        raise ApiError(502, f"the answer ended with the reason {choice['finish_reason']}", headers)
    if not isinstance(field_at(choice, "message"), dict):
        raise ApiError(200, response)


def body_of(error: BaseException) -> Any:
    """Return the API's description of an error, without the envelope around it."""
    body = getattr(error, "body", None)
    response: Any = getattr(error, "response", None)
    if body is None and getattr(response, "is_stream_consumed", False):  # httpx
        body = parse_body(response.text)
    return field_at(body, "error") or field_at(body, 0, "error") or body


def parse_body(text: str) -> Any:
    """Return the JSON value of a text, or the text itself if it is not JSON."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


def diagnose(error: BaseException, *, now: float) -> Diagnosis:
    """Return the meaning of an exception that a model has raised. ``now`` is the Unix time."""
    for holder in (error, getattr(error, "response", None)):
        for name in ("status_code", "status", "code"):
            status = getattr(holder, name, None)
            if isinstance(status, int) and 200 <= status < 600:
                return _diagnose_status(error, status, now=now)
    cause = f"{type(error).__name__}: {error}".removesuffix(": ")
    classes = " ".join(base.__name__ for base in type(error).__mro__)
    if "Timeout" in classes:
        return Diagnosis("timeout", cause, "raise the timeout, or ask fewer agents at once")
    if not _CONNECTION_CLASS.search(classes):
        return Diagnosis("permanent", cause, "")
    for origin in list_causes(error):
        if isinstance(origin, ssl.SSLCertVerificationError):
            return Diagnosis("permanent", cause, "set SSL_CERT_FILE to the certificate of the server's authority")
        if isinstance(origin, ConnectionRefusedError | socket.gaierror) or type(origin).__name__ in _NOT_CONNECTED:
            return Diagnosis("unreachable", cause, f"start the server, or {_CHECK_URL}")
    return Diagnosis("outage", cause, _TRY_LATER)


def list_causes(error: BaseException) -> list[BaseException]:
    """Return an exception and those that led to it, starting with the earliest."""
    causes = [error]
    while len(causes) < _MAX_CAUSES and (earlier := causes[0].__cause__ or causes[0].__context__):
        causes.insert(0, earlier)
    return causes


def _diagnose_status(error: BaseException, status: int, *, now: float) -> Diagnosis:
    body = body_of(error)
    if status < 300:
        remedy = f"a model must return text or a chat completion; if it uses an API, {_CHECK_URL}"
        return Diagnosis("permanent", f"the response is not a chat completion: {body!r}", remedy)
    text = str(error if body is None else body)
    cause = f"HTTP {status}: {field_at(body, 'message') or text}".removesuffix(": ")
    if _NO_CREDIT.search(text):
        return Diagnosis("permanent", cause, _ADD_CREDIT)
    if _TOO_LONG.search(text):
        return Diagnosis("permanent", cause, _SHORTEN)
    if status < 400 or status in _REMEDIES:
        return Diagnosis("permanent", cause, _REMEDIES.get(status, _CHECK_URL))
    if status == 429:
        return Diagnosis("rate_limit", cause, "continue when the rate limit allows it", _retry_after(error, now))
    if status in (408, 409) or status >= 500:
        return Diagnosis("outage", cause, _TRY_LATER, _retry_after(error, now))
    return Diagnosis("permanent", cause, "check the name of the model and its settings")


def _retry_after(error: BaseException, now: float) -> float:
    given = getattr(error, "headers", None) or getattr(getattr(error, "response", None), "headers", None) or {}
    headers = {name.title(): str(value).strip() for name, value in given.items()}
    for name, per_second in (("Retry-After-Ms", 1000), ("Retry-After", 1)):
        if re.fullmatch(r"\d{1,12}(\.\d+)?", headers.get(name, "")):
            return float(headers[name]) / per_second
    return retry_after_header_ms({"Date": email.utils.formatdate(now, usegmt=True)} | headers) / 1000
