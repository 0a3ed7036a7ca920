"""Find the default token and the CA of the user's own local world at an address.

A node of a local world records its client port in the user's data directory: ``.ports/PORT.json`` names the two files,
and ``.ports/PORT`` is a named pipe that the node keeps open for as long as it listens. The kernel closes the pipe of a
killed node, so the program that has the port next never gets the token. For the same reason, nothing is cached. Unlike
a file lock, a pipe can also be tested from Node.js, whose client reads the same records in ``page/environment.js``.

Only the generated token named ``default`` is found. A World that lists other tokens has decided who gets which role,
and an agent that is meant to be a player must not get a stronger one because its user owns the world.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agentworld_client.access.projects import read_json_object
from agentworld_util.files import atomic_writer, user_data_dir

DEFAULT_TOKEN_FILE = "tokens/default"  # noqa: S105 - a path in the directory of a world
CA_FILE = "access/ca.crt"
PORTS_DIR = ".ports"

_LOCAL_ADDRESS = re.compile(r"(https?)://(?:[^/?#]*@)?(?:127\.0\.0\.1|localhost):([0-9]{1,5})/?", re.IGNORECASE)


class OwnWorld(NamedTuple):
    """The address of a world's node, and its default token and generated CA, which are empty if it has none."""

    url: str
    token: str
    ca: str


@contextlib.contextmanager
def record_port(port: int, world_dir: Path) -> Iterator[None]:
    """Tell this user's clients that the caller listens on a port of 127.0.0.1 for a world. Raises OSError."""
    pipe = user_data_dir() / PORTS_DIR / str(port)
    record = pipe.with_suffix(".json")
    pipe.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with contextlib.ExitStack() as cleanup:
        pipe.unlink(missing_ok=True)
        with atomic_writer(record, mode=0o600, durable=False) as file:
            files = {"token": str(world_dir / DEFAULT_TOKEN_FILE), "ca": str(world_dir / CA_FILE)}
            file.write(json.dumps(files).encode())
        cleanup.callback(record.unlink, missing_ok=True)
        os.mkfifo(pipe, 0o600)
        cleanup.callback(pipe.unlink, missing_ok=True)
        cleanup.callback(os.close, os.open(pipe, os.O_RDONLY | os.O_NONBLOCK))
        yield


def find_own_world(url: str) -> OwnWorld | None:
    """Return this user's world that listens at ``url`` now, or None."""
    address = _LOCAL_ADDRESS.fullmatch(url)
    if address is None or not hasattr(os, "mkfifo"):  # Windows runs agents, but no worlds
        return None
    pipe, has_tls = f"{user_data_dir()}/{PORTS_DIR}/{int(address[2])}", address[1].lower() == "https"
    if not _is_held(pipe):
        return None
    try:
        files = json.loads(_read(f"{pipe}.json"))
        token, ca = _read(files["token"]).strip(), _read(files["ca"]) if has_tls else ""
    except ValueError, LookupError, TypeError:
        return None  # the node has just stopped
    is_token = token.isascii() and token.isprintable()
    # localhost may resolve to ::1, where another user can listen on the same port. With TLS, that user has no valid
    # certificate, and the world's own may list only the name.
    return OwnWorld(url if has_tls else f"http://127.0.0.1:{address[2]}", token if is_token else "", ca)


def node_dir_for_port(port: int, world_dir: Path) -> Path | None:
    """Return the directory of the world's node whose client port is ``port``, or None. The node may be stopped."""
    configs = (world_dir / "nodes").glob("*/config.json")
    return next((file.parent for file in configs if str(read_json_object(file).get("http_port")) == str(port)), None)


def _is_held(pipe: str) -> bool:
    """Return whether a named pipe of this user has a reader. Without one, it cannot be opened for writing."""
    try:
        descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        status = os.fstat(descriptor)
    finally:
        os.close(descriptor)
    return stat.S_ISFIFO(status.st_mode) and status.st_uid == os.geteuid()


def _read(path: str) -> str:
    """Return the text of a file, or an empty string if it is missing. The gateway's refusal then names the file."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall().decode(errors="replace")
    except OSError:
        return ""
