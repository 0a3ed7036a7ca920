"""A local S3-compatible server (rclone) for tests, and manifest fragments for a world that uses it."""

from __future__ import annotations

import socket
import subprocess
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.waiting import wait_until

KEY_ID, KEY = "worlds-key-id", "worlds-secret-key"
RECIPIENT = "age10g6z3qwlzqjxke7fvgycce0jxhsxgecyn98fjdk7yusc7vgm6vasuk822a"
"""An age public key whose private key was discarded."""
SECRET = {
    "apiVersion": "v1",
    "kind": "Secret",
    "metadata": {"name": "s3"},
    "stringData": {"accessKeyId": KEY_ID, "secretAccessKey": KEY},
}


def object_store(port: int) -> dict[str, Any]:
    return {
        "bucket": "worlds",
        "endpoint": f"http://127.0.0.1:{port}",
        "prefix": "games",
        "secretRef": {"name": "s3"},
    }


@contextmanager
def serving(folder: Path, port: int, *, host: str = "127.0.0.1") -> Iterator[None]:
    """Start the server on a local address, and wait for it. Each directory in ``folder``/buckets is a bucket."""
    (folder / "buckets" / "worlds").mkdir(parents=True, exist_ok=True)
    command = [Path(sysconfig.get_path("scripts")) / "rclone", "serve", "s3", "--addr", f"{host}:{port}"]
    environment = {"RCLONE_AUTH_KEY": f'"{KEY_ID},{KEY}"', "RCLONE_CONFIG": ""}
    with (folder / "server.log").open("ab") as out:
        server = subprocess.Popen([*command, folder / "buckets"], env=environment, stdout=out, stderr=out)

    def is_listening() -> bool:
        assert server.poll() is None, (folder / "server.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    try:
        # A node that shuts down tries its last upload only briefly, and a busy machine starts the server more slowly.
        wait_until(is_listening, "the S3 server listens")
        yield
    finally:
        server.kill()
        server.wait()
