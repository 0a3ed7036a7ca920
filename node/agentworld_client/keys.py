"""Generate, load and save private key files: Ed25519 in PKCS#8 format, readable only by their owner."""

from __future__ import annotations

import secrets
import shlex
from collections.abc import Callable
from pathlib import Path

from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.signing import Ed25519Signer
from agentworld_util.files import write_atomically

__all__ = ["generate", "load", "save"]

MAX_FILE_BYTES = 64 * 1024


def generate() -> Ed25519Signer:
    """Generate a new Ed25519 key from the system's random source, and return its signer."""
    return Ed25519Signer(secrets.token_bytes(32))


def load(path: Path | str, *, parse: Callable[..., Ed25519Signer] = Ed25519Signer.from_pem) -> Ed25519Signer:
    """Load a PEM key file and return its signer.

    Raises NotFound if the file does not exist, and InvalidField if it is unreadable or is not a valid key.
    """
    path = Path(path)
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError as error:
        remedy = "check the path, or create a key for a new agent with `agentworld keys generate`"
        raise NotFound("key file not found", field=str(path), remedy=remedy) from error
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field=str(path)) from error
    if len(data) > MAX_FILE_BYTES:
        message = f"is larger than {MAX_FILE_BYTES} bytes, so it is not a key file"
        raise InvalidField(message, field=str(path), remedy="check the path")
    return parse(data, field=str(path), file=shlex.quote(str(path)))


def save(signer: Ed25519Signer, path: Path | str, *, overwrite: bool = False) -> None:
    """Write a key file atomically and durably with mode 0600, creating parent directories.

    Raises InvalidField if the file cannot be written, or if it exists and ``overwrite`` is false.
    """
    path = Path(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, signer.pem(), mode=0o600, replace=overwrite)
    except FileExistsError as error:
        raise InvalidField("already exists", field=str(path), remedy="choose a different name") from error
    except OSError as error:
        raise InvalidField(f"cannot be written: {error.strerror}", field=str(path)) from error
