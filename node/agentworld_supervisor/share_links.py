"""Share links, through which guests on other machines watch or play in a local world.

Each link has its own secret: ``look`` gives read access, ``play`` also allows actions, and ``player`` allows actions
and shows only the view of the guest's own agent. If the rules have secrets, only ``look_all`` and ``play_all`` show
them. The links' secrets and the address are stored in ``share.json``, so that the links stay the same across restarts.
The share proxy (``share_proxy``) checks them.
"""

from __future__ import annotations

import datetime
import errno
import json
import re
import secrets
import socket
from base64 import urlsafe_b64encode
from collections.abc import Callable
from pathlib import Path

from agentworld_client.access.credentials import Endpoint
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_supervisor.interfaces import default_address
from agentworld_supervisor.share_proxy import LINK_ROLES, ShareProxy
from agentworld_util.files import write_atomically
from agentworld_util.os_errors import reason_of, system_refused

DEFAULT_PORT = 8443
_LATER_LINKS = ("player", "look_all", "play_all")
"""The links that a stored ``share.json`` may lack."""


@dataclass(frozen=True, kw_only=True)
class ShareRequest:
    """A request to start, change or stop sharing a world with guests.

    ``at`` is the local address to listen on (``HOST``, ``HOST:PORT`` or ``auto``), and ``public`` is the HTTPS URL of
    the user's own reverse proxy. If both are empty, the previous address is used. ``renew`` replaces the secrets, which
    invalidates the old links, and ``off`` stops sharing.
    """

    at: str = ""
    public: str = ""
    renew: bool = False
    off: bool = False


