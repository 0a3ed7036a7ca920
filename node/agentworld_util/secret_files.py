"""Read a random secret, such as a key seed or a bearer token, from a file that a user or Kubernetes has written."""

from __future__ import annotations

import re
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text
from agentworld_util.os_errors import reason_of

_MAX_FILE_BYTES = 4096


def read_secret(path: Path, *, field: str) -> str:
    """Return the secret in a file. Raise InvalidField, with the setting's name as ``field``, if it is unusable."""
    try:
        with path.open("rb") as file:
            secret = parse_secret(file.read(_MAX_FILE_BYTES))
    except OSError as error:
        remedy = "check the path and the permissions, and in a pod, that the mounted Secret has this entry"
        raise InvalidField(f"cannot read {path}: {reason_of(error)}", field=field, remedy=remedy) from error
    if secret is None:
        message = f"{path} must contain one line of 32 to 1024 ASCII characters without spaces"
        raise InvalidField(message, field=field, remedy="generate a value with `openssl rand -hex 32`")
    return secret


def parse_secret(data: bytes) -> str | None:
    """Return a secret without a byte order mark and surrounding whitespace, or None if it is malformed."""
    secret = parse_token(data)
    return secret if secret is not None and len(secret) >= 32 else None


def parse_token(data: bytes, *, max_characters: int = 1024) -> str | None:
    """Return a gateway token like ``parse_secret``. A token that another system has issued may be shorter."""
    try:
        token = decode_text(data, field="token").strip()
    except InvalidField:
        return None
    return token if len(token) <= max_characters and re.fullmatch(r"[!-~]{16,}", token) else None
