"""The address of a model's API, the key that may be sent to it, and the removal of that key from its responses."""

from __future__ import annotations

import base64
import contextlib
import os
import re
from typing import Any
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlsplit

from agentworld_client.mcp.notes import redact_response
from agentworld_core.errors import InvalidField

_OPENAI_URL = "https://api.openai.com/v1"
_SECRET_PARAMETER = re.compile("key|token|secret|password|auth|sig|code", re.IGNORECASE)


class Endpoint:
    """An API's ``url`` without credentials, and the ``query`` and ``headers`` to send. A header of None is omitted."""

    def __init__(self, url: str | None, api_key: str | None):
        default_url = os.environ.get("OPENAI_BASE_URL") or _OPENAI_URL
        parts = _parse_url(default_url if url is None else url)
        path = parts.path.rstrip("/").removesuffix("/chat/completions")
        self.url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{path}"
        self.query = dict(parse_qsl(parts.query))

        # The OPENAI_ variables describe the account at the default URL, so no other server may receive them.
        is_default = url is None or self.url == default_url.rstrip("/")
        variables = ["MODEL_API_KEY", "OPENAI_API_KEY"] if is_default else ["MODEL_API_KEY"]
        if url is None:  # MODEL_API_KEY may be meant for another model of the study
            variables.reverse()
        key = _choose_key(api_key, variables)
        uses_model_key = api_key is None and next(filter(os.environ.get, variables), "") == "MODEL_API_KEY"
        self.model_key_host = parts.netloc.lower() if uses_model_key and parts.username is None else None
        """The server to which this endpoint sends MODEL_API_KEY, or None if it sends another key."""
        self.headers: dict[str, str | None] = {} if is_default else dict.fromkeys(_list_account_headers())
        self.headers["Authorization"] = f"Bearer {key}" if key else None
        secrets = [key, *(value for name, value in self.query.items() if _SECRET_PARAMETER.search(name))]
        if parts.username is not None:
            user, password = unquote(parts.username), unquote(parts.password or "")
            encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
            self.headers["Authorization"] = f"Basic {encoded}"
            secrets += [password or user, encoded]
        self._secrets = [form for secret in secrets for form in (secret, quote(secret, safe=""))]

    def redact(self, value: Any) -> Any:
        """Return a JSON value without the credentials of this endpoint."""
        return redact_response(value, self._secrets)


def _parse_url(url: str) -> SplitResult:
    with contextlib.suppress(ValueError):  # its message could quote a password
        parts = urlsplit(url.strip())
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return parts
    raise InvalidField("is not an HTTP URL", field="url", remedy="pass one such as http://127.0.0.1:8081/v1")


def _choose_key(given: str | None, variables: list[str]) -> str:
    if given is None:
        given = next(filter(None, map(os.environ.get, variables)), "")
    key = given.strip()
    if not (key.isascii() and key.isprintable()):  # the error of the HTTP library would quote the key
        raise InvalidField("the API key contains a line break or another special character", remedy="copy it again")
    return key


def _list_account_headers() -> list[str]:
    """Return the names of the headers that the ``openai`` package takes from the environment."""
    custom = [line.partition(":")[0].strip() for line in os.environ.get("OPENAI_CUSTOM_HEADERS", "").splitlines()]
    return ["OpenAI-Organization", "OpenAI-Project", *(name for name in custom if name.lower() != "authorization")]