class ShareLinks:
    """Starts and stops a world's share proxy, and stores the secrets and address of its share links."""

    def __init__(self, folder: Path, gateway: Callable[[], Endpoint]):
        self._folder, self._file, self._gateway = folder, folder / "share.json", gateway
        self._marker = folder / "share.private"
        self.has_had_secrets = self._marker.exists()
        """Whether the world's rules have had secrets at any time. Its state or its history then still has them."""
        self._proxy: ShareProxy | None = None
        self._active_settings: dict[str, str] = {}
        self.links: dict[str, str] = {}
        """The current share links, by their names in ``LINK_ROLES``.

        Another entry is either ``fingerprint``, that of our TLS certificate, or ``to``, the address to which the user's
        own reverse proxy must forward.
        """

    async def apply(self, request: ShareRequest) -> None:
        """Start, restart or stop the share proxy as requested, and store its settings.

        Raise an AgentWorldError if the address is unusable or the settings cannot be stored.
        """
        if request.off and not request.renew:
            return await self.close()
        settings, previous = self._resolve_settings(request), self._active_settings
        if settings == previous:
            return None
        await self.close()
        try:
            if not request.off:
                await self._start_proxy(settings, is_port_fixed=":" in settings["at"])
            write_atomically(self._file, json.dumps(settings).encode(), mode=0o600)
        except InvalidField:
            # Return to the previous address, so that a typo does not lock out the current guests.
            if previous and not request.renew:
                await self._start_proxy(previous, is_port_fixed=True)
            raise
        except OSError as error:
            await self.close()
            raise system_refused(error, "failed to save the share links", path=self._file) from error
        return None

    def remember_secrets(self) -> None:
        """Record that the rules have secrets, which permanently limits the links to play and to watch."""
        self.has_had_secrets = True
        if self._proxy is not None:
            self._proxy.has_had_secrets = True
        try:
            if not self._marker.exists():
                write_atomically(self._marker, b"", mode=0o600)
        except OSError as error:
            raise system_refused(error, "failed to record that the rules have secrets", path=self._marker) from error

    async def close(self) -> None:
        """Stop the share proxy and disconnect all guests. The stored secrets stay valid for the next start."""
        proxy = self._proxy
        self._proxy = None
        self._active_settings = {}
        self.links = {}
        if proxy is not None:
            await proxy.close()

    def _resolve_settings(self, request: ShareRequest) -> dict[str, str]:
        """Return the address and secrets to share with: the stored or default settings, updated by the request.

        Raise InvalidField for an invalid address, and for a damaged ``share.json`` unless the request renews the
        secrets.
        """
        new_secrets = {name: secrets.token_urlsafe(16) for name in LINK_ROLES}
        settings = {"at": "auto", "public": "", "port": str(DEFAULT_PORT), **new_secrets}
        try:
            stored = json.loads(self._file.read_text()) if self._file.exists() else settings
            stored = {name: new_secrets[name] for name in _LATER_LINKS} | stored
            # The concatenation raises TypeError for a value that is not a string.
            settings = {name: "" + stored[name] for name in settings}
            if request.renew:
                settings |= new_secrets
        except (OSError, ValueError, LookupError, TypeError) as error:
            if not request.renew:
                remedy = "create new links with `agentworld share --renew` while the world is running"
                raise InvalidField("is damaged", field=str(self._file), remedy=remedy) from error
        if request.public and not re.fullmatch(r"https://[\w.-]+(:\d+)?/?", request.public):
            remedy = "use a URL such as https://town.example.org. Browsers can sign actions only over HTTPS"
            raise InvalidField("is not an HTTPS address", field="--public", value=request.public, remedy=remedy)
        if request.at or request.public:
            settings |= {"at": request.at or f"127.0.0.1:{settings['port']}", "public": request.public.rstrip("/")}
        host, _, port = settings["at"].partition(":")
        settings |= {"host": default_address() if host == "auto" else host, "port": port or settings["port"]}
        if (
            not re.fullmatch(r"[1-9]\d*(\.\d+){3}:[1-9]\d*", f"{settings['host']}:{settings['port']}")
            or int(settings["port"]) > 65535
        ):
            remedy = "use auto, or an address of this machine such as 192.168.1.5 or 192.168.1.5:8443"
            raise InvalidField(
                "is not an IPv4 address that guests can connect to", field="--at", value=settings["at"], remedy=remedy
            )
        return settings

    async def _start_proxy(self, settings: dict[str, str], *, is_port_fixed: bool) -> None:
        """Start the share proxy and build the links, writing the port that was bound back to ``settings``.

        If the port is in use and ``is_port_fixed`` is false, any free port is used instead.
        """
        from agentworld_supervisor.share_certificate import server_context  # x509 is slow to import

        host, now = settings["host"], datetime.datetime.now(datetime.UTC)
        try:
            context, digest = (None, b"") if settings["public"] else server_context(self._folder, host, now)
            listener = socket.create_server((host, int(settings["port"])))
        except (OSError, ValueError) as error:
            if getattr(error, "errno", 0) == errno.EADDRINUSE and not is_port_fixed:
                settings["port"] = "0"
                return await self._start_proxy(settings, is_port_fixed=True)
            message = f"failed to listen on this address: {reason_of(error) if isinstance(error, OSError) else error}"
            remedy = (
                "specify an address of this machine and a free port with `agentworld share --at ADDRESS:PORT`,"
                " or use --at auto"
            )
            raise InvalidField(message, field="--at", value=f"{host}:{settings['port']}", remedy=remedy) from error
        settings["port"] = str(listener.getsockname()[1])
        address, link_secrets = f"{host}:{settings['port']}", {name: settings[name] for name in LINK_ROLES}
        self._proxy, self._active_settings = ShareProxy(link_secrets, self._gateway), settings
        self._proxy.has_had_secrets = self.has_had_secrets
        await self._proxy.open(listener, context)
        base_url = settings["public"] or f"https://{address}"
        # The link ends with the certificate's fingerprint, so that client programs can pin the certificate.
        suffix = f".{urlsafe_b64encode(digest).decode().rstrip('=')}" if digest else ""
        self.links = {name: f"{base_url}/invite/{secret}{suffix}" for name, secret in link_secrets.items()}
        if digest:
            self.links["fingerprint"] = digest.hex(":").upper()
        else:
            self.links["to"] = f"http://{address}"
        return None
