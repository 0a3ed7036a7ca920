"""A minimal HTTP client for readiness checks. It avoids kubectl, which takes a third of a second to start."""

import json
import ssl
import urllib.error
import urllib.request
from datetime import datetime
from typing import Any

from .settings import Addresses, Folders


def healthy(url: str) -> bool:
    """Return whether a component's health endpoint responds with HTTP 200. The timeout is 2 seconds."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=2) as response:
            return bool(response.status == 200)
    except urllib.error.URLError, OSError:
        return False


class Api:
    """A read-only client for the API server that authenticates with the admin certificate."""

    def __init__(self, folders: Folders, addresses: Addresses) -> None:
        context = ssl.create_default_context(cafile=str(folders.pki / "ca.crt"))
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default, which refuses our plain CA
        context.load_cert_chain(folders.pki / "admin.crt", folders.pki / "admin.key")
        # The server is on loopback, so an empty ProxyHandler disables any proxy that is set in the environment.
        handlers = (urllib.request.HTTPSHandler(context=context), urllib.request.ProxyHandler({}))
        self._opener = urllib.request.build_opener(*handlers)
        self._server = addresses.server

    def get(self, path: str) -> Any:
        """Send a GET request and return the parsed JSON, or the text if the body is not JSON.

        Return None if the server is unreachable or responds with an error status, such as 404.
        """
        try:
            with self._opener.open(self._server + path, timeout=5) as response:
                body = response.read()
        except urllib.error.URLError, OSError:
            return None
        return json.loads(body) if body[:1] in (b"{", b"[") else body.decode()

    def ready(self) -> bool:
        """Return whether the API server's readiness check passes."""
        return bool(self.get("/readyz") == "ok")

    def exists(self, path: str) -> bool:
        """Return whether the object at an API path exists. An unreachable server also gives False."""
        return self.get(path) is not None

    def node_ready(self, name: str, *, since: int = 0) -> bool:
        """Return whether a node is Ready, with a heartbeat at or after the Unix time ``since``.

        A dead node stays Ready for a while. After a restart, ``since`` prevents that stale status from being accepted.
        """
        node = self.get(f"/api/v1/nodes/{name}")
        conditions = node["status"].get("conditions", []) if node else []
        return any(
            condition["type"] == "Ready"
            and condition["status"] == "True"
            and datetime.fromisoformat(condition["lastHeartbeatTime"]).timestamp() >= since
            for condition in conditions
        )
